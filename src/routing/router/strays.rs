//! Requests that have come for a subscription which has ended meanwhile. *Off the hot path.*
//!
//! The sender of such a *stray* has counted on a recipient, so its client has not been told that
//! there are no responders. A stream that has lost its lead still owes it an answer. So the stray
//! is published once more, in the system account and under a prefix. There a former leader listens
//! for a while, without attracting any message that is meant for its successor.
//!
//! Invariant: a stray has had no recipient where it is found, and never becomes a stray again.

use super::delivering::Copy;
use super::watch::{Unwatched, Watch};
use super::{Origin, Publisher, Router, Sender};
use crate::interest::{Audience, Memo, Scope};
use trunkline_base::budget::price;
use trunkline_base::subject::strays::{self, LISTENING, is_for_leader};
use trunkline_protocols::protocol::message::Message;

impl Router {
    /// Tells former leaders of the first `count` messages, which have come from another shard or
    /// server in vain.
    #[cold]
    #[inline(never)]
    pub(super) fn report_strays(&mut self, copy: &Copy<'_>, count: usize, watch: &impl Watch) {
        let run = copy.run.beginning(count);
        let (first, account) = (&copy.run.first, copy.routing.scope.account());
        let system = self.interest.accounts().system();
        let is_request = match account == system {
            true => is_for_leader(first.subject),
            false => matches!(
                copy.routing.publisher.origin(),
                Origin::Client | Origin::Link
            ),
        };
        let is_awaited = |one: &Message<'_>| account == system || !one.reply().is_empty();
        if !is_request
            || !watch.delivers()
            || watch.shown().is_some()
            || !run.singly().any(|one| is_awaited(&one.first))
            || !self.has_subscription(system, LISTENING.as_bytes(), true)
        {
            return;
        }
        let name = (account != system).then(|| self.interest.accounts().name(account));
        let subject = [strays::prefix(name).as_bytes(), first.subject].concat();
        // The stray of a local client may have been meant for another server.
        let scope = match copy.is_routed() {
            true => Scope::new(system, Audience::ROUTED),
            false => Scope::published(system),
        };
        let (mut tail, mut memo) = (Vec::new(), Memo::default());
        for one in run.singly().filter(|one| is_awaited(&one.first)) {
            let payload = match account == system {
                true => one.first.payload(),
                false => b"",
            };
            tail.clear();
            let message = Message::write(&subject, one.first.reply(), b"", payload, &mut tail);
            self.charge(price::OPERATION + message.tail.len() / price::COPIED);
            let publisher = Publisher {
                sender: Sender::server(self.lanes.shard()),
                scope,
                echo: true,
                memo: &mut memo,
            };
            self.publish_here(publisher, message, None, Unwatched);
        }
    }
}
