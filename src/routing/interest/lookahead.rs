//! Looks up the answers for the next messages while a message is being delivered. *Hot path.*
//!
//! With a hundred thousand subjects, a look-up has several cache misses, one after the other, and
//! the next look-up begins only after a delivery. When some messages are looked up together, step
//! by step, their misses overlap.
//!
//! The results are hints. A wrong one costs a comparison.
//!
//! Gain: `subjects-100k-each` takes 85 % more processor time without it.

use super::cache::Tag;
use super::{Interest, Memo, Recipients, Scope};

/// Where the answers for the next few messages are.
#[derive(Debug, Default)]
pub struct Lookahead {
    memos: [Memo; AHEAD],
    next: usize,
    count: usize,
    /// Where the answer for the last message was.
    last: Memo,
}

/// So many messages are looked up together. More would not help, because a core waits for some ten
/// cache lines at a time.
const AHEAD: usize = 16;

/// With so many remembered answers it pays off. They take 256 KiB.
const WORTH_IT_FROM: usize = 4096;

impl Lookahead {
    /// Sets the memo of the next message.
    #[inline]
    pub fn hint(&mut self, memo: &mut Memo) {
        if self.next < self.count {
            *memo = self.memos[self.next];
            self.next += 1;
        }
    }

    /// Looks ahead if that is likely to pay off: there are many answers, and the last two messages
    /// had different ones. `memo` is where the last one was found. `subjects` are those of the next
    /// messages.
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
        if self.next == self.count && interest.cached_count() >= WORTH_IT_FROM {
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
        // One short loop for each step, so that a core works on several messages at the same time.
        for (memo, tag) in self.memos.iter_mut().zip(&tags[..self.count]) {
            *memo = interest.cache.place(*tag).unwrap_or_default();
        }
        for memo in &self.memos[..self.count] {
            if let Recipients::One { subscription, .. } = interest.cache.answer(*memo).recipients()
            {
                std::hint::black_box(interest.delivery_counts.is_spent(*subscription));
            }
        }
    }
}
