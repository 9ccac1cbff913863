//! Iterates over the messages ahead of a consumer's cursor, as long as they can be read
//! immediately. *Hot path.*
//!
//! Without the cache of matching subjects, the `stream-filtered` benchmark uses 26 % more CPU time.

use super::{Cursor, LastPerSubjectList};
use trunkline_log::{Log, MatchCache, Sequence, Stored};

/// A consumer with wildcard filters caches which subjects match once it lags by this many
/// sequences.
const FAR_BEHIND: u64 = 1024;

/// Yields the messages that successive calls to [`Cursor::peek`] would return. It stops early where
/// `peek` would need a disk read or a longer search, and at the end of the last-per-subject list.
#[derive(Debug)]
pub(in crate::consumer) struct Ahead<'a> {
    stored: trunkline_log::Cursor<'a>,
    /// The last-per-subject list (the last message of each subject, for that deliver policy), and
    /// the index of its next entry.
    lasts: Option<(&'a LastPerSubjectList, usize)>,
}

impl Cursor {
    #[inline]
    pub(in crate::consumer) fn ahead<'a>(&'a mut self, log: &'a Log) -> Ahead<'a> {
        let stored = if self.lasts.is_some() || self.filter.is_all() {
            log.read_from(self.next)
        } else {
            self.renew_verdicts(log);
            let mut stored = log.read_matching(self.next, &self.filter);
            if let Some(verdicts) = &mut self.verdicts {
                stored.remember_in(verdicts);
            }
            stored
        };
        let lasts = self.lasts.as_deref().map(|lasts| (lasts, lasts.at));
        Ahead { stored, lasts }
    }

    fn renew_verdicts(&mut self, log: &Log) {
        if (self.verdicts.as_ref()).is_some_and(|verdicts| verdicts.hold_for(self.next)) {
            return;
        }
        let end = log.next_sequence();
        let is_far_behind = end.saturating_sub(self.next) >= FAR_BEHIND;
        let are_useful = is_far_behind && self.filter.literal().is_none();
        self.verdicts = are_useful.then(|| MatchCache::before(end));
    }

    /// Advances past the next `count` messages, the last of which is `last`.
    #[inline]
    pub(in crate::consumer) fn pass_batch(&mut self, count: u64, last: Sequence) {
        self.next = last + 1;
        match &mut self.lasts {
            Some(lasts) => {
                let left = lasts.left;
                lasts.remove_up_to(last);
                debug_assert_eq!(left - lasts.left, count, "the run has left none out");
                self.leave_lasts_if_over();
            }
            None => self.left = self.left.saturating_sub(count),
        }
        if self.left == 0 {
            self.verdicts = None;
        }
    }
}

impl Ahead<'_> {
    /// Returns the sequence that the search has reached. Every matching message before it has been
    /// yielded. Returns `None` while iterating over the last-per-subject list.
    pub(in crate::consumer) fn searched_to(&self) -> Option<Sequence> {
        self.lasts.is_none().then(|| self.stored.next_sequence())
    }
}

impl<'a> Iterator for Ahead<'a> {
    type Item = Stored<'a>;

    #[inline]
    fn next(&mut self) -> Option<Stored<'a>> {
        let mut wanted = None;
        if let Some((lasts, at)) = &mut self.lasts {
            while *lasts.are_gone.get(*at)? {
                *at += 1;
            }
            let sequence = lasts.sequences[*at];
            *at += 1;
            if self.stored.next_sequence() != sequence {
                self.stored.seek(sequence);
            }
            wanted = Some(sequence);
        }
        let message = self.stored.next()?;
        (wanted.is_none_or(|wanted| wanted == message.sequence)).then_some(message)
    }
}
