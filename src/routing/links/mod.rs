//! Tracks the servers in the cluster and the connections to them. *Control path.* Sans-IO:
//! `peering` drives it with handshakes, link events and the time.
//!
//! A **route** leads to another server, a **remote**. It consists of several connections, its
//! **links**: a pool among which the accounts are divided, and a dedicated link for each pinned
//! account.
//!
//! | file | contents |
//! |---|---|
//! | `kind` | routes, leaf nodes and gateways: which interest and messages each receives |
//! | `link` | a shard's information about a link, and link events and commands |
//! | `membership` | remotes and their links: names, duplicates, gossip, slots, replica links |
//! | `dials` | which address to dial next, and when |
//! | `gateways` | the other clusters: dials, gossip and admission |
//! | `hubs` | the remotes that this server dials as a leaf node |
//! | `placement` | the initial shard of a new link |
//! | `retries` | the retry state of dials to a cluster or hub |
//!
//! Invariant: all of one account's interest is announced to a remote on a single link, and the
//! remote sends that account's messages on the link on which it received the interest. So a message
//! is sent once, and a request never overtakes the subscription for its reply.

mod dials;
mod gateways;
mod hubs;
mod kind;
mod link;
mod membership;
mod placement;
mod retries;

#[cfg(test)]
mod tests;

use dials::shuffle;
pub use dials::{Dial, DialFailure, DialId};
pub use gateways::{DUPLICATE_NAME, GatewayDial, GatewaySetup, Gateways, Neighbours};
pub use hubs::{HubDial, Hubs};
pub use kind::{InterestSource, LinkFamily, LinkKind};
pub use link::{
    AccountShare, EdgeInfo, FIRST_LINK_SHARD, Link, LinkCloseReason, LinkCommand, LinkEvent,
    LinkInfo, LinkKey, RouteSlot, SizeLimit,
};
use membership::logins::distinct;
pub use membership::replicas::{ReplicaDial, ReplicaLinkInfo};
pub use membership::{ClusterSetup, Effect, Handshake, Membership, MeshStatus, Rejection};
pub use membership::{Departure, DuplicateName, RouteFailure};
pub use placement::Placement;
pub use retries::DialStatus;
