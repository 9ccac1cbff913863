//! Types that describe a link (a connection to another server). Includes the events and commands
//! that the link's shard exchanges with the membership, the component that decides which links
//! exist.

use super::LinkKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::fnv::fnv_1a_32;
use trunkline_base::ids::{ClientNumber, ShardId};
use trunkline_configuration::config::cluster::Compression;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::greeting::{HEADER_GROWTH_BYTES, RouteInfo, Rules};

/// The shard that is prepared for links from the start (docs/decisions/0026).
pub const FIRST_LINK_SHARD: ShardId = ShardId(0);

/// The first number for links to hubs. `FIRST_GATEWAY_NUMBER` is the first for gateways. Routes
/// count from 1, and an accepted leaf node keeps its client number, so neither can reach these
/// ranges.
pub(super) const FIRST_HUB_NUMBER: u64 = 1_000_000_000_000;
pub(super) const FIRST_GATEWAY_NUMBER: u64 = 2_000_000_000_000;

/// Identifies a link within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// `rid` in logs and monitoring. Never reused.
    pub number: ClientNumber,
    /// The shard that was given the connection. Only that shard knows whether the connection has
    /// since migrated to another shard.
    pub shard: ShardId,
}

impl Link {
    /// A link that has not been assigned to a shard yet.
    pub(super) fn with_number(number: u64) -> Link {
        Link {
            number: ClientNumber(number),
            shard: FIRST_LINK_SHARD,
        }
    }
}

/// Identifies a link on all shards, and across migrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkKey {
    pub number: ClientNumber,
    /// Disambiguates `number`: an inbound leaf node has a client number, which may equal a route's.
    pub is_accepted_leaf: bool,
}

/// A link's position among the routes to one remote.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteSlot {
    Pooled(u16),
    /// Dedicated to the account with this name.
    Pinned(String),
}

/// The accounts whose interest this server announces on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountShare {
    pub slot: RouteSlot,
    /// The number of pooled links among which the accounts are divided. At least 1.
    pub pool_size: u16,
    /// The accounts that have dedicated links, and so are excluded from the pool.
    pub pinned: Arc<[String]>,
}

/// The properties of a link, as established by its handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkInfo {
    pub link: Link,
    pub address: SocketAddr,
    pub server_id: String,
    pub server_name: String,
    /// `false` if the remote is a nats-server.
    pub is_trunkline: bool,
    /// The remote's Trunkline or nats-server version.
    pub version: String,
    pub share: AccountShare,
    /// Whether both servers support headers.
    pub has_headers: bool,
    /// Whether the remote supports message tracing.
    pub has_traces: bool,
    /// Whether this server dialled the link.
    pub is_dialled: bool,
    /// Whether the remote is in this server's list of routes.
    pub is_configured: bool,
    pub compression: Compression,
    pub round_trip: Duration,
    /// The remote's `import` and `export` permissions.
    pub import: Option<Rules>,
    pub export: Option<Rules>,
    /// `None` for a route.
    pub edge: Option<Box<EdgeInfo>>,
}

/// The properties of a leaf node or gateway link, in addition to [`LinkInfo`]. Such a link is an
/// **edge** of the cluster. A leaf node's [`AccountShare`] is its local account, and a gateway's is
/// all accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeInfo {
    pub kind: LinkKind,
    /// The name of the remote's cluster, which is also the gateway's name. Empty if it is not
    /// clustered.
    pub cluster: String,
    /// For a leaf node, the account at the other end.
    pub remote_account: String,
    /// The remote's JetStream domain.
    pub domain: String,
    /// Whether the remote stores streams.
    pub has_jetstream: bool,
    /// The message size limit at the other end of a leaf node link, if it advertised one.
    pub size_limit: Option<SizeLimit>,
    /// Whether other leaf nodes' subscriptions are withheld from this link.
    pub is_isolated: bool,
    pub is_websocket: bool,
    /// Subjects that this server does not accept from the remote. `deny_exports` are those that it
    /// does not send.
    pub deny_imports: Vec<String>,
    pub deny_exports: Vec<String>,
}

/// The maximum message size at one end of a leaf node link. That end closes the link on a larger
/// message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeLimit {
    pub payload_max: usize,
    /// Whether headers may exceed `payload_max` by [`HEADER_GROWTH_BYTES`]. Requires that both ends
    /// advertised it.
    pub allows_header_growth: bool,
}

impl SizeLimit {
    /// The limit given by `trunkline_max_payload`. `None` if the other server did not send it.
    pub fn from_trunkline(payload_max: usize) -> Option<SizeLimit> {
        (payload_max > 0).then_some(SizeLimit {
            payload_max,
            allows_header_growth: true,
        })
    }

