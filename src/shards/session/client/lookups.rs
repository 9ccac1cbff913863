//! Suspends a client while the metadata needed to authorize its next message is looked up in
//! JetStream. That message and all later input stay buffered, which preserves their order. *Control
//! path.*

use super::Client;
use crate::grants::PublishAttempt;
use crate::session::role::{Context, Handled};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::op::Op;
use trunkline_routing::auth::{GrantLookup, GrantLookupResult};

impl Client {
    /// Whether [`Client::waits_for_jetstream`] must see each message, whatever the user's grants.
    #[inline]
    pub(super) fn needs_per_message_check(&self, context: &Context<'_>) -> bool {
        !self.unacked.is_empty() || self.is_handover_possible(context)
    }

    /// Returns whether the client must wait before this message is handled.
    #[inline(never)]
    pub(super) fn waits_for_jetstream(
        &mut self,
        message: &Message<'_>,
        needs_check: bool,
        context: &mut Context<'_>,
    ) -> bool {
        if needs_check {
            if self.is_handover_possible(context) && self.waits_for_leader(message.subject, context)
            {
                return true;
            }
            self.unacked.untrack(message);
        }
        self.user.may_need_lookup(message) && self.publish_must_wait(message.into(), context)
    }

    /// Like `waits_for_jetstream`, for an operation from the slow path of the parser.
    #[inline(never)]
    pub(super) fn op_must_wait(&mut self, op: &Op<'_>, context: &mut Context<'_>) -> bool {
        match op {
            Op::Publish(message) => self.waits_for_jetstream(message, true, context),
            Op::PublishNonCanonical(loose) => {
                self.waits_for_jetstream(&loose.canonicalize_tail(&mut Vec::new()), true, context)
            }
            _ => false,
        }
    }

    pub(super) fn publish_must_wait(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let must_wait = self.user.needs_lookup_first(attempt, context);
        if must_wait {
            self.intake.start_lookup();
        }
        must_wait
    }

    /// Resumes with the waiting message. A reload may have started a login check in the meantime.
    pub(super) fn handle_lookup_result(
        &mut self,
        completed: (GrantLookup, GrantLookupResult),
        context: &mut Context<'_>,
    ) -> Handled {
        let (lookup, result) = completed;
        if !self.intake.is_awaiting_lookup() {
            return Ok(());
        }

        self.user.handle_lookup_result(lookup, result);
        self.intake.end_check();
        if self.is_device_logging_in() {
            self.admit_device(context)?;
        }
        self.resume_input(context)
    }
}
