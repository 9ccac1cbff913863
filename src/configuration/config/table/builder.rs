//! The options under construction, into which rows and blocks store their values.
//!
//! *Control path.* No I/O. `config::finish` validates the builder and turns it into `Options`.

use super::{Options, TABLE};
use crate::config::cluster::{Cluster, split_url};
use crate::config::jetstream::Jetstream;
use crate::config::streaming::builder::StreamingBuilder;
use crate::model::{self, Secret, Trust, User};
use std::path::PathBuf;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// A builder that holds the options before cross-option validation.
#[derive(Debug)]
pub struct OptionsBuilder {
    pub(in crate::config) options: Options,
    pub(in crate::config) user: String,
    pub(in crate::config) password: Secret,
    pub(in crate::config) token: Secret,
    pub(in crate::config) users: Vec<User>,
    /// Set in operator mode.
    pub(in crate::config) trust: Option<Trust>,
    /// Set if all configured users belong to the system account, in which case clients without
    /// credentials are admitted to `$G`.
    pub(in crate::config) opens_global_account: bool,
    /// `None` if it is not configured. The default depends on TLS.
    pub(in crate::config) auth_timeout: Option<Duration>,
    pub(in crate::config) tls_flags: TlsFlags,
    pub(in crate::config) jetstream_enabled: bool,
    /// The `jetstream` block's settings, even if JetStream is disabled.
    pub(in crate::config) jetstream: Jetstream,
    /// The top-level `store_dir`, or its flag.
    pub(in crate::config) store_dir: Option<PathBuf>,
    pub(in crate::config) streaming: StreamingBuilder,
    /// The settings from the `cluster` block and flags, even without a port.
    pub(in crate::config) cluster: Cluster,
    /// `None` if the server is not clustered.
    pub(in crate::config) cluster_port: Option<u16>,
}

/// The TLS flags. As in nats-server, any of them replaces the file's certificate settings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::config) struct TlsFlags {
    pub(in crate::config) enabled: Option<bool>,
    pub(in crate::config) certificate: Option<PathBuf>,
    pub(in crate::config) key: Option<PathBuf>,
    pub(in crate::config) ca_file: Option<PathBuf>,
    pub(in crate::config) verify: Option<bool>,
}

impl OptionsBuilder {
    pub(in crate::config) fn set_jetstream_enabled(&mut self, enabled: bool) {
        self.jetstream_enabled = enabled;
        self.streaming.explicit_jetstream = Some(enabled);
    }

    /// Applies the URL of `--cluster`. As in nats-server, it replaces the file's credentials, and
    /// an empty string disables the route port.
    pub(super) fn listen_for_routes(&mut self, url: &str) -> Result<(), &'static str> {
        if url.is_empty() {
            self.cluster_port = None;
            return Ok(());
        }
        let (login, address) = split_url(url)?;
        if login
            .as_ref()
            .is_some_and(|credentials| credentials.password.is_empty())
        {
            return Err("expected cluster password to be set");
        }
        let (host, port) = address.rsplit_once(':').ok_or("missing port in address")?;
        self.cluster_port = match port {
            "0" => None,
            "-1" => Some(0),
            port => Some(port.parse().map_err(|_| "the port must be -1 to 65535")?),
        };
        self.cluster.host = host.trim_matches(['[', ']']).to_owned();
        self.cluster.login = login;
        Ok(())
    }
}

impl Default for OptionsBuilder {
    /// The defaults of the table.
    fn default() -> OptionsBuilder {
        let mut builder = OptionsBuilder {
            options: Options {
                listens_on_tcp: true,
                accounts: model::builtin_accounts(),
                system_account: AccountId::SYSTEM,
                ..Options::blank()
            },
            user: String::new(),
            password: Secret::default(),
            token: Secret::default(),
            users: Vec::new(),
            trust: None,
            opens_global_account: false,
            auth_timeout: None,
            tls_flags: TlsFlags::default(),
            jetstream_enabled: false,
            jetstream: Jetstream::default(),
            store_dir: None,
            streaming: StreamingBuilder::default(),
            cluster: Cluster::default(),
            cluster_port: None,
        };

        for row in TABLE {
            row.apply_default(&mut builder);
        }

        // Move the table's default into the options, so that `auth_timeout` counts as not
        // configured.
        builder.options.auth_timeout = builder.auth_timeout.take().unwrap_or_default();
        builder
    }
}

impl Default for Options {
    /// nats-server's defaults.
    fn default() -> Options {
        OptionsBuilder::default().options
    }
}
