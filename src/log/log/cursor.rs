//! Reads a range of messages, as far as they are in memory. *Hot path.*

use super::Log;
use crate::{Filter, Found, Sequence, Stored};

/// Gives messages in the order of their sequences, and passes over those that are gone.
///
/// It ends at the end of the log, at a message that is damaged or not in memory, or where a search
/// has used up its slice. Then `Messages::next` from [`Cursor::next_sequence`] and [`Log::get`]
/// tell which it was, and order the read. It also gives messages that are not durable.
#[derive(Debug)]
pub struct Cursor<'a> {
    log: &'a Log,
    filter: Option<&'a Filter>,
    next: Sequence,
}

impl Log {
    /// The messages at or after `sequence`.
    #[inline]
    pub fn read_from(&self, sequence: Sequence) -> Cursor<'_> {
        Cursor {
            log: self,
            filter: None,
            next: sequence,
        }
    }

    /// The messages at or after `sequence` whose subjects match.
    #[inline]
    pub fn read_matching<'a>(&'a self, sequence: Sequence, filter: &'a Filter) -> Cursor<'a> {
        Cursor {
            log: self,
            filter: Some(filter),
            next: sequence,
        }
    }
}

impl Cursor<'_> {
    /// Where to go on. Each matching message between the start and this sequence has been given.
    #[inline]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }
}

impl<'a> Iterator for Cursor<'a> {
    type Item = Stored<'a>;

    #[inline]
    fn next(&mut self) -> Option<Stored<'a>> {
        let messages = &self.log.messages;
        self.next = match self.filter.map(|filter| messages.next(self.next, filter)) {
            None => messages.segments.first_from(self.next)?,
            Some(Found::Message(sequence)) => sequence,
            Some(Found::More(_) | Found::End) => return None,
        };
        let segment = &messages.segments[messages.segments.index_of(self.next)?];
        let entry = segment.entry(self.next).filter(|entry| !entry.is_lost())?;
        let message = segment.read(entry)?;
        self.next += 1;
        Some(message)
    }
}
