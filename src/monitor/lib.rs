//! HTTP monitoring: nats-server's endpoints, with the same names, types and error messages. The
//! data comes from the shards. *Control path.*
//!
//! The monitor has its own thread, with a lower priority than the shards. It runs hyper on a
//! single-threaded tokio executor, because hyper needs sockets and timers from the same runtime.
//! glommio has both, but another pinned executor would take a core from the shards.
//!
//! Invariants
//! - No message passes through the monitor or waits for a page. A shard answers queries from its
//!   event loop, in bounded chunks (`shard::stats`). Only one page at a time may run a scan that
//!   needs many chunks.
//! - Connections, response bytes in flight, and time without progress are all limited. An invalid
//!   request gets a 400, and an unresponsive shard results in a 503. No request causes a panic.
//! - A field either matches nats-server's or is omitted. Pages for unsupported features are
//!   well-formed and empty.
//!
//! | file | contents |
//! |---|---|
//! | `server` | the thread, its connections and their limits |
//! | `http2` | HTTP/2 and its limits |
//! | `targets` | accepts request targets that hyper rejects |
//! | `path` | maps paths to pages |
//! | `requests` | handles a request |
//! | `relay` | renders pages for the console's port, which is on another thread |
//! | `site` | the pages available during startup |
//! | `context`, `server_state`, `archive_status` | the state that pages can query |
//! | `query` | query parameters, with nats-server's errors for invalid ones |
//! | `reply` | sends responses |
//! | `exposition` | content negotiation for metrics |
//! | `surveyor` | queries the shards |
//! | `system_api` | provides the pages to the services of the system account |
//! | `totals`, `dials`, `slow_consumers` | statistics shared by several pages |
//! | `health` | the rules of `/healthz` |
//! | `alerts` | alerts, and the history from which they are derived |
//! | `events` | the history of streams |
//! | `go_json` | times, numbers and durations in Go's formats |
//! | `own_fields` | the fields that `strict_compatibility` omits |
//! | `pages` | one file per page |
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

pub mod alerts;
pub mod archive_status;
pub mod context;
pub mod dials;
pub mod events;
mod exposition;
pub mod go_json;
pub mod health;
mod http2;
mod own_fields;
pub mod pages;
pub mod path;
pub mod query;
pub mod relay;
pub mod reply;
mod requests;
mod server;
mod server_state;
mod site;
pub mod slow_consumers;
pub mod surveyor;
mod system_api;
pub mod targets;
pub mod totals;

use rustls::ServerConfig;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::MonitorAccess;
use trunkline_configuration::config::{Options, host_port};
use trunkline_os::logger::Logger;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::tls::{Acceptor, HTTP1, HTTP2};
use trunkline_routing::account::Accounts;
use trunkline_routing::links::MeshStatus;
use trunkline_runtime::listener;

pub use context::MonitorContext;
pub use pages::accounts::AccountStat;
pub use relay::{PageRequests, RelayedPages};
pub use server_state::{CertificateExpiries, ServerState};
pub use system_api::Page;
pub use system_api::error_text;

/// The monitoring port, bound but not yet served.
#[derive(Debug)]
pub struct Port {
    socket: OwnedFd,
    tls: Option<Arc<ServerConfig>>,
    pub address: SocketAddr,
}

/// An additional task that runs on the monitor's thread, with access to the same data as the pages.
pub type CompanionTask =
    Box<dyn FnOnce(Rc<MonitorContext>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// A handle to the monitor during server startup. Dropping it stops the monitor.
pub struct Starting {
    stop_tx: oneshot::Sender<()>,
    started: oneshot::Sender<server::Started>,
    tls_config_tx: Option<watch::Sender<Arc<ServerConfig>>>,
}

impl std::fmt::Debug for Starting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Starting").finish_non_exhaustive()
    }
}

/// A handle to the running monitor. Dropping it stops the monitor.
#[derive(Debug)]
pub struct Running {
    _stop_tx: oneshot::Sender<()>,
    server_state: watch::Sender<Arc<ServerState>>,
    tls_config_tx: Option<watch::Sender<Arc<ServerConfig>>>,
}

impl Port {
    /// Binds the configured port, if there is one. HTTPS uses the certificate of `tls`, and does
    /// not request client certificates.
    ///
    /// # Errors
    /// nats-server's message, if the port cannot be opened.
    pub fn open(options: &Options, tls: Option<&Acceptor>) -> Result<Option<Port>, String> {
        Port::check(options)?;
        let failed = |reason: &str| Err(format!("Can't start monitoring: {reason}"));
        let (port, tls) = match (options.monitor_port, options.monitor_https_port, tls) {
            (None, None, _) => return Ok(None),
            (Some(port), _, _) => (port, None),
            (None, Some(port), tls) => (port, tls.map(https).transpose()?),
        };

        let host = options.monitor_host();
        match listener::open(host, port) {
            Ok((socket, address)) => Ok(Some(Port {
                socket,
                tls,
                address,
            })),
            Err(error) => {
                let address_text = host_port(host, port);
                let reason = go_error(&error);
                failed(&format!(
                    "can't listen to the monitor port: listen tcp {address_text}: bind: {reason}"
                ))
            }
        }
    }

