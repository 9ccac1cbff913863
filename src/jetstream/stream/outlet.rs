//! The interface through which streams send their messages. *Hot path.*

use super::messages::Outgoing;
use crate::history::Event;
use trunkline_base::failures::Failure;

/// Receives an account's outgoing messages, in order.
///
/// Consecutive messages are cheapest if they go to the same subject, or to subjects that differ
/// only in their last token.
pub trait Outlet {
    /// Sends a message. Returns whether any subscription received it.
    fn send(&mut self, message: &Outgoing<'_>) -> bool;

    /// Counts work that was rejected, dropped or abandoned.
    fn count_failure(&mut self, failure: Failure);

    /// Adds an event to the stream's history of changes and removals.
    fn record_event(&mut self, event: Event);
}

impl<F: FnMut(&Outgoing<'_>) -> bool> Outlet for F {
    #[inline]
    fn send(&mut self, message: &Outgoing<'_>) -> bool {
        self(message)
    }

    /// A closure only receives messages, so failures and events are dropped.
    fn count_failure(&mut self, _failure: Failure) {}

    fn record_event(&mut self, _event: Event) {}
}
