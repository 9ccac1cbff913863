//! The server state that the monitor has without querying the shards. *Control path.*

use crate::archive_status::ArchiveStatus;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::{Io, Options};
use trunkline_disk::stats::StoreStats;
use trunkline_jetstream::capacity::Capacity;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_os::machine::cores::ThreadId;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::tls::{Acceptor, Expiry};
use trunkline_routing::account::Accounts;
use trunkline_routing::links::MeshStatus;
use trunkline_runtime::doorbell::Doorbells;

/// Server-wide state that is not kept by the shards.
#[derive(Clone, Debug)]
pub struct ServerState {
    pub options: Arc<Options>,
    pub info: ServerInfo,
    pub accounts: Arc<Accounts>,
    /// In operator mode, the accounts that have been deleted since the server started.
    pub deleted_accounts: Arc<BTreeSet<String>>,
    /// The shards' threads, indexed by shard.
    pub threads: Vec<ThreadId>,
    /// The I/O driver that the shards use.
    pub io: Io,
    /// The reason why the shards are not pinned to cores, or `None` if they are.
    pub unpinned_reason: Option<String>,
    /// When the current options were read.
    pub configured_at: MonoTime,
    /// When the last reload was rejected. `None` if none was, or if a later one succeeded.
    pub reload_rejected_at: Option<MonoTime>,
    /// When the configured accounts last changed.
    pub accounts_updated_at: MonoTime,
    /// The handles that wake the shards.
    pub doorbells: Doorbells,
    pub clock: Clock,
    pub logger: Logger,
    /// `None` without JetStream.
    pub store: Option<Arc<StoreStats>>,
    pub archive: Option<watch::Receiver<ArchiveStatus>>,
    pub capacity: Arc<Capacity>,
    /// The TLS acceptor of the client port.
    pub tls: Option<Arc<Acceptor>>,
    pub certificate_expiries: CertificateExpiries,
    /// The URL of the console's own port, if there is one.
    pub console_url: Option<String>,
    /// The address of the route port. `None` outside a cluster.
    pub route_address: Option<SocketAddr>,
    /// The status of the links to other servers.
    pub mesh: MeshStatus,
}

/// The expiry of each certificate file, with the name of the listener or links that use it.
pub type CertificateExpiries = Vec<(&'static str, Expiry)>;
