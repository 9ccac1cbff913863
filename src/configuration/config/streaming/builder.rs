//! The streaming options during parsing, and their requirements on JetStream and accounts.
//!
//! *Control path.* No I/O.

use super::{ChannelLimits, Streaming};
use crate::config::default_store::TEMPORARY_DIRECTORY;
use crate::config::jetstream::Jetstream;
use crate::config::language::ConfigEnv;
use crate::config::{Options, StoreCipher, StoreKeys, quote_value};
use crate::model::{Auth, Secret};
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::covers;

/// The environment variable that overrides `encryption_key`.
const KEY_VARIABLE: &str = "NATS_STREAMING_ENCRYPTION_KEY";

#[derive(Debug, Default)]
pub(in crate::config) struct StreamingBuilder {
    pub is_enabled: bool,
    /// The settings so far. `finish` fills in the account, the directory and the channel limits.
    pub settings: Streaming,
    pub limits: ConfiguredLimits,
    pub channels: Vec<(String, ConfiguredLimits)>,
    pub account: Option<String>,
    pub user: Option<String>,
    pub directory: Option<PathBuf>,
    pub encrypts: bool,
    pub key: Option<Secret>,
    pub cipher: Option<StoreCipher>,
    /// `Some` if JetStream was explicitly enabled or disabled.
    pub explicit_jetstream: Option<bool>,
    /// The accounts for which JetStream was explicitly disabled.
    pub without_jetstream: Vec<String>,
}

/// Channel limits as configured. A limit that is `None` is inherited.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::config) struct ConfiguredLimits {
    pub max_subscriptions: Option<u64>,
    pub max_msgs: Option<u64>,
    pub max_bytes: Option<u64>,
    pub max_age: Option<Duration>,
    pub max_inactivity: Option<Duration>,
}

impl ConfiguredLimits {
    fn with_defaults_from(self, parent: ChannelLimits) -> ChannelLimits {
        ChannelLimits {
            max_subscriptions: self.max_subscriptions.unwrap_or(parent.max_subscriptions),
            max_msgs: self.max_msgs.unwrap_or(parent.max_msgs),
            max_bytes: self.max_bytes.unwrap_or(parent.max_bytes),
            max_age: self.max_age.unwrap_or(parent.max_age),
            max_inactivity: self.max_inactivity.unwrap_or(parent.max_inactivity),
        }
    }
}

impl StreamingBuilder {
    /// Overrides the key with `KEY_VARIABLE`, if encryption is configured. As in
    /// nats-streaming-server, the variable alone does not turn encryption on.
    pub(in crate::config) fn read_key_variable(&mut self, environment: &dyn ConfigEnv) {
        if self.encrypts || self.key.is_some() {
            let key = environment.variable(KEY_VARIABLE);
            let key = key.filter(|key| !key.is_empty());
            self.key = key.map(|key| Secret::new(&key)).or_else(|| self.key.take());
        }
    }

    /// Passes the streaming directory and key on to JetStream. `port` is the client port.
    ///
    /// # Errors
    /// If JetStream cannot store the channels as configured.
    pub(in crate::config) fn prepare(
        &self,
        jetstream: &mut Jetstream,
        port: u16,
    ) -> Result<(), String> {
        if self.explicit_jetstream == Some(false) {
            return Err("streaming keeps its channels in JetStream, which is turned off".into());
        }

        if jetstream.store_dir.is_none() {
            jetstream.store_dir.clone_from(&self.directory);
        }
        let has_store_dir = jetstream.store_dir.is_some() || self.explicit_jetstream.is_some();
        if !self.settings.is_in_memory && !has_store_dir {
            return Err("streaming: the file store needs a directory: set dir, or --dir".into());
        }
        if !has_store_dir {
            // Use a directory per server, because several servers with memory stores may share a
            // machine.
            let directory_name = format!("streaming-{}-{port}", self.settings.cluster_id);
            jetstream.store_dir = Some(Path::new(TEMPORARY_DIRECTORY).join(directory_name));
        }

        self.share_key_with(&mut jetstream.keys);
        match (self.streaming_key(), &jetstream.keys.key) {
            (_, None) if self.encrypts || self.key.is_some() => Err(format!(
                "streaming: encryption needs a key: set {KEY_VARIABLE}, or encryption_key"
            )),
            (Some(streaming_key), Some(other)) if streaming_key != other => {
                Err("streaming and jetstream have one store: give them one encryption key".into())
            }
            _ => Ok(()),
        }
    }

