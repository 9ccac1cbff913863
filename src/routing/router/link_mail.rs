//! News about links, from one shard to another. It travels in order with their messages. *Control
//! path.*

use super::{LinkMove, MarkedReply, OpenLink, Router};
use crate::links::LinkOrder;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, ClientNumber, ShardId, Slot};

#[derive(Debug)]
pub enum LinkMail {
    /// The sender has this link, with these terms.
    Open(Arc<OpenLink>),
    /// The link in this slot of the sender has ended.
    Closed(Slot),
    /// A link has come to the sender from another shard.
    Moved(Arc<LinkMove>),
    /// The sender has its first session, so the receiver is likely to get the next work.
    LeaveStandby,
    /// The sender has a link for the receiver, which is not prepared.
    Prepare,
    /// The sender is preparing, and wants all subscriptions by name.
    Introduce,
    /// The sender has announced all that it had at [`LinkMail::Introduce`].
    Introduced,
    /// The sender takes links from now on.
    Prepared,
    /// An order for a link that has moved away from the sender.
    Order(ClientNumber, LinkOrder),
    /// The reply of another cluster for a route of the receiver.
    Reply(MarkedReply),
}

pub fn mail(router: &mut Router, to: ShardId, mail: LinkMail) {
    router.interest.budget.charge(price::OPERATION);
    router
        .lanes
        .send_host_message(to, AccountId::GLOBAL, Box::new(mail));
}

pub(super) fn mail_all(router: &mut Router, make: impl Fn() -> LinkMail) {
    for peer in router.lanes.peers() {
        mail(router, peer, make());
    }
}
