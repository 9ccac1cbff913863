//! Publishes scheduled messages when they are due.

use super::Intake;
use crate::stream::admission::{MessageOrigin, NotAccepted};
use crate::stream::scan::NeedsRead;
use crate::stream::{Publication, Quota, SliceStatus};
use trunkline_base::budget::cost;
use trunkline_base::subject::Subject;
use trunkline_log::Sequence;

impl Intake<'_> {
    /// Publishes the scheduled messages that are due.
    pub(in crate::stream) fn publish_scheduled(&mut self, quota: &Quota) -> SliceStatus {
        self.core.timers.schedules.is_reading = self.core.timers.has_unscanned_schedules();
        if self.core.timers.schedules.is_reading {
            return SliceStatus::Idle;
        }
        let slice = self.core.log.slice_end();
        let bytes_before = self.core.log.bytes();
        let now = self.core.time.wall;
        while let Some(due) = self.core.timers.schedules.due(now) {
            if self.core.log.meter.has_reached(slice) {
                return SliceStatus::More;
            }
            self.core.log.meter.count(cost::LOOKUP);
            let result = if self.core.awaits_removals() {
                Err(NeedsRead)
            } else {
                self.publish_due(
                    due,
                    &quota.after_growth(bytes_before, self.core.log.bytes()),
                )
            };
            if result.is_err() {
                self.core.timers.schedules.is_reading = true;
                return SliceStatus::Reading;
            }
        }
        SliceStatus::Idle
    }

    /// Fires one schedule. `due` is its due time and the sequence of the message that defines it.
    fn publish_due(&mut self, due: (u64, Sequence), quota: &Quota) -> Result<(), NeedsRead> {
        let fired =
            self.core
                .timers
                .schedules
                .fire(&mut self.core.log, due, self.core.time.wall)?;
        // If the stream is overloaded, this occurrence is skipped, as it is when `fire` returns
        // `None`.
        if let Some(fired) = fired.filter(|_| !self.is_overloaded(quota))
            && let Some(subject) = Subject::new(&fired.target)
        {
            let message = Publication {
                subject,
                reply: b"",
                headers: &fired.headers,
                payload: &fired.payload,
            };
            self.core
                .log
                .meter
                .count(3 * fired.payload.len() / cost::COPIED_BYTES_PER_STEP);
            match self.accept(&message, quota, MessageOrigin::Schedule) {
                Err(NotAccepted::NeedsRead) => {
                    self.core.timers.schedules.requeue(due);
                    return Err(NeedsRead);
                }
                Err(NotAccepted::Rejected(error)) => self.count_rejection(&message, &error),
                Ok(_) => {}
            }
        }
        Ok(())
    }
}
