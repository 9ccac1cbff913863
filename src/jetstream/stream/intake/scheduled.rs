//! Publishes scheduled messages when they are due.

use super::Intake;
use crate::stream::admission::{MessageOrigin, NotAccepted};
use crate::stream::scan::NeedsRead;
use crate::stream::timers::Occurrence;
use crate::stream::{Publication, Quota, SliceStatus};
use trunkline_base::budget::cost;
use trunkline_base::subject::Subject;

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

            let quota = quota.after_growth(bytes_before, self.core.log.bytes());
            if self.core.awaits_removals() || self.publish_due(due, &quota).is_err() {
                self.core.timers.schedules.is_reading = true;
                return SliceStatus::Reading;
            }
        }
        SliceStatus::Idle
    }

    /// Fires one schedule.
    fn publish_due(&mut self, due: Occurrence, quota: &Quota) -> Result<(), NeedsRead> {
        let schedules = &mut self.core.timers.schedules;
        let Some(fired) = schedules.fire(&mut self.core.log, due, self.core.time.wall)? else {
            return Ok(());
        };

        // If the stream is overloaded, this occurrence is skipped, as it is when `fire` returns
        // `None`.
        if !self.is_overloaded(quota)
            && let Some(subject) = Subject::new(&fired.target)
        {
            let message = Publication {
                subject,
                reply: b"",
                headers: &fired.headers,
                payload: &fired.payload,
            };
            let steps = 3 * fired.payload.len() / cost::COPIED_BYTES_PER_STEP;
            self.core.log.meter.count(steps);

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
