//! Responds to a publish that was in flight to a former leader, by looking up its message ID.
//! *Control path.*
//!
//! A leader serves only after it has committed an entry of its own term. An entry of an earlier
//! leader that it lacks can then never be committed. So a message whose ID is missing is not
//! stored, provided that the duplicate window reaches back to the publish.

use super::Stream;
use super::admission::PublishOutcome;
use super::replies::outcome_unknown;
use std::time::Duration;

/// The part of the duplicate window that is not relied on. It covers the inquiry's transit, and the
/// difference between the leaders' clocks.
const WINDOW_MARGIN: Duration = Duration::from_secs(5);

impl Stream {
    /// Queues the response to a publish that was sent at most `age` before the time `wall`.
    pub(crate) fn handle_inquiry(&mut self, reply: &[u8], id: &[u8], age: Duration, wall: u64) {
        if reply.is_empty() {
            return;
        }

        let core = &mut self.core;
        let acks = &self.admission.acks;
        let window = core.config.duplicate_window;
        if let Some(sequence) = self.admission.ids.find(id, window, wall) {
            // An earlier publish may have stored the message, so the ack does not call it new.
            let outcome = PublishOutcome::Duplicate(sequence);
            let write = |bytes: &mut Vec<u8>| acks.write(&outcome, bytes);
            return core.replies.write(core.log.end(), reply, b"", write);
        }

        let window = Duration::from_nanos(u64::try_from(window.0).unwrap_or(0));
        if window < age.saturating_add(WINDOW_MARGIN) {
            return core.respond_informational(reply, b"", &acks.error_ack(&outcome_unknown()));
        }

        // A deposed leader would lack the IDs of its successors.
        core.log.confirm_leadership();
        core.replies.push_not_stored(&core.log, reply);
    }
}