    /// Copies the streaming key into `keys`, unless `keys` already has a key.
    pub(in crate::config) fn share_key_with(&self, keys: &mut StoreKeys) {
        if let (Some(key), None) = (self.streaming_key(), &keys.key) {
            keys.key = Some(key.to_owned());
            keys.cipher = self.cipher.unwrap_or(keys.cipher);
        }
    }

    fn streaming_key(&self) -> Option<&str> {
        let key = self.key.as_ref().map(Secret::expose);
        key.filter(|key| !key.is_empty())
    }

    /// Builds the final settings, and enables JetStream for the streaming account unless a JWT
    /// defines it.
    ///
    /// # Errors
    /// If the settings conflict with other options.
    pub(in crate::config) fn finish(self, options: &mut Options) -> Result<Streaming, String> {
        let replicas = self.settings.replicas;
        if replicas > 1 && options.cluster.is_none() {
            return Err(format!("streaming: {replicas} replicas need a cluster"));
        }
        let account = match options.auth {
            Auth::Operators(_) => self.account.clone().ok_or(
                "streaming: with operators, set account to the public key of an account with JetStream",
            )?,
            _ => self.enable_account(options)?,
        };
        let limits = self.limits.with_defaults_from(self.settings.limits);
        Ok(Streaming {
            account,
            directory: self.directory,
            limits,
            channels: resolve_channel_limits(self.channels, limits),
            ..self.settings
        })
    }

    /// Enables JetStream for the streaming account, and returns its name.
    fn enable_account(&self, options: &mut Options) -> Result<String, String> {
        let index = self.find_account(options)?;
        let account = &mut options.accounts[index];
        let reason = if index == options.system_account.index() {
            "it is the system account; set account to another one"
        } else if self.without_jetstream.contains(&account.name) {
            "its jetstream is turned off"
        } else {
            account.jetstream.get_or_insert_default();
            return Ok(account.name.clone());
        };
        let name = quote_value(&account.name);
        Err(format!("streaming cannot use the account {name}: {reason}"))
    }

    fn find_account(&self, options: &Options) -> Result<usize, String> {
        if let Some(name) = &self.account {
            let mut accounts = options.accounts.iter();
            let index = accounts.position(|account| account.name == *name && !account.is_removed);
            return index
                .ok_or_else(|| format!("streaming: there is no account {}", quote_value(name)));
        }
        let Auth::Users(users) = &options.auth else {
            return Ok(AccountId::GLOBAL.index());
        };
        let user = match self.user.as_ref().or(options.no_auth_user.as_ref()) {
            Some(name) => (users.iter().find(|user| user.has_name(name)))
                .ok_or_else(|| format!("there is no user {}", quote_value(name))),
            None => (users.iter().find(|user| user.account == AccountId::GLOBAL))
                .ok_or_else(|| "no user is in the account $G".to_owned()),
        };
        user.map(|user| user.account.index()).map_err(|reason| {
            format!("streaming: {reason}; set account to the account of its clients")
        })
    }
}

/// Sorts the patterns from widest to narrowest. Each inherits its unset limits from the narrowest
/// pattern that covers it.
fn resolve_channel_limits(
    mut patterns: Vec<(String, ConfiguredLimits)>,
    global: ChannelLimits,
) -> Vec<(String, ChannelLimits)> {
    patterns.sort_cold_by(|(a, _), (b, _)| {
        let left = a.split('.');
        let right = b.split('.');
        let order = left.map(specificity).cmp(right.map(specificity));
        order.then_with(|| a.cmp(b))
    });
    let mut channels: Vec<(String, ChannelLimits)> = Vec::with_capacity(patterns.len());
    // Track wildcard patterns separately: only they can cover another pattern, and a file may list
    // very many literal channels.
    let mut wildcard_indexes = Vec::new();
    for (pattern, configured) in patterns {
        let mut broader = wildcard_indexes
            .iter()
            .rev()
            .map(|at: &usize| &channels[*at]);
        let parent = broader.find(|(broader, _)| covers(broader.as_bytes(), pattern.as_bytes()));
        let limits = configured.with_defaults_from(parent.map_or(global, |(_, limits)| *limits));
        if pattern.contains(['*', '>']) {
            wildcard_indexes.push(channels.len());
        }
        channels.push((pattern, limits));
    }
    channels
}

fn specificity(token: &str) -> u8 {
    match token {
        ">" => 0,
        "*" => 1,
        _ => 2,
    }
}
