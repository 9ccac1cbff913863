//! Stores a run of messages. *Hot path.*

use super::Log;
use crate::{NewMessage, Sequence};
use std::ops::Deref;

/// Stores messages one after the other, and keeps what they share. It dereferences to its log,
/// whose counts, subjects and positions are exact after each message.
#[derive(Debug)]
pub struct Appender<'a> {
    log: &'a mut Log,
}

impl Log {
    /// Begins a run. That costs next to nothing, so a single message may be a run.
    #[inline]
    pub fn appender(&mut self) -> Appender<'_> {
        Appender { log: self }
    }
}

impl Appender<'_> {
    /// Stores a message.
    #[inline]
    pub fn append(&mut self, message: &NewMessage<'_>) -> Sequence {
        self.log.append(message)
    }

    /// The log, for another change in the middle of the run, such as a removal.
    #[inline]
    pub fn log_mut(&mut self) -> &mut Log {
        self.log
    }
}

impl Deref for Appender<'_> {
    type Target = Log;

    #[inline]
    fn deref(&self) -> &Log {
        self.log
    }
}
