//! Whether a message *may* be gone, and whether it *must* be. Between the two lies what clients
//! cannot know: the order in which a stream has taken in requests, and what it has done without
//! telling.

use super::consumer::Policy;
use super::stream::{Message, Record, Retention, Seen};
use std::time::Duration;

/// A request that removes messages.
#[derive(Clone, Debug)]
pub(in crate::storage) struct Removal {
    /// A subject, or one that ends with `>`.
    pub(in crate::storage) filter: String,
    pub(in crate::storage) what: Removed,
    pub(in crate::storage) asked: u64,
    /// The tick after which it cannot take effect any more.
    pub(in crate::storage) over: Option<u64>,
    pub(in crate::storage) has_succeeded: bool,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::storage) enum Removed {
    One(u64),
    /// All before this sequence. 0: all.
    Before(u64),
    /// All but so many of the newest.
    AllBut(u64),
}

/// A stream may take so long to remove an expired message.
const EXPIRY_TAKES: Duration = Duration::from_millis(1_500);

pub(super) fn matches(filter: &str, subject: &str) -> bool {
    let start = filter.strip_suffix('>');
    start.map_or(filter == subject, |start| subject.starts_with(start))
}

impl Record {
    /// Whether a message that a client has seen may be missing, if `last` is the last sequence.
    pub(in crate::storage) fn may_be_gone(&self, sequence: u64, last: u64) -> bool {
        self.may_be_ordered_away(sequence)
            || self.may_be_beyond_limits(sequence, last)
            || self.may_be_released(sequence)
    }

    /// By a purge, a deletion or a rollup.
    pub(in crate::storage) fn may_be_ordered_away(&self, sequence: u64) -> bool {
        let message = self.message_at(sequence);
        let is_rollup = |later: &Message| {
            let stored = later.stored.map_or(u64::MAX, |(_, stored)| stored);
            later.is_rollup
                && later.subject == message.subject
                && (stored > sequence || later.attempts > 1)
        };
        let may_hit = |it: &Removal| it.may_hit(sequence, message) && !self.is_kept(sequence, it);
        self.removals.iter().any(may_hit) || self.messages.iter().any(is_rollup)
    }

    /// Whether a message was surely among the newest ones, which a purge keeps.
    fn is_kept(&self, sequence: u64, removal: &Removal) -> bool {
        let Removed::AllBut(keep) = removal.what else {
            return false;
        };
        let counts = |it: &&Message| {
            matches(&removal.filter, &it.subject) && removal.over.is_none_or(|at| it.tick <= at)
        };
        let sent = self.messages.iter().filter(counts);
        let most: u64 = sent.map(|it| u64::from(it.attempts - it.rejections)).sum();
        let earlier = self.seen.range(..=sequence);
        let earlier = earlier.map(|(_, it)| &self.messages[it.message]);
        most < keep + earlier.filter(counts).count() as u64
    }

    pub(super) fn may_be_beyond_limits(&self, sequence: u64, last: u64) -> bool {
        let limits = &self.limits;
        let message = self.message_at(sequence);
        let latest = self.context.now.after(self.context.clock_error);
        if self
            .lifetime(message)
            .is_some_and(|it| message.sent.after(it) <= latest)
        {
            return true;
        }
        let all = [
            limits.max_messages,
            limits.max_bytes,
            limits.max_per_subject,
        ];
        if all == [None; 3] {
            return false;
        }

        let mut known = 0;
        let mut same = 0;
        let mut bytes = message.bytes();
        for (_, seen) in self.seen.range(sequence + 1..) {
            let later = &self.messages[seen.message];
            known += 1;
            same += u64::from(later.subject == message.subject);
            bytes += later.bytes();
        }
        // No client has seen the others.
        let unknown = last.saturating_sub(sequence).saturating_sub(known);
        if unknown > 0 && limits.max_bytes.is_some() {
            let largest = self.messages.iter().map(Message::bytes).max();
            bytes += unknown * largest.unwrap_or(0);
        }
        let is_reached = |limit: Option<u64>, count| limit.is_some_and(|limit| count >= limit);
        let is_full = is_reached(limits.max_messages, known + unknown)
            || is_reached(limits.max_bytes, bytes - 1);
        is_reached(limits.max_per_subject, same + unknown) || is_full && !limits.discards_new
    }

    fn lifetime(&self, message: &Message) -> Option<Duration> {
        message.ttl.or(self.limits.max_age)
    }

    /// Whether the consumers may have no further use for a message.
    fn may_be_released(&self, sequence: u64) -> bool {
        let message = self.message_at(sequence);
        let mut consumers = self.consumers.iter();
        match self.limits.retention {
            Retention::Limits => false,
            Retention::WorkQueue => {
                self.has_other_consumers || consumers.any(|it| it.may_release(sequence))
            }
            Retention::Interest => !consumers.any(|consumer| {
                consumer.plan.policy != Policy::None
                    && consumer.has_existed(message.tick)
                    && consumer.wants(message)
                    && !consumer.may_release(sequence)
            }),
        }
    }

    /// Why a message must be gone, if it must. The stream has come to rest.
    pub(super) fn must_be_gone(&self, sequence: u64) -> Option<String> {
        let seen = &self.seen[&sequence];
        let message = self.message_at(sequence);
        let mut removals = self.removals.iter();
        if let Some(removal) = removals.find(|it| it.must_hit(sequence, seen, message)) {
            return Some(format!("{removal:?}"));
        }
        let slack = 2 * self.context.clock_error + EXPIRY_TAKES;
        if (self.lifetime(message)).is_some_and(|it| seen.at.after(it + slack) < self.context.now) {
            return Some("it has expired".to_owned());
        }
        let is_rolled_up = self.seen.range(sequence + 1..).any(|(_, seen)| {
            let later = &self.messages[seen.message];
            seen.is_acknowledged && later.is_rollup && later.subject == message.subject
        });
        if is_rolled_up && self.limits.retention != Retention::Interest {
            return Some("a later message has replaced it".to_owned());
        }

        let mut consumers = self.consumers.iter();
        match self.limits.retention {
            Retention::Limits => None,
            Retention::WorkQueue => consumers
                .find(|consumer| consumer.has_settled(sequence))
                .map(|consumer| format!("{} has acknowledged it", consumer.name)),
            Retention::Interest => {
                let is_needed = consumers.any(|consumer| {
                    consumer.may_exist()
                        && consumer.wants(message)
                        && !consumer.has_settled(sequence)
                });
                (!is_needed && !self.has_other_consumers).then(|| "no consumer needs it".to_owned())
            }
        }
    }
}

impl Removal {
    fn hits(&self, sequence: u64, message: &Message) -> bool {
        let is_in_range = match self.what {
            Removed::One(one) => one == sequence,
            Removed::Before(end) => end == 0 || sequence < end,
            Removed::AllBut(_) => true,
        };
        is_in_range && matches(&self.filter, &message.subject)
    }

    fn may_hit(&self, sequence: u64, message: &Message) -> bool {
        let is_later = self.over.is_some_and(|over| message.tick > over);
        self.hits(sequence, message) && !is_later
    }

    fn must_hit(&self, sequence: u64, seen: &Seen, message: &Message) -> bool {
        let is_exact = !matches!(self.what, Removed::AllBut(_));
        self.has_succeeded && is_exact && seen.tick < self.asked && self.hits(sequence, message)
    }
}