    /// For a server that counts headers and payload together.
    pub fn strict(payload_max: usize) -> SizeLimit {
        SizeLimit {
            payload_max,
            allows_header_growth: false,
        }
    }

    /// The maximum combined size of headers and payload.
    #[inline]
    pub fn size_max(self) -> usize {
        self.payload_max
            .saturating_add(HEADER_GROWTH_BYTES * usize::from(self.allows_header_growth))
    }

    #[inline]
    pub fn allows(self, message: &Message<'_>) -> bool {
        let size = message.size();
        size <= self.payload_max
            || size <= self.size_max() && message.payload().len() <= self.payload_max
    }
}

/// An event that a shard reports for a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// The remote sent an `INFO`, about itself or another server.
    Info(Box<RouteInfo>),
    /// The remote answered the first ping, so its list of subscriptions has been received.
    Synced,
    /// The link is about to close for this reason, and must not be redialled within `retry_after`.
    Rejected {
        reason: String,
        retry_after: Duration,
    },
    /// The link is closed. `was_silent` means that the remote stopped responding or reading, so it
    /// may not know yet.
    Ended { was_silent: bool },
    /// A shard requests a replica link (a shard-to-shard connection for stream replication) to the
    /// server whose name has this hash. The array holds the local and the remote shard. This event
    /// is not about an existing link.
    ReplicaLinkRequested(u64, [ShardId; 2]),
}

/// A command to the shard that owns a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkCommand {
    /// Send this line.
    Send(Vec<u8>),
    Close(LinkCloseReason),
}

/// Why the membership closes a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkCloseReason {
    /// A new link took over its slot.
    Replaced,
    /// A reload removed its route, or changed the accounts of its slot.
    Removed,
    /// The server joined a cluster with a different name.
    Renamed,
    /// The remote's login is no longer valid after a reload.
    Unauthorized,
    /// The remote's key is no longer pinned after a reload.
    Unpinned,
    /// A new revocation list includes the remote's certificate.
    Revoked,
}

impl EdgeInfo {
    pub fn new(kind: LinkKind, cluster: String) -> EdgeInfo {
        EdgeInfo {
            kind,
            cluster,
            remote_account: String::new(),
            domain: String::new(),
            has_jetstream: false,
            size_limit: None,
            is_isolated: false,
            is_websocket: false,
            deny_imports: Vec::new(),
            deny_exports: Vec::new(),
        }
    }
}

impl LinkInfo {
    #[inline]
    pub fn kind(&self) -> LinkKind {
        self.edge.as_ref().map_or(LinkKind::Route, |edge| edge.kind)
    }

    pub fn key(&self) -> LinkKey {
        LinkKey {
            number: self.link.number,
            is_accepted_leaf: self.kind().is_leaf() && !self.is_dialled,
        }
    }

    /// The remote's product name and version, for display.
    pub fn product_version(&self) -> String {
        let name = if self.is_trunkline {
            "Trunkline"
        } else {
            "nats-server"
        };
        format!("{name} {}", self.version)
    }
}

impl AccountShare {
    /// One link for all accounts.
    pub fn all_accounts() -> AccountShare {
        AccountShare {
            slot: RouteSlot::Pooled(0),
            pool_size: 1,
            pinned: Arc::default(),
        }
    }

    /// One link for the account with this name.
    pub fn single_account(account: String) -> AccountShare {
        AccountShare {
            slot: RouteSlot::Pinned(account),
            ..AccountShare::all_accounts()
        }
    }

    /// Whether the account with this name belongs to the link.
    pub fn contains(&self, account: &str) -> bool {
        match &self.slot {
            RouteSlot::Pinned(name) => name == account,
            RouteSlot::Pooled(index) => {
                pool_index(account, self.pool_size) == *index
                    && !self.pinned.iter().any(|name| name == account)
            }
        }
    }

    /// The account of a dedicated link, whose protocol lines omit the account name.
    pub fn pinned_account(&self) -> Option<&str> {
        match &self.slot {
            RouteSlot::Pinned(name) => Some(name),
            RouteSlot::Pooled(_) => None,
        }
    }
}

/// The index of the pooled link that carries an unpinned account (nats-server
/// `computeRoutePoolIdx`).
pub(super) fn pool_index(account: &str, pool_size: u16) -> u16 {
    let index = fnv_1a_32(account.as_bytes()) % u32::from(pool_size);
    u16::try_from(index).unwrap_or(0)
}
