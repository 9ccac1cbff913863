//! Permissions for deliveries of JetStream, which show another subject than that by which they are
//! routed. *Hot path* of these deliveries; for other messages it compiles to nothing.
//!
//! As in nats-server, `deny` judges the subject that a subscription sees. An answer is made
//! for the other subject. So a delivery skips some recipients of its answer
//! ([`Subscribers::is_shown_hidden`]), and goes to the plain subscriptions that the answer
//! leaves out. The member of a queue group must be allowed both subjects.
//!
//! [`Subscribers::is_shown_hidden`]: crate::interest::Subscribers::is_shown_hidden

use super::Router;
use super::delivery::{Copy, delivering};
use super::delivery_hooks::Watch;
use trunkline_base::ids::Slot;

impl Router {
    /// Ends the delivery of a message to the recipients of its answer. `is_filtered`: the message
    /// is for plain subscriptions, and the answer leaves some out. Returns whether one of these has
    /// taken it, or any recipient is denied it.
    #[inline(always)]
    pub(super) fn finish_shown(
        &mut self,
        copy: &Copy<'_>,
        is_filtered: bool,
        no_echo: Option<Slot>,
        watch: &mut impl Watch,
    ) -> bool {
        if watch.shown().is_none() {
            return false;
        }
        let mut reached = false;
        if is_filtered {
            let scope = copy.routing.scope;
            let subject = copy.uniform.first.subject;
            let (left_out, delivery_counts, subscribers) = self.interest.left_out(scope, subject);
            let mut delivering = delivering!(self, delivery_counts, subscribers, no_echo, watch);
            let mut head = Vec::new();
            for id in left_out {
                subscribers.write_head(id, subject, &mut head);
                reached |= delivering.deliver_one(copy, subscribers.slot_of(id), id, &head);
            }
        }
        self.interest.pay_for_hiding();
        // A client that is denied a message is still there, so its consumer goes on with the next.
        std::mem::take(&mut self.scratch.has_withheld) || reached
    }
}
