//! What the monitor knows of the server without asking the shards. *Control path.*

use crate::archive_status::ArchiveStatus;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use trunkline_base::clock::Now;
use trunkline_configuration::config::{Io, Options};
use trunkline_disk::figures::StoreFigures;
use trunkline_jetstream::capacity::Capacity;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_os::machine::cores::ThreadId;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::tls::Acceptor;
use trunkline_routing::account::Accounts;
use trunkline_routing::links::MeshStatus;
use trunkline_runtime::doorbell::Doorbells;

/// The state of the server that the shards do not know.
#[derive(Clone, Debug)]
pub struct ServerState {
    pub options: Arc<Options>,
    pub info: ServerInfo,
    pub accounts: Arc<Accounts>,
    /// The threads of the shards, in their order.
    pub threads: Vec<ThreadId>,
    /// The driver that the shards run on.
    pub io: Io,
    /// Why no shard is pinned to a core; `None` if they are.
    pub unpinned: Option<String>,
    /// When the current options were read.
    pub configured_at: Now,
    /// When the last reload was refused, unless one has succeeded since.
    pub reload_refused_at: Option<Now>,
    /// When the configured accounts last changed.
    pub accounts_at: Now,
    pub bells: Doorbells,
    pub clock: Clock,
    pub logger: Logger,
    /// With JetStream.
    pub store: Option<Arc<StoreFigures>>,
    pub archive: Option<watch::Receiver<ArchiveStatus>>,
    pub capacity: Arc<Capacity>,
    /// TLS for clients' connections.
    pub tls: Option<Arc<Acceptor>>,
    pub certificate_ends: CertificateEnds,
    /// The URL of the console's own port, if there is one.
    pub console_url: Option<String>,
    /// In a cluster.
    pub route_address: Option<SocketAddr>,
    pub mesh: MeshStatus,
}

/// The listeners with TLS, each with the end of its certificate in seconds since the Unix epoch.
pub type CertificateEnds = Vec<(&'static str, i64)>;
