//! Publishes scheduled messages when they are due.

use super::Intake;
use crate::stream::admission::{Declined, Origin};
use crate::stream::scan::Unread;
use crate::stream::{Publication, Quota, Rest};
use trunkline_base::budget::price;
use trunkline_base::subject::Subject;
use trunkline_log::Sequence;

impl Intake<'_> {
    /// Publishes the scheduled messages that are due.
    pub(in crate::stream) fn publish_scheduled(&mut self, quota: &Quota) -> Rest {
        self.core.timers.schedules.is_reading = self.core.timers.doubts_schedules();
        if self.core.timers.schedules.is_reading {
            return Rest::Idle;
        }
        let slice = self.core.log.slice();
        let bytes = self.core.log.bytes();
        let now = self.core.time.wall;
        while let Some(due) = self.core.timers.schedules.due(now) {
            if self.core.log.meter.has_reached(slice) {
                return Rest::More;
            }
            self.core.log.meter.count(price::LOOK_UP);
            let published = if self.core.awaits_removals() {
                Err(Unread)
            } else {
                self.publish_due(due, &quota.after(bytes, self.core.log.bytes()))
            };
            if published.is_err() {
                self.core.timers.schedules.is_reading = true;
                return Rest::Reading;
            }
        }
        Rest::Idle
    }

    /// Fires one schedule. `due` is its due time and the sequence of the message that defines it.
    fn publish_due(&mut self, due: (u64, Sequence), quota: &Quota) -> Result<(), Unread> {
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
                .count(3 * fired.payload.len() / price::COPIED);
            match self.accept(&message, quota, Origin::Schedule) {
                Err(Declined::Unread) => {
                    self.core.timers.schedules.put_back(due);
                    return Err(Unread);
                }
                Err(Declined::Refused(error)) => self.count_refusal(&message, &error),
                Ok(_) => {}
            }
        }
        Ok(())
    }
}
