//! Delete markers. *Hot path* of streams that use them.
//!
//! With delete markers, the last message of a subject does not disappear silently. It is replaced
//! by a marker, which consumers receive like any other message.

use super::Intake;
use crate::consumer::Removal;
use crate::stream::admission::MessageOrigin;
use crate::stream::scan::{NeedsRead, require_index_entry};
use crate::stream::{Publication, Quota};
use std::time::Duration;
use trunkline_api::ledger::Cause;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_log::{Lookup, RemovalMode, Sequence};
use trunkline_protocols::protocol::headers;

impl Intake<'_> {
    /// Removes an expired message, or replaces it with a marker.
    pub(in crate::stream) fn expire_message(
        &mut self,
        sequence: Sequence,
        mut cause: Cause,
    ) -> Result<(), NeedsRead> {
        require_index_entry(&self.core.log, sequence)?;

        // A TTL is the intended way to end a repeating schedule.
        let is_schedule = self.core.timers.schedules.contains(sequence);
        if is_schedule && cause == Cause::Ttl {
            cause = Cause::Released;
        }

        if let Some(seconds) = self.core.config.marker_ttl_seconds()
            && self.is_last_of_subject(sequence)
        {
            let subject = match self.core.log.get(sequence) {
                Lookup::Reading => return Err(NeedsRead),
                Lookup::Ready(stored) if !is_marker(stored.headers()) => stored.subject.to_vec(),
                _ => Vec::new(),
            };
            if let Some(subject) = Subject::new(&subject) {
                self.publish_marker(subject, seconds, cause);
            }
        }

        // If the stream accepted a marker, the marker's rollup has already removed the message, and
        // this does nothing.
        self.core
            .remove(sequence, RemovalMode::Plain, Removal::Single(cause))?;
        if is_schedule && cause == Cause::MaxAge {
            self.core.ledger.record_lost_schedule(self.core.time.wall);
        }
        Ok(())
    }

    fn is_last_of_subject(&self, sequence: Sequence) -> bool {
        let subject = self.core.log.subject_of(sequence);
        let state = subject.and_then(|subject| self.core.log.subject_state(subject));
        state.is_some_and(|state| state.count == 1)
    }

    fn publish_marker(&mut self, subject: Subject<'_>, ttl_seconds: u64, cause: Cause) {
        let lifetime = GoDuration(Duration::from_secs(ttl_seconds));
        let headers = format!(
            "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: {lifetime}\r\n\
             Nats-Rollup: sub\r\n\r\n"
        );
        let marker = Publication {
            subject,
            reply: b"",
            headers: headers.as_bytes(),
            payload: b"",
        };

        // The marker replaces a message, so it needs no quota. If it is rejected, the message is
        // simply removed.
        let _ = self.accept(&marker, &Quota::UNLIMITED, MessageOrigin::Marker(cause));
    }
}

/// Whether a message marks its subject as deleted. Such a message needs no marker when it expires.
pub(super) fn is_marker(header_block: &[u8]) -> bool {
    headers::iter(header_block).any(|(name, value)| match name {
        b"Nats-Marker-Reason" => !value.is_empty(),
        b"KV-Operation" => value == b"PURGE",
        _ => false,
    })
}
