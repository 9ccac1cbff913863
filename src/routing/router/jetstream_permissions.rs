//! Permissions for JetStream deliveries, which show a subject other than the one they are routed
//! by. *Hot path* of these deliveries; compiles to nothing for other messages.
//!
//! As in nats-server, `deny` applies to the subject that a subscription sees, but the answer (the
//! cached list of recipients) is built for the routing subject. A delivery therefore skips some
//! recipients in its answer ([`Subscribers::is_shown_denied`]), and also goes to the plain
//! subscriptions that the answer omits because they are denied the routing subject. A queue group
//! member must be allowed both subjects.
//!
//! [`Subscribers::is_shown_denied`]: crate::interest::Subscribers::is_shown_denied

use super::Router;
use super::delivery::{Envelope, delivering};
use super::delivery_hooks::Watch;
use trunkline_base::ids::Slot;

impl Router {
    /// Finishes a delivery after the answer's recipients have been served. `is_filtered` means that
    /// the message is for plain subscriptions and the answer omits some. Returns `true` if one of
    /// the omitted subscriptions accepted the message, or if the message was withheld from any
    /// recipient.
    #[inline(always)]
    pub(super) fn finish_shown_delivery(
        &mut self,
        envelope: &Envelope<'_>,
        is_filtered: bool,
        no_echo: Option<Slot>,
        watch: &mut impl Watch,
    ) -> bool {
        if watch.shown_subject().is_none() {
            return false;
        }

        let mut reached = false;
        if is_filtered {
            let scope = envelope.routing.scope;
            let subject = envelope.uniform.first.subject;
            let (denied, delivery_counts, subscribers) =
                self.interest.denied_subscriptions(scope, subject);
            let mut delivering = delivering!(self, delivery_counts, subscribers, no_echo, watch);
            let mut head = Vec::new();
            for id in denied {
                subscribers.write_head(id, subject, &mut head);
                reached |= delivering.deliver_one(envelope, subscribers.slot_of(id), id, &head);
            }
        }
        self.interest.charge_deny_checks();

        // A client that is denied a message still counts as a recipient, so that its consumer
        // continues with the next one.
        std::mem::take(&mut self.scratch.has_withheld) || reached
    }
}
