//! Prefetches the cached answers (subject lookup results) for upcoming messages. *Hot path.*
//!
//! With a hundred thousand subjects, a lookup incurs several dependent cache misses, and the next
//! lookup starts only after the delivery. Looking up several messages together, one step at a time,
//! lets their misses overlap.
//!
//! The results are only hints. A wrong hint costs a comparison.
//!
//! Gain: without prefetching, the benchmark `subjects-100k-each` takes 85 % more CPU time.

use super::cache::Tag;
use super::{CacheHint, Interest, Recipients, Scope};

/// The cache positions of the answers for the next few messages.
#[derive(Debug, Default)]
pub struct Lookahead {
    hints: [CacheHint; BATCH_LEN],
    next: usize,
    count: usize,
    /// The cache position of the previous message's answer.
    last_hint: CacheHint,
}

/// The number of messages looked up together. More would not help, because a core can only have
/// about ten cache misses outstanding.
const BATCH_LEN: usize = 16;

/// Minimum number of cached answers at which lookahead pays off. That many take 256 KiB.
const LOOKAHEAD_CACHED_MIN: usize = 4096;

impl Lookahead {
    /// Sets `hint` to the prefetched cache position for the next message, if there is one.
    #[inline]
    pub fn next_hint(&mut self, hint: &mut CacheHint) {
        if self.next < self.count {
            *hint = self.hints[self.next];
            self.next += 1;
        }
    }

    /// Looks ahead if that is likely to pay off: the cache is large, and the last two messages had
    /// different answers. `hint` is the last answer's position. `subjects` yields the subjects of
    /// the upcoming messages.
    #[inline]
    pub fn prefetch<'s, I: Iterator<Item = (Scope, &'s [u8])>>(
        &mut self,
        interest: &Interest,
        hint: CacheHint,
        subjects: impl FnOnce() -> I,
    ) {
        if hint == self.last_hint {
            return;
        }
        self.last_hint = hint;
        if self.next == self.count && interest.cached_count() >= LOOKAHEAD_CACHED_MIN {
            self.lookup_batch(interest, subjects());
        }
    }

    #[inline(never)]
    fn lookup_batch<'s>(
        &mut self,
        interest: &Interest,
        subjects: impl Iterator<Item = (Scope, &'s [u8])>,
    ) {
        let mut tags = [Tag::default(); BATCH_LEN];
        self.next = 0;
        self.count = 0;
        for (tag, (scope, subject)) in tags.iter_mut().zip(subjects) {
            *tag = interest.cache.tag(scope, subject);
            self.count += 1;
        }

        // One short loop per step, so that the CPU overlaps the memory accesses of several
        // messages.
        for (hint, tag) in self.hints.iter_mut().zip(&tags[..self.count]) {
            *hint = interest.cache.hint_for(*tag).unwrap_or_default();
        }
        for hint in &self.hints[..self.count] {
            if let Recipients::One { subscription, .. } = interest.cache.answer(*hint).recipients()
            {
                // The result is unused. The read only pulls the delivery counter into the CPU
                // cache.
                std::hint::black_box(interest.delivery_counts.is_exhausted(*subscription));
            }
        }
    }
}
