//! What a consumer takes over from before a restart: what the log has noted, and the deliveries
//! that a crash has kept from being noted. *Control path.*

use super::cursor::Next;
use super::pending::{Wait, nanos};
use super::state::{ConsumerState, NotedWait};
use super::{Consumer, DeliveryNumbers, Moment};
use crate::store::{Log, Sequence};
use trunkline_configuration::base::clock::Now;

/// Deliveries that one ack can bring back. A client that gets no answer repeats its ack.
const RECALLED_AT_ONCE: usize = 8192;

impl Consumer {
    /// Takes over the pending messages of a state, as far as they still exist.
    pub(super) fn restore_pending(&mut self, state: &ConsumerState, log: &Log, now: Now) {
        let origin = self.notes.origin;
        let mut name = Vec::new();
        let mut are_gone = false;
        for (sequence, delivered) in &state.pending {
            if !self.check_stored(*sequence, log, now, &mut name) {
                are_gone = true;
                continue;
            }
            let wait = match delivered.wait {
                NotedWait::Unknown => Wait::Since(nanos(now)),
                // The wall clock may have been set back.
                NotedWait::Since(date) => Wait::Since(origin.nanos(date).min(nanos(now))),
                NotedWait::Until(date) => Wait::Until(origin.nanos(date)),
            };
            let (first, deliveries) = (delivered.consumer_sequence, delivered.deliveries);
            self.pending.restore(*sequence, first, deliveries, wait);
        }
        self.pending.sort(&self.waits);
        let given_up = state.given_up.ranges();
        for sequence in given_up.flat_map(|(first, last)| first..=last) {
            if self.check_stored(sequence, log, now, &mut name) {
                self.given_up.insert(sequence);
            }
        }
        if are_gone {
            self.move_floor();
        }
        self.unnoted_before = log.state().last + 1;
    }

    /// Whether a message that was delivered is in the log. Notes that it is gone, or that it is one
    /// of an earlier filter.
    fn check_stored(
        &mut self,
        sequence: Sequence,
        log: &Log,
        now: Now,
        name: &mut Vec<u8>,
    ) -> bool {
        let Some(subject) = log.subject_of(sequence) else {
            self.notes.changes.settled.insert(sequence);
            self.notes.changed(now);
            return false;
        };
        if !self.filter().is_all() {
            log.subject_name(subject, name);
            if !self.filter().matches(name) {
                self.filtered_since = self.filtered_since.max(sequence + 1);
            }
        }
        true
    }

    /// To be called before [`Consumer::ack`]. An ack for a message that the consumer has yet to
    /// deliver shows that the message was delivered just before a crash, and so were those before
    /// it. They are pending again, so that their acks count. An ack from before a reset shows
    /// nothing.
    pub fn recall_delivery(&mut self, numbers: &DeliveryNumbers, log: &Log, time: Moment) {
        let acked = numbers.stream_sequence;
        if acked < self.cursor.next().max(self.reset_from) || acked >= self.unnoted_before {
            return;
        }
        let is_other = log.time_of(acked).is_some_and(|at| at != numbers.time);
        if is_other || !self.prepare(log) {
            return;
        }
        let slice = log.slice();
        for _ in 0..RECALLED_AT_ONCE {
            match self.cursor.peek(log) {
                Next::Message(sequence) if sequence <= acked => {
                    self.cursor.pass(sequence);
                    self.delivered.consumer_sequence += 1;
                    self.delivered.stream_sequence = sequence;
                    let first = self.delivered.consumer_sequence;
                    self.pending
                        .delivered(sequence, first, 1, time.now, &self.waits);
                    self.notes.changed(time.now);
                }
                Next::Searching if !log.meter.has_reached(slice) => {}
                _ => return,
            }
        }
    }
}
