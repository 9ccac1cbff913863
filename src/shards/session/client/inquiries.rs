//! Suspends a client with grants (rights on streams) while the metadata needed to authorize its
//! next message is looked up in JetStream. That message and all later input stay buffered, which
//! preserves their order. *Control path.*

use super::Client;
use crate::grants::Attempt;
use crate::session::role::{Context, Handled};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::op::Op;
use trunkline_routing::auth::{Finding, Inquiry};

impl Client {
    /// Whether [`Client::waits_for_jetstream`] must see each message, whatever the user's grants.
    #[inline]
    pub(super) fn must_see_each(&self, context: &Context<'_>) -> bool {
        !self.unacked.is_empty() || self.may_meet_handover(context)
    }

    /// Returns whether the client must wait before this message is handled.
    #[inline(never)]
    pub(super) fn waits_for_jetstream(
        &mut self,
        message: &Message<'_>,
        sees_each: bool,
        context: &mut Context<'_>,
    ) -> bool {
        if sees_each {
            if self.may_meet_handover(context) && self.waits_for_leader(message.subject, context) {
                return true;
            }
            self.unacked.untrack(message);
        }
        self.user.has_grants() && self.attempt_waits(message.into(), context)
    }

    /// Like `waits_for_jetstream`, for an operation from the slow path of the parser.
    #[inline(never)]
    pub(super) fn op_waits(&mut self, op: &Op<'_>, context: &mut Context<'_>) -> bool {
        match op {
            Op::Publish(message) => self.waits_for_jetstream(message, true, context),
            Op::PublishLoose(loose) => {
                self.waits_for_jetstream(&loose.canonicalize_tail(&mut Vec::new()), true, context)
            }
            _ => false,
        }
    }

    pub(super) fn attempt_waits(
        &mut self,
        attempt: Attempt<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let waits = self.user.needs_lookup_first(attempt, context);
        if waits {
            self.intake.begin_inquiry();
        }
        waits
    }

    /// Resumes with the waiting message. A reload may have started a login check in the meantime.
    pub(super) fn end_inquiry(
        &mut self,
        (inquiry, finding): (Inquiry, Finding),
        context: &mut Context<'_>,
    ) -> Handled {
        if !self.intake.is_inquiring() {
            return Ok(());
        }
        self.user.handle_lookup_result(inquiry, finding);
        self.intake.end_check();
        if self.is_device_logging_in() {
            self.admit_device(context)?;
        }
        self.go_on(context)
    }
}
