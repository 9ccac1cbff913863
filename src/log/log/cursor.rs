//! Iterates over a range of messages, for as long as they are in memory. *Hot path.*
//!
//! A cursor looks up each segment and each chunk once, and then steps from one index entry to the
//! next.

use super::Log;
use crate::files::Files;
use crate::format::record;
use crate::messages::Messages;
use crate::messages::content::{Usage, Window};
use crate::messages::matcher::RangeMatcher;
use crate::messages::segment::{Entry, Segment};
use crate::{Filter, MatchCache, SearchResult, Sequence, Stored};

/// Yields messages in sequence order, skipping removed ones.
///
/// Iteration stops at the end of the log, at a message that is damaged or not in memory, when a
/// search has used up its work budget, or when matches are rare among many subjects. Calling
/// `Messages::next` from [`Cursor::next_sequence`], and then [`Log::get`], reveals the cause and
/// submits the read. A cursor also yields messages that are not yet durable.
///
/// Each message counts as a cache hit. If the cursor moves sequentially through a file, the log's
/// next file operations include a read-ahead.
#[derive(Debug)]
pub struct Cursor<'a> {
    messages: &'a Messages,
    files: Option<&'a Files>,
    matcher: Option<RangeMatcher<'a>>,
    next: Sequence,
    /// The last sequence that may match.
    last: Sequence,
    /// The current segment, and its entries that have not been visited yet.
    segment: Option<&'a Segment>,
    entries: &'a [Entry],
    /// The cached chunk of the segment's bytes that is currently being read.
    window: Window<'a>,
    /// Whether the caller has just looked up these messages, so that they must not count as cache
    /// hits again.
    is_reread: bool,
}

impl Log {
    /// Returns a cursor over the messages at or after `sequence`.
    #[inline]
    pub fn read_from(&self, sequence: Sequence) -> Cursor<'_> {
        Cursor {
            messages: &self.messages,
            files: self.files.as_deref(),
            matcher: None,
            next: sequence,
            last: self.messages.next - 1,
            segment: None,
            entries: &[],
            window: Window::default(),
            is_reread: false,
        }
    }

    /// Like [`Log::read_from`], for messages that were just looked up. They count neither as cache
    /// hits nor as another use of their chunks.
    #[inline]
    pub fn reread_from(&self, sequence: Sequence) -> Cursor<'_> {
        Cursor {
            is_reread: true,
            ..self.read_from(sequence)
        }
    }

    /// Returns a cursor over the messages at or after `sequence` whose subjects match `filter`.
    #[inline]
    pub fn read_matching<'a>(&'a self, sequence: Sequence, filter: &'a Filter) -> Cursor<'a> {
        let mut cursor = self.read_from(sequence);
        if !filter.is_all() {
            let (matcher, span) = RangeMatcher::new(&self.messages, filter);
            cursor.matcher = Some(matcher);
            cursor.next = sequence.max(*span.start());
            cursor.last = cursor.last.min(*span.end());
        }
        cursor
    }
}

impl<'a> Cursor<'a> {
    /// The sequence at which to resume. Every matching message before it has been yielded.
    #[inline]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// Moves the cursor to `sequence`. A short step forward needs no lookup.
    #[inline]
    pub fn seek(&mut self, sequence: Sequence) {
        let step = usize::try_from(sequence.wrapping_sub(self.next)).unwrap_or(usize::MAX);
        self.next = sequence;

        if let Some(segment) = self.segment
            && let Some(remaining @ [entry, ..]) = self.entries.get(step..)
            && segment.sequence_of(entry) == sequence
        {
            self.entries = remaining;
        } else {
            self.entries = &[];
        }
    }

    /// Caches match results in `match_cache`, so that each subject is compared only once, even
    /// across cursors. `match_cache` must belong to the same filter.
    #[inline]
    pub fn set_match_cache(&mut self, match_cache: &'a mut MatchCache) {
        if let Some(matcher) = &mut self.matcher {
            matcher.match_cache = Some(match_cache);
        }
    }

    /// Sets `entries` to the next entries to visit. Returns `None` if iteration must stop. From a
    /// segment whose index is evicted, it takes one entry at a time: the next index block may not
    /// be loaded, and such entries have no subjects.
    fn load_next_entries(&mut self) -> Option<()> {
        let messages = self.messages;
        let from = self.next;
        let mut segments = messages.segments.iter_from(from);
        let mut segment = segments.find(|segment| segment.may_have_from(from))?;

        self.entries = if segment.is_evicted() {
            self.next = match &self.matcher {
                None => segment.first_from(from)?,
                Some(matcher) => match messages.next(from, matcher.filter) {
                    SearchResult::Message(sequence) => sequence,
                    SearchResult::More(next) => {
                        self.next = next;
                        return None;
                    }
                    SearchResult::End => return None,
                },
            };
            segment = messages.segments.by_sequence(self.next)?;
            std::slice::from_ref(segment.entry(self.next)?)
        } else {
            segment.entries_from(from)
        };

        segment.usage.set(Usage::Used);
        let is_current = self
            .segment
            .is_some_and(|current| std::ptr::eq(current, segment));
        if !is_current {
            self.segment = Some(segment);
            self.window = Window::default();
        }
        Some(())
    }

    /// Moves the window to the chunk with `entry`'s record, if it is in memory.
    fn enter_chunk(&mut self, segment: &'a Segment, entry: &Entry) -> Option<&'a [u8]> {
        let (window, is_first) = segment.content.enter(entry.offset, self.is_reread)?;
        if is_first && let Some(files) = self.files {
            files.record_entered(segment.number(), window.start);
        }
        self.window = window;
        window.get(entry.offset, entry.record_bytes())
    }

    /// Whether the cursor should yield `entry`'s message.
    #[inline]
    fn should_yield(&mut self, segment: &'a Segment, entry: &Entry) -> bool {
        if !entry.is_alive() {
            return false;
        }

        // In an evicted segment, `load_next_entries` has already applied the filter.
        match &mut self.matcher {
            Some(matcher) if !segment.is_evicted() => {
                matcher.is_match(segment.sequence_of(entry), entry.subject(), || {
                    if entry.is_lost() {
                        return None;
                    }
                    segment.read(entry).map(|message| message.subject)
                })
            }
            _ => true,
        }
    }
}

impl<'a> Iterator for Cursor<'a> {
    type Item = Stored<'a>;

    #[inline]
    fn next(&mut self) -> Option<Stored<'a>> {
        while self.next <= self.last {
            let (Some(segment), [entry, remaining @ ..]) = (self.segment, self.entries) else {
                self.load_next_entries()?;
                continue;
            };

            if !self.should_yield(segment, entry) {
                self.next = segment.sequence_of(entry) + 1;
                self.entries = remaining;
                if let Some(matcher) = &self.matcher
                    && matcher.is_exhausted()
                {
                    break;
                }
                continue;
            }

            let record = if entry.is_lost() {
                None
            } else {
                self.window
                    .get(entry.offset, entry.record_bytes())
                    .or_else(|| self.enter_chunk(segment, entry))
            };
            let Some(message) = record.and_then(record::parse_message) else {
                self.next = segment.sequence_of(entry);
                break;
            };

            self.next = segment.sequence_of(entry) + 1;
            self.entries = remaining;
            if !self.is_reread
                && let Some(files) = self.files
            {
                files.cache.record_hit();
            }
            return Some(message);
        }
        None
    }
}
