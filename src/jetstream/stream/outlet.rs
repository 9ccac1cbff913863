//! Where the messages of streams leave. *Hot path.*

use super::messages::Outgoing;
use crate::history::Event;
use trunkline_base::failures::Failure;

/// Takes the messages of an account for its clients, in order.
///
/// Consecutive messages are cheapest if they go to one subject, or to subjects that differ only in
/// their last token.
pub trait Outlet {
    /// Sends a message. Returns whether a subscription has got it.
    fn send(&mut self, message: &Outgoing<'_>) -> bool;

    /// Counts work that was refused, dropped or given up.
    fn count(&mut self, failure: Failure);

    /// Adds an event to the history.
    fn record(&mut self, event: Event);
}

impl<F: FnMut(&Outgoing<'_>) -> bool> Outlet for F {
    #[inline]
    fn send(&mut self, message: &Outgoing<'_>) -> bool {
        self(message)
    }

    /// A closure takes messages only.
    fn count(&mut self, _failure: Failure) {}

    fn record(&mut self, _event: Event) {}
}
