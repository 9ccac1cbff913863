//! The configuration of a coordinator, and the questions that it may ask its shard.

use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::api::Server;
use trunkline_protocols::protocol::info::Routed;

/// The coordinator's settings, from the server's configuration.
#[derive(Clone, Debug)]
pub struct Setup {
    pub server: Arc<Server>,
    pub server_id: String,
    pub cluster_name: String,
    pub system_account: String,
    pub tags: Vec<String>,
    /// How many routes are configured.
    pub routes: usize,
    /// This says which servers the routes lead to at present.
    pub routed: Routed,
    /// The other clusters that are configured, each with the number of its URLs.
    pub gateways: Vec<(String, usize)>,
    pub unique_tag: String,
    pub max_ha_assets: u64,
    /// Another server is down after this silence of its process, or of its machine.
    pub peer_timeout: Duration,
    pub unreachable_timeout: Duration,
    /// `on_lost_majority: continue`.
    pub continues_without_majority: bool,
    /// Whether the catalog's leader evens out the servers unasked, and its bytes a second.
    pub rebalances: bool,
    pub rebalance_rate: u64,
    /// The bytes that streams may reserve: in memory, and in files.
    pub capacity: [u64; 2],
    pub shards: usize,
    /// The server is in lame duck mode, or about to stop.
    pub is_leaving: bool,
}

/// What a coordinator asks its shard.
pub trait Network {
    /// Whether any server has a subscription of exactly this subject in the system account.
    fn has_receiver(&mut self, subject: &str) -> bool;

    /// The account of this name, if it has JetStream here. If not, it is loaded, if that can be.
    fn account(&mut self, name: &str) -> Option<AccountId>;

    /// Whether a nats-server with JetStream has a route to this server.
    fn has_foreign_jetstream(&mut self) -> bool;

    /// Whether this server has dialled the cluster of this name, and the link is open.
    fn has_gateway(&mut self, cluster: &str) -> bool;
}