    /// Validates the monitoring options: only one port may be set, and HTTPS needs a certificate.
    ///
    /// # Errors
    /// nats-server's message, if the options are invalid.
    pub fn check(options: &Options) -> Result<(), String> {
        let failed = |reason: &str| Err(format!("Can't start monitoring: {reason}"));
        match (options.monitor_port, options.monitor_https_port) {
            (None, Some(_)) if options.tls.is_none() => {
                failed("TLS cert and key required for HTTPS")
            }
            (Some(http), Some(https)) => {
                let http = configured_port(http);
                let https = configured_port(https);
                let reason = format!("can't specify both HTTP ({http}) and HTTPs ({https}) ports");
                failed(&reason)
            }
            _ => Ok(()),
        }
    }

    /// `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}

/// Starts the monitor's thread, which immediately serves `port` if there is one. `extra_routes` are
/// HTTP routes to serve in addition to the monitor's own pages.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn start(
    port: Option<Port>,
    options: &Options,
    extra_routes: Vec<pages::Route>,
    logger: &Logger,
) -> Result<Starting, String> {
    let (stop_tx, stop) = oneshot::channel();
    let (started, started_rx) = oneshot::channel();

    let (socket, tls) = match port {
        Some(port) => (Some(port.socket), port.tls),
        None => (None, None),
    };
    let (tls_config_tx, tls) = tls.map(watch::channel).unzip();
    let port = socket.map(|socket| (socket, tls));

    let access = MonitorAccess {
        host: options.monitor_host().to_owned(),
        allowed_origins: options.monitor_origins.clone(),
    };
    server::spawn(
        port,
        options.monitor_base_path.clone(),
        access,
        extra_routes,
        logger.clone(),
        started_rx,
        stop,
    )
    .map_err(|error| format!("Can't start monitoring: {error}"))?;
    Ok(Starting {
        stop_tx,
        started,
        tls_config_tx,
    })
}

impl Starting {
    /// Call once the shards are running. The thread then serves all pages, and runs `companion`.
    pub fn run(
        self,
        server_state: ServerState,
        companion: Option<CompanionTask>,
        relayed_requests: Option<PageRequests>,
        history: Option<events::HistorySource>,
    ) -> Running {
        let (server_state, current) = watch::channel(Arc::new(server_state));
        // If the thread has exited, it has already logged the reason.
        let _ = self.started.send(server::Started {
            server_state: current,
            companion,
            relayed: relayed_requests,
            history,
        });
        Running {
            _stop_tx: self.stop_tx,
            server_state,
            tls_config_tx: self.tls_config_tx,
        }
    }
}

impl Running {
    /// Switches to the state after a reload. Requests in progress keep the old state.
    ///
    /// # Errors
    /// If the new certificate cannot be used for HTTPS, in which case the old one stays in use.
    pub fn reload(
        &self,
        options: Arc<Options>,
        info: ServerInfo,
        accounts: Arc<Accounts>,
        tls: Option<Arc<Acceptor>>,
        certificate_expiries: CertificateExpiries,
    ) -> Result<(), String> {
        let https_config = tls.as_deref().map(https);
        self.server_state.send_modify(|server_state| {
            let now = server_state.clock.now();
            let accounts_unchanged = server_state.options.accounts == options.accounts;
            *server_state = Arc::new(ServerState {
                options,
                info,
                accounts,
                configured_at: now,
                accounts_updated_at: if accounts_unchanged {
                    server_state.accounts_updated_at
                } else {
                    now
                },
                tls,
                certificate_expiries,
                ..ServerState::clone(server_state)
            });
        });

        if let (Some(https), Some(https_config)) = (&self.tls_config_tx, https_config) {
            https.send_replace(https_config?);
        }
        Ok(())
    }

    /// Updates the accounts after they have changed in operator mode.
    pub fn update_accounts(&self, accounts: Arc<Accounts>, info: ServerInfo) {
        self.server_state.send_modify(|server_state| {
            let server_state = Arc::make_mut(server_state);
            server_state.info = info;
            server_state.accounts = accounts;
            server_state.accounts_updated_at = server_state.clock.now();
        });
    }

    /// Records which accounts are deleted in operator mode.
    pub fn set_deleted_accounts(&self, deleted: BTreeSet<String>) {
        self.server_state.send_modify(|server_state| {
            Arc::make_mut(server_state).deleted_accounts = Arc::new(deleted);
        });
    }

    /// Records the outcome of a reload.
    pub fn record_reload(&self, is_rejected: bool) {
        self.server_state.send_modify(|server_state| {
            let server_state = Arc::make_mut(server_state);
            server_state.reload_rejected_at = is_rejected.then(|| server_state.clock.now());
        });
    }

    /// Updates the status of the links to other servers.
    pub fn update_mesh_status(&self, mesh: MeshStatus) {
        self.server_state
            .send_modify(|server_state| Arc::make_mut(server_state).mesh = mesh);
    }

    /// Records why the shards are no longer pinned, or with `None` that they are pinned again.
    pub fn set_unpinned_reason(&self, reason: Option<String>) {
        self.server_state.send_modify(|server_state| {
            Arc::make_mut(server_state).unpinned_reason = reason;
        });
    }
}

/// Derives the monitor's TLS configuration from that of the client port.
fn https(acceptor: &Acceptor) -> Result<Arc<ServerConfig>, String> {
    let mut config = acceptor.without_client_certificates()?;
    config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec()];
    Ok(Arc::new(config))
}

/// A port as it is written in the configuration, where -1 lets the kernel choose.
fn configured_port(port: u16) -> i32 {
    match port {
        0 => -1,
        port => i32::from(port),
    }
}
