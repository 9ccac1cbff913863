//! What a shard knows of a link, and what the shard and the membership tell each other about it.

use super::LinkKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::fnv::fnv_1a_32;
use trunkline_base::ids::{ClientNumber, ShardId};
use trunkline_configuration::config::cluster::Compression;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::greeting::{GROWTH_BYTES, RouteInfo, Rules};

/// The shard that is prepared for links from the start (docs/decisions/0026).
pub const FIRST_LINK_SHARD: ShardId = ShardId(0);

/// Routes count from 1, and an accepted leaf node keeps the number that it had as a client. The
/// links to hubs and to other clusters count from here, beyond the reach of both.
pub(super) const FIRST_HUB_NUMBER: u64 = 1_000_000_000_000;
pub(super) const FIRST_GATEWAY_NUMBER: u64 = 2_000_000_000_000;

/// Names a link in the whole process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// `rid` in the log and in the monitor. It is never used again.
    pub number: ClientNumber,
    /// The shard that has the connection. Only that shard knows of its moves.
    pub shard: ShardId,
}

impl Link {
    /// A link that has not been given to a shard yet.
    pub(super) fn numbered(number: u64) -> Link {
        Link {
            number: ClientNumber(number),
            shard: FIRST_LINK_SHARD,
        }
    }
}

/// Names a link on all shards, and over its moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkName {
    pub number: ClientNumber,
    /// A leaf node that has dialled has the number of a client, which a route may have too.
    pub is_accepted_leaf: bool,
}

/// The place of a link among the links to one remote.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteSlot {
    Pooled(u16),
    /// For the account with this name alone.
    Pinned(String),
}

/// The accounts whose interest this server announces on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    pub slot: RouteSlot,
    /// Among how many links the accounts are divided. At least 1.
    pub pool_size: u16,
    /// The accounts that are not among these.
    pub pinned: Arc<[String]>,
}

/// The result of a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFacts {
    pub link: Link,
    pub address: SocketAddr,
    pub server_id: String,
    pub server_name: String,
    /// Otherwise the remote is a nats-server.
    pub is_trunkline: bool,
    /// Of that program.
    pub version: String,
    pub share: Share,
    /// Both servers understand headers.
    pub has_headers: bool,
    /// The remote reports on traced messages.
    pub has_traces: bool,
    /// This server has dialled.
    pub is_dialled: bool,
    /// The remote is in this server's list of routes.
    pub is_configured: bool,
    pub compression: Compression,
    pub round_trip: Duration,
    /// The permissions of the remote.
    pub import: Option<Rules>,
    pub export: Option<Rules>,
    /// `None` for a route.
    pub edge: Option<Box<EdgeFacts>>,
}

/// What is known of a leaf node or a gateway beside [`LinkFacts`]. Such a link is an **edge** of
/// the cluster. The [`Share`] of a leaf node is its local account, and that of a gateway is all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeFacts {
    pub kind: LinkKind,
    /// The name of the remote's cluster, which is that of a gateway too. Empty if it is in none.
    pub cluster: String,
    /// The account of a leaf node at the other end.
    pub remote_account: String,
    /// The JetStream domain there.
    pub domain: String,
    /// The other server stores streams.
    pub has_jetstream: bool,
    /// What the other end of a leaf node's link takes, if it has said that.
    pub size_limit: Option<SizeLimit>,
    /// It hears nothing of the subscriptions of other leaf nodes.
    pub is_isolated: bool,
    pub is_websocket: bool,
    /// Subjects that this server does not take from it, and does not give to it.
    pub deny_imports: Vec<String>,
    pub deny_exports: Vec<String>,
}

/// The messages that one end of a leaf node's link takes. It closes the link for a larger one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeLimit {
    pub payload_max: usize,
    /// Headers may take [`GROWTH_BYTES`] beyond that. It holds if both ends have said so.
    pub has_room_to_grow: bool,
}

impl SizeLimit {
    /// By `trunkline_max_payload`. `None` if the other server has not sent that.
    pub fn of_trunkline(payload_max: usize) -> Option<SizeLimit> {
        (payload_max > 0).then_some(SizeLimit {
            payload_max,
            has_room_to_grow: true,
        })
    }

