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
use super::{Interest, Memo, Recipients, Scope};

/// The cache positions of the answers for the next few messages.
#[derive(Debug, Default)]
pub struct Lookahead {
    memos: [Memo; AHEAD],
    next: usize,
    count: usize,
    /// The cache position of the previous message's answer.
    last: Memo,
}

/// The number of messages looked up together. More would not help, because a core can only have
/// about ten cache misses outstanding.
const AHEAD: usize = 16;

/// Minimum number of cached answers at which lookahead pays off. That many take 256 KiB.
const LOOKAHEAD_CACHED_MIN: usize = 4096;

impl Lookahead {
    /// Sets `hint` to the prefetched cache position for the next message, if there is one.
    #[inline]
    pub fn hint(&mut self, memo: &mut Memo) {
        if self.next < self.count {
            *memo = self.memos[self.next];
            self.next += 1;
        }
    }

    /// Looks ahead if that is likely to pay off: the cache is large, and the last two messages had
    /// different answers. `memo` is the last answer's position. `subjects` yields the subjects of
    /// the upcoming messages.
    #[inline]
    pub fn look_ahead<'s, I: Iterator<Item = (Scope, &'s [u8])>>(
        &mut self,
        interest: &Interest,
        memo: Memo,
        subjects: impl FnOnce() -> I,
    ) {
        if memo == self.last {
            return;
        }
        self.last = memo;
        if self.next == self.count && interest.cached_count() >= LOOKAHEAD_CACHED_MIN {
            self.look_up_batch(interest, subjects());
        }
    }

    #[inline(never)]
    fn look_up_batch<'s>(
        &mut self,
        interest: &Interest,
        subjects: impl Iterator<Item = (Scope, &'s [u8])>,
    ) {
        let mut tags = [Tag::default(); AHEAD];
        self.next = 0;
        self.count = 0;
        for (tag, (scope, subject)) in tags.iter_mut().zip(subjects) {
            *tag = interest.cache.tag(scope, subject);
            self.count += 1;
        }
        // One short loop per step, so that the CPU overlaps the memory accesses of several
        // messages.
        for (memo, tag) in self.memos.iter_mut().zip(&tags[..self.count]) {
            *memo = interest.cache.place(*tag).unwrap_or_default();
        }
        for memo in &self.memos[..self.count] {
            if let Recipients::One { subscription, .. } = interest.cache.answer(*memo).recipients()
            {
                // The result is unused. The read only pulls the delivery counter into the CPU
                // cache.
                std::hint::black_box(interest.delivery_counts.is_spent(*subscription));
            }
        }
    }
}
