//! Iterates over the messages ahead of a consumer's cursor, as long as they can be read
//! immediately. *Hot path.*
//!
//! Gain: without the cache of matching subjects, the `stream-filtered` benchmark uses 26 % more CPU
//! time.

use super::{Cursor, LastPerSubjectList};
use trunkline_log::{Log, MatchCache, Sequence, Stored};

/// A consumer with wildcard filters caches which subjects match once it lags by this many
/// sequences.
const MATCH_CACHE_MIN_LAG: u64 = 1024;

/// Yields the messages that successive calls to [`Cursor::peek`] would return. It stops early where
/// `peek` would need a disk read or a longer search, and at the end of the last-per-subject list.
#[derive(Debug)]
pub(in crate::consumer) struct Lookahead<'a> {
    log_cursor: trunkline_log::Cursor<'a>,
    /// The last-per-subject list (the last message of each subject, for that deliver policy), and
    /// the index of its next entry.
    last_per_subject: Option<(&'a LastPerSubjectList, usize)>,
}

impl Cursor {
    #[inline]
    pub(in crate::consumer) fn lookahead<'a>(&'a mut self, log: &'a Log) -> Lookahead<'a> {
        let log_cursor = if self.last_per_subject.is_some() || self.filter.is_all() {
            log.read_from(self.next)
        } else {
            self.refresh_match_cache(log);
            let mut log_cursor = log.read_matching(self.next, &self.filter);
            if let Some(cache) = &mut self.match_cache {
                log_cursor.set_match_cache(cache);
            }
            log_cursor
        };

        let list = self.last_per_subject.as_deref();
        Lookahead {
            log_cursor,
            last_per_subject: list.map(|list| (list, list.next_index)),
        }
    }

    fn refresh_match_cache(&mut self, log: &Log) {
        if (self.match_cache.as_ref()).is_some_and(|cache| cache.is_valid_for(self.next)) {
            return;
        }

        let end = log.next_sequence();
        let is_far_behind = end.saturating_sub(self.next) >= MATCH_CACHE_MIN_LAG;
        let use_cache = is_far_behind && self.filter.literal().is_none();
        self.match_cache = use_cache.then(|| MatchCache::new(end));
    }

    /// Advances past the next `count` messages, the last of which is `last`.
    #[inline]
    pub(in crate::consumer) fn advance_batch(&mut self, count: u64, last: Sequence) {
        self.next = last + 1;
        match &mut self.last_per_subject {
            Some(list) => {
                let remaining_before = list.remaining;
                list.remove_up_to(last);
                debug_assert_eq!(
                    remaining_before - list.remaining,
                    count,
                    "the run has left none out"
                );
                self.drop_list_if_done();
            }
            None => self.remaining = self.remaining.saturating_sub(count),
        }

        if self.remaining == 0 {
            self.match_cache = None;
        }
    }
}

impl Lookahead<'_> {
    /// Returns the sequence that the search has reached. Every matching message before it has been
    /// yielded. Returns `None` while iterating over the last-per-subject list.
    pub(in crate::consumer) fn searched_to(&self) -> Option<Sequence> {
        self.last_per_subject
            .is_none()
            .then(|| self.log_cursor.next_sequence())
    }
}

impl<'a> Iterator for Lookahead<'a> {
    type Item = Stored<'a>;

    #[inline]
    fn next(&mut self) -> Option<Stored<'a>> {
        let mut expected_seq = None;
        if let Some((list, index)) = &mut self.last_per_subject {
            while *list.is_removed.get(*index)? {
                *index += 1;
            }
            let sequence = list.sequences[*index];
            *index += 1;
            if self.log_cursor.next_sequence() != sequence {
                self.log_cursor.seek(sequence);
            }
            expected_seq = Some(sequence);
        }

        let message = self.log_cursor.next()?;
        let is_expected = expected_seq.is_none_or(|expected| expected == message.sequence);
        is_expected.then_some(message)
    }
}
