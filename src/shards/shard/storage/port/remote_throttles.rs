//! The notices by which a stream throttles publishers on other servers. *Control path.*
//!
//! ```text
//! account | pattern | 0 to end the throttle, or 1 + the bytes that the publishers may send
//! ```
//!
//! They are sent through the system account to the cluster coordinator of each server.

use super::Port;
use crate::message::ShardMessage;
use crate::session::role::Context;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::subject::Pattern;
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_routing::router::ThrottleNotice;

const SUBJECT: &str = "$NRG.TL.hold";

/// The ID of a coordinator's subscription to the notices. The coordinator's other subscriptions
/// have higher IDs.
pub(in crate::shard::storage) const THROTTLE_NOTICES: InterestId = InterestId(0);

/// A stream's subscription, and the credit for its [`ThrottleNotice`].
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingNotice {
    pub(super) id: InterestId,
    pub(super) credit: Option<u64>,
}

impl Port {
    pub(in crate::shard::storage) fn subscribe_to_throttle_notices(
        &mut self,
        context: &mut Context<'_>,
    ) {
        let id = THROTTLE_NOTICES;
        let pattern = SUBJECT.into();
        self.change_interest(&InterestChange::AddInSystem { id, pattern }, context);
    }

    /// Sends a notice. If the subscription has ended, its throttle is left to expire.
    #[cold]
    pub(super) fn send_throttle_notice(
        &mut self,
        pending: PendingNotice,
        context: &mut Context<'_>,
    ) {
        let sid = pending.id.0.to_string();
        let Some(subscription) = self.subscriptions.find(sid.as_bytes(), context.router) else {
            return;
        };
        let pattern = context
            .router
            .interest
            .pattern_of_subscription(subscription)
            .1;

        let mut notice = Vec::new();
        notice.put_string(context.settings.accounts.name(self.account).as_bytes());
        notice.put_string(pattern);
        notice.put_varint(pending.credit.map_or(0, |bytes| bytes + 1));
        self.publish_in_system(SUBJECT, &notice, context);
    }
}

/// Applies another server's notice, and forwards it to the other shards that have links.
pub(in crate::shard::storage) fn handle_throttle_notice(notice: &[u8], context: &mut Context<'_>) {
    let Some(notice) = parse_notice(notice, context) else {
        return;
    };

    let router = &mut *context.router;
    for shard in router.links.other_link_shards().iter() {
        ShardMessage::Throttle(notice.clone()).send(&mut router.lanes, shard, notice.account);
    }
    router.apply_remote_throttle(notice);
}

fn parse_notice(mut rest: &[u8], context: &Context<'_>) -> Option<ThrottleNotice> {
    let account = context
        .settings
        .accounts
        .find_by_name(rest.take_string()?)?;
    let pattern = Pattern::new(rest.take_string()?)?.as_bytes().into();
    let credit = rest.take_varint()?.checked_sub(1);
    Some(ThrottleNotice {
        account,
        pattern,
        credit: credit.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX)),
    })
}
