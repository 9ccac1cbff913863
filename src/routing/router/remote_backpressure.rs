//! Pauses local clients that publish to a lagging stream on another server. *Off the hot path:*
//! links check here only while some stream has requested a throttle.
//!
//! The stream's server cannot stop reading from the route, which carries many clients' messages.
//! Instead it sends the stream's subjects in a [`HoldNotice`], and the publishers are paused on
//! their own server.
//!
//! Invariant: a throttle expires unless another notice renews it.

use super::{Feeders, Outboxes, Router, Sender};
use crate::lanes::Pause;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{matches, tokens};

/// A stream's backpressure notice for the publishers to one of its subjects.
#[derive(Clone, Debug)]
pub struct HoldNotice {
    pub account: AccountId,
    pub pattern: Box<[u8]>,
    /// The bytes that the publishers may send before they are throttled again. `None` ends the
    /// throttle.
    pub credit: Option<usize>,
}

/// The subjects whose streams on other servers are behind.
#[derive(Debug, Default)]
pub(super) struct RemoteHolds {
    /// Sorted by key.
    all: Vec<RemoteHold>,
    /// The latest expiry time of any throttle.
    until: Now,
}

#[derive(Debug)]
struct RemoteHold {
    account: AccountId,
    pattern: Box<[u8]>,
    /// The length of the pattern's prefix before its first wildcard.
    literal: usize,
    credit: usize,
    until: Now,
    /// The clients that have published beyond the credit.
    feeders: Feeders,
}

/// Maximum number of throttles. Further subjects are not throttled, so their streams reject
/// messages at their limits.
const HOLDS_MAX: usize = 4096;
/// The number of throttles scanned per budget step.
const HOLDS_PER_STEP: usize = 4;

impl RemoteHold {
    fn new(account: AccountId, pattern: Box<[u8]>) -> RemoteHold {
        let literal = tokens(&pattern).take_while(|token| !matches!(*token, b"*" | b">"));
        let literal: usize = literal.map(|token| token.len() + 1).sum();
        RemoteHold {
            account,
            literal: literal.min(pattern.len()),
            pattern,
            credit: 0,
            until: Now::ZERO,
            feeders: Feeders::default(),
        }
    }

    fn key(&self) -> (AccountId, &[u8]) {
        (self.account, &self.pattern[..self.literal])
    }
}

impl Router {
    /// Starts, renews or ends a throttle.
    pub fn apply_remote_hold(&mut self, notice: HoldNotice) {
        self.charge(price::LOOK_UP + self.links.holds.all.len() / HOLDS_PER_STEP);
        let holds = &mut self.links.holds;
        let outboxes = &mut self.outboxes;
        let now = outboxes.now();
        let duration = Pause::Held.duration();
        holds.all.retain(|it| it.until > now);
        let is_it = |it: &RemoteHold| it.account == notice.account && it.pattern == notice.pattern;
        let mut hold = match holds.all.iter().position(is_it) {
            Some(place) => holds.all.remove(place),
            None => RemoteHold::new(notice.account, notice.pattern),
        };
        let lift = |sender| outboxes.pause(sender, Pause::Lifted);
        let Some(credit) = notice.credit.filter(|_| holds.all.len() < HOLDS_MAX) else {
            return hold.feeders.release_all(lift);
        };
        if credit > 0 {
            hold.feeders.release(credit, lift);
        }
        // Notices with credit arrive far more often than a pause needs renewing, so they renew it
        // only after a quarter of its duration.
        if credit == 0 || hold.until < now.after(duration / 4 * 3) {
            let held = hold.feeders.paused();
            held.for_each(|sender| outboxes.pause(sender, Pause::Held));
            hold.until = now.after(duration);
            holds.until = now.after(duration);
        }
        hold.credit = credit;
        let place = holds.all.partition_point(|it| it.key() < hold.key());
        holds.all.insert(place, hold);
    }
}

impl RemoteHolds {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Counts bytes that a publisher wrote to a link, and pauses the publisher if a stream has
    /// requested a throttle.
    #[cold]
    #[inline(never)]
    pub(super) fn note(
        &mut self,
        (account, subject): (AccountId, &[u8]),
        (publisher, bytes): (Sender, usize),
        outboxes: &mut Outboxes,
    ) {
        if self.until <= outboxes.now() {
            self.all = Vec::new();
        }
        let Some(place) = self.find(account, subject, outboxes.now()) else {
            return;
        };
        let hold = &mut self.all[place];
        let has_credit = bytes <= hold.credit;
        hold.credit = hold.credit.saturating_sub(bytes);
        if !has_credit && hold.feeders.add(publisher, bytes) {
            outboxes.pause(publisher, Pause::Held);
        }
    }

    /// The index of an unexpired throttle that matches `subject`. Looks up each token prefix of the
    /// subject as a key, starting with the empty one.
    fn find(&self, account: AccountId, subject: &[u8], now: Now) -> Option<usize> {
        let ends = tokens(subject).scan(0, |end, token| {
            *end += token.len() + 1;
            Some(subject.len().min(*end))
        });
        std::iter::once(0).chain(ends).find_map(|end| {
            let key = (account, &subject[..end]);
            let first = self.all.partition_point(|it| it.key() < key);
            let mut alike = self.all[first..].iter().take_while(|it| it.key() == key);
            let place = alike.position(|it| it.until > now && matches(&it.pattern, subject))?;
            Some(first + place)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_finds_the_hold_whose_pattern_matches() {
        let patterns = ["*.z", "a.*.c", "a.*.d", "a.b", "ab.>"];
        let new = |pattern: &str| RemoteHold {
            until: Now::NEVER,
            ..RemoteHold::new(AccountId::GLOBAL, pattern.as_bytes().into())
        };
        let holds = RemoteHolds {
            all: patterns.map(new).into(),
            until: Now::NEVER,
        };
        assert!(holds.all.is_sorted_by(|one, next| one.key() <= next.key()));
        let find = |subject: &str| holds.find(AccountId::GLOBAL, subject.as_bytes(), Now::ZERO);
        let found = ["a.z", "a.b.c", "a.b.d", "a.b", "ab.c.d"].map(find);
        assert_eq!(found, [0, 1, 2, 3, 4].map(Some));
        assert_eq!(["a", "a.bc", "a.b.e", "ab"].map(find), [None; 4]);
    }
}
