//! Where the messages of streams leave. *Hot path.*

use super::messages::Outgoing;

/// Takes the messages of an account for its clients, in order.
///
/// Consecutive messages are cheapest if they go to one subject, or to subjects that differ only in
/// their last token.
pub trait Outlet {
    /// Sends a message. Returns whether a subscription has got it.
    fn send(&mut self, message: &Outgoing<'_>) -> bool;
}

impl<F: FnMut(&Outgoing<'_>) -> bool> Outlet for F {
    #[inline]
    fn send(&mut self, message: &Outgoing<'_>) -> bool {
        self(message)
    }
}
