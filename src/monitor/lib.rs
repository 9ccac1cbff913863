//! HTTP monitoring: nats-server's pages, with the same names, types and error texts. The content
//! comes from the shards. *Control path.*
//!
//! The monitor has a thread of its own with a lower priority than the shards. hyper speaks HTTP
//! there, on a tokio executor with one thread. hyper needs sockets and timers from the same
//! runtime. glommio has both, but another pinned executor would take a core from the shards.
//!
//! Invariants
//! - No message passes through here, and none waits for a page. A shard answers queries between the
//!   steps of a turn, in bounded pieces (`shard::survey`). Only one page at a time may need many of
//!   them.
//! - Connections, bytes of pages that are being sent, and the time without progress are limited. A
//!   wrong request is answered with 400, and a shard that does not answer leads to 503. No request
//!   causes a panic.
//! - A page shows the same as nats-server's, or omits the field. Pages of missing features are
//!   well-formed and empty.
//!
//! | file | what |
//! |---|---|
//! | `server` | the thread, connections, their limits |
//! | `http2` | HTTP/2, and its limits |
//! | `targets` | accepts request targets that hyper refuses |
//! | `path` | which path is which page |
//! | `requests` | from a request to its answer |
//! | `relay` | pages for the console's port, which another thread has |
//! | `site` | which pages there are during the start |
//! | `context`, `server_state`, `archive_status` | what a page may ask |
//! | `query` | arguments, and nats-server's texts for wrong ones |
//! | `reply` | sends pages |
//! | `exposition` | metrics in the format that a scraper prefers |
//! | `surveyor` | queries the shards |
//! | `answers` | the content of the pages, for the services of the system account |
//! | `totals`, `dials`, `slow_consumers` | figures that several pages show |
//! | `health` | the rules of `/healthz` |
//! | `troubles` | what is wrong with the server, and the history that this needs |
//! | `events` | the history of streams |
//! | `go_json` | times, numbers and durations as Go writes them |
//! | `own_fields` | the fields that `strict_compatibility` leaves out |
//! | `pages` | one file per page |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

mod answers;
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
pub mod targets;
pub mod totals;
pub mod troubles;

use rustls::ServerConfig;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::{Options, host_port};
use trunkline_os::logger::Logger;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::tls::{Acceptor, HTTP1, HTTP2};
use trunkline_routing::account::Accounts;
use trunkline_routing::links::MeshStatus;
use trunkline_runtime::listener;

pub use answers::Page;
pub use answers::text_of;
pub use context::MonitorContext;
pub use pages::accounts::AccountStat;
pub use relay::{PageRequests, RelayedPages};
pub use server_state::{CertificateEnds, ServerState};

/// The monitoring port, open but not served yet.
#[derive(Debug)]
pub struct Port {
    socket: OwnedFd,
    tls: Option<Arc<ServerConfig>>,
    pub address: SocketAddr,
}

/// Another task on the monitor's thread. It uses the same data as the pages.
pub type CompanionTask =
    Box<dyn FnOnce(Rc<MonitorContext>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// The monitor while the server starts. It stops when this is dropped.
pub struct Starting {
    until: oneshot::Sender<()>,
    started: oneshot::Sender<server::Started>,
    https: Option<watch::Sender<Arc<ServerConfig>>>,
}

impl std::fmt::Debug for Starting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Starting").finish_non_exhaustive()
    }
}

/// The running monitor. It stops when this is dropped.
#[derive(Debug)]
pub struct Running {
    _until: oneshot::Sender<()>,
    server_state: watch::Sender<Arc<ServerState>>,
    https: Option<watch::Sender<Arc<ServerConfig>>>,
}

impl Port {
    /// Opens the configured port, if there is one. HTTPS uses the certificate of `tls` and asks
    /// clients for none.
    ///
    /// # Errors
    /// nats-server's text of why it cannot be opened.
    pub fn open(options: &Options, tls: Option<&Acceptor>) -> Result<Option<Port>, String> {
        Port::check(options)?;
        let failed = |why: &str| Err(format!("Can't start monitoring: {why}"));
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
                let wanted = host_port(host, port);
                let why = go_error(&error);
                failed(&format!(
                    "can't listen to the monitor port: listen tcp {wanted}: bind: {why}"
                ))
            }
        }
    }

    /// Whether the options ask for what can be: for one port, and with HTTPS for a certificate.
    ///
    /// # Errors
    /// nats-server's text of why it cannot be opened.
    pub fn check(options: &Options) -> Result<(), String> {
        let failed = |why: &str| Err(format!("Can't start monitoring: {why}"));
        match (options.monitor_port, options.monitor_https_port) {
            (None, Some(_)) if options.tls.is_none() => {
                failed("TLS cert and key required for HTTPS")
            }
            (Some(http), Some(https)) => {
                let http = asked_for(http);
                let https = asked_for(https);
                let why = format!("can't specify both HTTP ({http}) and HTTPs ({https}) ports");
                failed(&why)
            }
            _ => Ok(()),
        }
    }

    /// `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}

