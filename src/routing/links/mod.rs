//! Which servers are in the cluster, and which connections lead to them. *Control path.* Pure:
//! `peering` drives it with handshakes, news of links, and the time.
//!
//! A **route** is the way to another server, a **remote**. It consists of several connections, its
//! **links**: a pool whose links share the accounts, and one link for each pinned account.
//!
//! | file | what |
//! |---|---|
//! | `kind` | routes, leaf nodes and gateways: what each is told, and what it gets |
//! | `link` | what a shard knows of a link, and what it reports |
//! | `membership` | remotes and their links: names, duplicates, gossip, slots, replica links |
//! | `dials` | which address to dial next, and when |
//! | `gateways` | the other clusters: dials, gossip and admission |
//! | `hubs` | the remotes that this server dials as a leaf node |
//! | `placement` | the shard on which a new link begins |
//! | `retries` | how far the dials of a cluster or a hub have come |
//!
//! Invariant: everything that a server announces for one account goes to a remote on one link. The
//! remote sends that account's messages on the link on which it has heard the interest. So a
//! message is sent once, and a request never overtakes the subscription for its reply.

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
pub use kind::{Family, LinkKind, Source};
pub use link::{
    Dismissal, EdgeFacts, FIRST_LINK_SHARD, Link, LinkFacts, LinkName, LinkNews, LinkOrder,
    RouteSlot, Share, SizeLimit,
};
pub use membership::replicas::{ReplicaDial, ReplicaLinkFacts};
pub use membership::{Departure, DuplicateName, RouteFault};
pub use membership::{Effect, Introduction, Membership, MeshStatus, Refusal, Setup};
pub use placement::Placement;
pub use retries::DialStatus;
