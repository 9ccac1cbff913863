//! The coordinator's configuration, and the queries that it can make to its shard.

use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::host::StreamShards;
use trunkline_protocols::protocol::info::RoutedPeers;

/// The coordinator's settings, from the server's configuration.
#[derive(Clone, Debug)]
pub struct Setup {
    pub server: Arc<Server>,
    pub server_id: String,
    pub cluster_name: String,
    pub system_account: String,
    pub tags: Vec<String>,
    /// The number of configured routes.
    pub routes: usize,
    /// The servers that the routes currently lead to.
    pub routed: RoutedPeers,
    /// The other configured clusters, each with its number of URLs.
    pub gateways: Vec<(String, usize)>,
    /// A stream's replicas must differ in their tags with this prefix. Empty for no constraint.
    pub unique_tag: String,
    /// Maximum number of replicated streams per server, or 0 for no limit.
    pub max_ha_assets: u64,
    /// Another server is considered down once its process (`peer_timeout`) or its machine
    /// (`unreachable_timeout`) has been silent for this long.
    pub peer_timeout: Duration,
    pub unreachable_timeout: Duration,
    /// Whether `on_lost_majority` is set to `continue`.
    pub continues_without_majority: bool,
    /// Whether the meta leader rebalances automatically, and the rate limit in bytes per second.
    pub auto_rebalance: bool,
    pub rebalance_rate: u64,
    /// The bytes that streams may reserve, in memory and in files.
    pub capacity: [u64; 2],
    pub shards: StreamShards,
    /// The server is in lame duck mode, or about to stop.
    pub is_leaving: bool,
}

/// The queries that a coordinator makes to its shard.
pub trait Network {
    /// Whether any server has a subscription to exactly this subject in the system account.
    fn has_subscriber(&mut self, subject: &str) -> bool;

    /// The named account, if it has JetStream on this server. Otherwise starts loading it, if
    /// possible.
    fn account(&mut self, name: &str) -> Option<AccountId>;

    /// Whether a nats-server with JetStream has a route to this server.
    fn has_foreign_jetstream(&mut self) -> bool;

    /// Whether this server has an open outbound gateway to the named cluster.
    fn has_gateway(&mut self, cluster: &str) -> bool;
}