    /// For a server that counts headers and payload together.
    pub fn strict(payload_max: usize) -> SizeLimit {
        SizeLimit {
            payload_max,
            has_room_to_grow: false,
        }
    }

    /// Bytes of headers and payload together.
    #[inline]
    pub fn size_max(self) -> usize {
        self.payload_max
            .saturating_add(GROWTH_BYTES * usize::from(self.has_room_to_grow))
    }

    #[inline]
    pub fn admits(self, message: &Message<'_>) -> bool {
        let size = message.size();
        size <= self.payload_max
            || size <= self.size_max() && message.payload().len() <= self.payload_max
    }
}

/// What a shard reports of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkNews {
    /// The remote has sent `INFO`, about itself or about another server.
    Info(Box<RouteInfo>),
    /// The remote has answered the first ping, which follows the list of its subscriptions.
    Synced,
    /// The link is about to end for this reason, and is not to be dialled again before `wait`.
    Refused { why: String, wait: Duration },
    /// The link is closed. `was_silent`: because the remote did not answer or read any more, so it
    /// may not know.
    Ended { was_silent: bool },
    /// A shard wants a replica link to the server whose name has this hash. The shards are the one
    /// here and the one there. This news concerns no existing link.
    ReplicaLinkWanted(u64, [ShardId; 2]),
}

/// What a shard is to do with a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkOrder {
    /// Send this line.
    Send(Vec<u8>),
    Close(Dismissal),
}

/// Why the membership closes a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dismissal {
    /// A new link has taken its slot.
    Replaced,
    /// A reload has removed its route, or has changed the accounts of its slot.
    Removed,
    /// The server has joined a cluster with another name.
    Renamed,
    /// After a reload, the login of the remote does not hold any more.
    Unauthorized,
    /// After a reload, the key of the remote is not among the pinned ones.
    Unpinned,
    /// A new revocation list names the certificate of the remote.
    Revoked,
}

impl EdgeFacts {
    pub fn new(kind: LinkKind, cluster: String) -> EdgeFacts {
        EdgeFacts {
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

impl LinkFacts {
    #[inline]
    pub fn kind(&self) -> LinkKind {
        self.edge.as_ref().map_or(LinkKind::Route, |edge| edge.kind)
    }

    pub fn name(&self) -> LinkName {
        LinkName {
            number: self.link.number,
            is_accepted_leaf: self.kind().is_leaf() && !self.is_dialled,
        }
    }

    /// What the remote runs, for people.
    pub fn program(&self) -> String {
        let name = if self.is_trunkline {
            "Trunkline"
        } else {
            "nats-server"
        };
        format!("{name} {}", self.version)
    }
}

impl Share {
    /// One link for all accounts.
    pub fn everything() -> Share {
        Share {
            slot: RouteSlot::Pooled(0),
            pool_size: 1,
            pinned: Arc::default(),
        }
    }

    /// One link for the account with this name.
    pub fn only(account: String) -> Share {
        Share {
            slot: RouteSlot::Pinned(account),
            ..Share::everything()
        }
    }

    /// Whether the account with this name belongs to the link.
    pub fn has(&self, account: &str) -> bool {
        match &self.slot {
            RouteSlot::Pinned(name) => name == account,
            RouteSlot::Pooled(index) => {
                pool_index(account, self.pool_size) == *index
                    && !self.pinned.iter().any(|name| name == account)
            }
        }
    }

    /// The account of a link whose lines name none.
    pub fn pinned_account(&self) -> Option<&str> {
        match &self.slot {
            RouteSlot::Pinned(name) => Some(name),
            RouteSlot::Pooled(_) => None,
        }
    }
}

/// The link of a pool that has an account which is not pinned (nats-server `computeRoutePoolIdx`).
pub(super) fn pool_index(account: &str, pool_size: u16) -> u16 {
    let index = fnv_1a_32(account.as_bytes()) % u32::from(pool_size);
    u16::try_from(index).unwrap_or(0)
}