/// Starts the thread. It answers on the port at once, if there is one. `added` are the pages that
/// it serves beside its own.
///
/// # Errors
/// When the thread cannot be made.
pub fn start(
    port: Option<Port>,
    options: &Options,
    added: Vec<pages::Route>,
    logger: &Logger,
) -> Result<Starting, String> {
    let (until, stop) = oneshot::channel();
    let (started, has_started) = oneshot::channel();
    let (socket, tls) = match port {
        Some(port) => (Some(port.socket), port.tls),
        None => (None, None),
    };
    let (https, tls) = tls.map(watch::channel).unzip();
    let port = socket.map(|socket| (socket, tls));
    let base_path = options.monitor_base_path.clone();
    server::spawn(port, base_path, added, logger.clone(), has_started, stop)
        .map_err(|error| format!("Can't start monitoring: {error}"))?;
    Ok(Starting {
        until,
        started,
        https,
    })
}

impl Starting {
    /// The shards run: the thread serves all pages, and runs the companion beside them.
    pub fn run(
        self,
        server_state: ServerState,
        companion: Option<CompanionTask>,
        relayed: Option<PageRequests>,
        history: Option<events::HistorySource>,
    ) -> Running {
        let (server_state, current) = watch::channel(Arc::new(server_state));
        // A thread that has ended has logged why.
        let _ = self.started.send(server::Started {
            server_state: current,
            companion,
            relayed,
            history,
        });
        Running {
            _until: self.until,
            server_state,
            https: self.https,
        }
    }
}

impl Running {
    /// Goes on with what a new configuration has made of the server. Requests that are being
    /// answered keep the old.
    ///
    /// # Errors
    /// When HTTPS cannot have the new certificate; it keeps the old one.
    pub fn reload(
        &self,
        options: Arc<Options>,
        info: ServerInfo,
        accounts: Arc<Accounts>,
        (tls, certificate_ends): (Option<Arc<Acceptor>>, CertificateEnds),
    ) -> Result<(), String> {
        let shown = tls.as_deref().map(https);
        self.server_state.send_modify(|server_state| {
            let now = server_state.clock.now();
            let is_same = server_state.options.accounts == options.accounts;
            *server_state = Arc::new(ServerState {
                options,
                info,
                accounts,
                configured_at: now,
                accounts_at: if is_same {
                    server_state.accounts_at
                } else {
                    now
                },
                tls,
                certificate_ends,
                ..ServerState::clone(server_state)
            });
        });
        if let (Some(https), Some(shown)) = (&self.https, shown) {
            https.send_replace(shown?);
        }
        Ok(())
    }

    /// Accounts have changed, in operator mode.
    pub fn tell_accounts(&self, accounts: Arc<Accounts>, info: ServerInfo) {
        self.server_state.send_modify(|server_state| {
            let server_state = Arc::make_mut(server_state);
            server_state.info = info;
            server_state.accounts = accounts;
            server_state.accounts_at = server_state.clock.now();
        });
    }

    /// A reload has ended.
    pub fn tell_reload(&self, is_refused: bool) {
        self.server_state.send_modify(|server_state| {
            let server_state = Arc::make_mut(server_state);
            server_state.reload_refused_at = is_refused.then(|| server_state.clock.now());
        });
    }

    /// Shows how complete the mesh of the cluster is.
    pub fn tell_mesh(&self, mesh: MeshStatus) {
        self.server_state
            .send_modify(|server_state| Arc::make_mut(server_state).mesh = mesh);
    }

    /// The shards are no longer pinned, for this reason, or are again.
    pub fn tell_unpinned(&self, unpinned: Option<String>) {
        self.server_state.send_modify(|server_state| {
            *server_state = Arc::new(ServerState {
                unpinned,
                ..ServerState::clone(server_state)
            });
        });
    }
}

/// TLS as it is for clients, but for the monitor.
fn https(tls: &Acceptor) -> Result<Arc<ServerConfig>, String> {
    let mut config = tls.without_client_certificates()?;
    config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec()];
    Ok(Arc::new(config))
}

/// A port as it is written: one that the kernel chooses is -1.
fn asked_for(port: u16) -> i32 {
    match port {
        0 => -1,
        port => i32::from(port),
    }
}
