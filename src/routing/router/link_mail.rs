//! Control messages about links (connections to other servers), sent between shards in order with
//! the links' traffic. *Control path.*

use super::{LinkMove, MarkedReply, OpenLink, Router};
use crate::links::LinkCommand;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ClientNumber, ShardId, Slot};

#[derive(Debug)]
pub enum LinkControl {
    /// The sender has this link, with this policy.
    Open(Arc<OpenLink>),
    /// The sender's link in this slot has closed.
    Closed(Slot),
    /// A link has migrated to the sender from another shard.
    Moved(Arc<LinkMove>),
    /// The sender has got its first session, so the receiver is likely to get the next one, and
    /// should leave standby.
    LeaveStandby,
    /// The sender has a link for the receiver, which must first prepare for links by collecting the
    /// full patterns of all subscriptions.
    Prepare,
    /// The sender is preparing for links, and requests all subscriptions with their full patterns.
    RequestPatterns,
    /// The sender has announced everything that it had when it received
    /// [`LinkControl::RequestPatterns`].
    PatternsSent,
    /// The sender now accepts links.
    Prepared,
    /// A command for a link that has migrated away from the sender.
    Command(ClientNumber, LinkCommand),
    /// A reply from another cluster, for one of the receiver's routes.
    Reply(MarkedReply),
}

pub fn send_control(router: &mut Router, to: ShardId, control: LinkControl) {
    router.interest.budget.charge(cost::OPERATION);
    router
        .lanes
        .send_host_message(to, AccountId::GLOBAL, Box::new(control));
}

pub(super) fn broadcast_control(router: &mut Router, build: impl Fn() -> LinkControl) {
    for peer in router.lanes.peers() {
        send_control(router, peer, build());
    }
}
