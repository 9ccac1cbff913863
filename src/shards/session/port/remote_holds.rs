//! The notices by which a stream throttles publishers on other servers. *Control path.*
//!
//! ```text
//! account | pattern | 0 to end the throttle, or 1 + the bytes that the publishers may send
//! ```
//!
//! They are sent through the system account to the cluster coordinator of each server. Earlier
//! versions of Trunkline do not subscribe to them.

use super::Port;
use crate::session::role::Context;
use trunkline_base::codec::{Put, Take};
use trunkline_base::subject::Pattern;
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_routing::router::HoldNotice;

const SUBJECT: &str = "$NRG.TL.hold";

/// The ID of a coordinator's subscription to the notices. The coordinator's other subscriptions
/// have higher IDs.
pub(in crate::session) const HOLDS: InterestId = InterestId(0);

/// A stream's subscription, and the credit for its [`HoldNotice`].
pub(super) type Due = (InterestId, Option<u64>);

impl Port {
    pub(in crate::session) fn subscribe_to_hold_notices(&mut self, context: &mut Context<'_>) {
        let id = HOLDS;
        let pattern = SUBJECT.into();
        self.change_interest(&InterestChange::AddInSystem { id, pattern }, context);
    }

    /// Sends a notice. If the subscription has ended, its throttle is left to expire.
    #[cold]
    pub(super) fn send_hold(&mut self, (id, credit): Due, context: &mut Context<'_>) {
        let sid = id.0.to_string();
        let Some(own) = self.subscriptions.find(sid.as_bytes(), context.router) else {
            return;
        };
        let mut notice = Vec::new();
        notice.string(context.settings.accounts.name(self.account).as_bytes());
        notice.string(context.router.interest.pattern_of_subscription(own).1);
        notice.number(credit.map_or(0, |bytes| bytes + 1));
        self.publish_in_system(SUBJECT, &notice, context);
    }
}

/// Applies another server's notice, and forwards it to the other shards that have links.
pub(in crate::session) fn handle_hold_notice(notice: &[u8], context: &mut Context<'_>) {
    let Some(notice) = read(notice, context) else {
        return;
    };
    let router = &mut *context.router;
    for shard in router.links.other_link_shards().iter() {
        let copy = Box::new(notice.clone());
        router.lanes.send_host_message(shard, notice.account, copy);
    }
    context.router.apply_remote_hold(notice);
}

fn read(mut rest: &[u8], context: &Context<'_>) -> Option<HoldNotice> {
    let account = context.settings.accounts.named(rest.string()?)?;
    let pattern = Pattern::new(rest.string()?)?.as_bytes().into();
    let credit = rest.number()?.checked_sub(1);
    Some(HoldNotice {
        account,
        pattern,
        credit: credit.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX)),
    })
}
