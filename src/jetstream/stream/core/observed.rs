//! Appends or removes one message, and notifies consumers and timers. *Hot path.*

use super::Ledger;
use crate::consumer::{Moment, Removal};
use crate::stream::consumers::Consumers;
use crate::stream::timers::Timers;
use trunkline_log::{Log, NewMessage, RemovalMode, Sequence};

/// A stream's log, together with the components that must be notified of its changes.
#[derive(Debug)]
pub(in crate::stream) struct ObservedLog<'a> {
    pub(in crate::stream) log: &'a mut Log,
    pub(in crate::stream) consumers: &'a mut Consumers,
    pub(in crate::stream) timers: &'a mut Timers,
    pub(in crate::stream) ledger: &'a mut Ledger,
}

impl ObservedLog<'_> {
    /// Stores a message, and wakes the consumers that want it.
    #[inline(always)]
    pub(in crate::stream) fn append(self, message: &NewMessage<'_>) -> Sequence {
        let sequence = self.log.append(message);
        self.consumers
            .handle_append(message.subject.as_bytes(), sequence, &self.log.meter);
        sequence
    }

    /// Removes a message, which must be indexed. Returns whether it existed. `arrival_time` is the
    /// time of the message that displaces it, if any.
    #[inline(always)]
    pub(in crate::stream) fn remove(
        self,
        sequence: Sequence,
        mode: RemovalMode,
        reason: Removal,
        time: Moment,
        arrival_time: u64,
    ) -> bool {
        if !self.consumers.is_empty() {
            self.consumers
                .before_removal(self.log, sequence, reason, time, arrival_time);
        }
        let is_removed = self.log.remove(sequence, mode).is_some();
        if is_removed {
            self.timers.remove(sequence);
            self.ledger.count_removed(reason.cause(), 1, time.wall);
        }
        is_removed
    }
}
