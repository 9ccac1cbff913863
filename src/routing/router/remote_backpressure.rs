//! Pauses local clients that publish to a lagging stream on another server. *Off the hot path:*
//! links check here only while some stream has requested a throttle.
//!
//! The stream's server cannot stop reading from the route, which carries many clients' messages.
//! Instead it sends the stream's subjects in a [`ThrottleNotice`], and the publishers are paused on
//! their own server.
//!
//! Invariant: a throttle expires unless another notice renews it.

use super::{Feeders, Outboxes, Router, Sender};
use crate::lanes::Pause;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{matches, tokens};

/// A stream's backpressure notice for the publishers to one of its subjects.
#[derive(Clone, Debug)]
pub struct ThrottleNotice {
    pub account: AccountId,
    pub pattern: Box<[u8]>,
    /// The bytes that the publishers may send before they are throttled again. `None` ends the
    /// throttle.
    pub credit: Option<usize>,
}

/// The subjects whose streams on other servers are behind.
#[derive(Debug, Default)]
pub(super) struct RemoteThrottles {
    /// Sorted by key.
    entries: Vec<RemoteThrottle>,
    /// The latest expiry time of any throttle.
    expires_at: MonoTime,
}

#[derive(Debug)]
struct RemoteThrottle {
    account: AccountId,
    pattern: Box<[u8]>,
    /// The length of the pattern's prefix before its first wildcard.
    prefix_len: usize,
    credit: usize,
    expires_at: MonoTime,
    /// The clients that have published beyond the credit.
    feeders: Feeders,
}

/// Maximum number of throttles. Further subjects are not throttled, so their streams reject
/// messages at their limits.
const THROTTLES_MAX: usize = 4096;
/// The number of throttles scanned per budget step.
const THROTTLES_PER_STEP: usize = 4;

impl RemoteThrottle {
    fn new(account: AccountId, pattern: Box<[u8]>) -> RemoteThrottle {
        let literal: usize = tokens(&pattern)
            .take_while(|token| !matches!(*token, b"*" | b">"))
            .map(|token| token.len() + 1)
            .sum();
        RemoteThrottle {
            account,
            prefix_len: literal.min(pattern.len()),
            pattern,
            credit: 0,
            expires_at: MonoTime::ZERO,
            feeders: Feeders::default(),
        }
    }

    fn key(&self) -> (AccountId, &[u8]) {
        (self.account, &self.pattern[..self.prefix_len])
    }
}

impl Router {
    /// Starts, renews or ends a throttle.
    pub fn apply_remote_throttle(&mut self, notice: ThrottleNotice) {
        self.charge(cost::LOOKUP + self.links.throttles.entries.len() / THROTTLES_PER_STEP);
        let throttles = &mut self.links.throttles;
        let outboxes = &mut self.outboxes;
        let now = outboxes.now();
        let duration = Pause::Throttled.duration();

        // Take the subject's throttle out of the list. It is put back unless it ends.
        throttles.entries.retain(|entry| entry.expires_at > now);
        let is_match = |entry: &RemoteThrottle| {
            entry.account == notice.account && entry.pattern == notice.pattern
        };
        let mut throttle = match throttles.entries.iter().position(is_match) {
            Some(index) => throttles.entries.remove(index),
            None => RemoteThrottle::new(notice.account, notice.pattern),
        };

        let release = |sender| outboxes.pause(sender, Pause::Unthrottled);
        let credit = match notice.credit {
            Some(credit) if throttles.entries.len() < THROTTLES_MAX => credit,
            _ => return throttle.feeders.release_all(release),
        };
        if credit > 0 {
            throttle.feeders.release(credit, release);
        }

        // Notices with credit arrive far more often than a pause needs renewing, so they renew it
        // only after a quarter of its duration.
        if credit == 0 || throttle.expires_at < now.after(duration / 4 * 3) {
            for sender in throttle.feeders.paused() {
                outboxes.pause(sender, Pause::Throttled);
            }
            throttle.expires_at = now.after(duration);
            throttles.expires_at = now.after(duration);
        }

        throttle.credit = credit;
        let index = throttles
            .entries
            .partition_point(|entry| entry.key() < throttle.key());
        throttles.entries.insert(index, throttle);
    }
}

impl RemoteThrottles {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Counts bytes that a publisher wrote to a link, and pauses the publisher if a stream has
    /// requested a throttle.
    #[cold]
    #[inline(never)]
    pub(super) fn record_write(
        &mut self,
        account: AccountId,
        subject: &[u8],
        publisher: Sender,
        bytes: usize,
        outboxes: &mut Outboxes,
    ) {
        if self.expires_at <= outboxes.now() {
            self.entries = Vec::new();
        }
        let Some(index) = self.find(account, subject, outboxes.now()) else {
            return;
        };

        let throttle = &mut self.entries[index];
        let has_credit = bytes <= throttle.credit;
        throttle.credit = throttle.credit.saturating_sub(bytes);
        if !has_credit && throttle.feeders.add(publisher, bytes) {
            outboxes.pause(publisher, Pause::Throttled);
        }
    }

    /// The index of an unexpired throttle that matches `subject`. Looks up each token prefix of the
    /// subject as a key, starting with the empty one.
    fn find(&self, account: AccountId, subject: &[u8], now: MonoTime) -> Option<usize> {
        let ends = tokens(subject).scan(0, |end, token| {
            *end += token.len() + 1;
            Some(subject.len().min(*end))
        });

        std::iter::once(0).chain(ends).find_map(|end| {
            let key = (account, &subject[..end]);
            let first = self.entries.partition_point(|entry| entry.key() < key);
            let mut same_prefix = self.entries[first..]
                .iter()
                .take_while(|entry| entry.key() == key);
            let index = same_prefix
                .position(|entry| entry.expires_at > now && matches(&entry.pattern, subject))?;
            Some(first + index)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_finds_the_hold_whose_pattern_matches() {
        let patterns = ["*.z", "a.*.c", "a.*.d", "a.b", "ab.>"];
        let new = |pattern: &str| RemoteThrottle {
            expires_at: MonoTime::NEVER,
            ..RemoteThrottle::new(AccountId::GLOBAL, pattern.as_bytes().into())
        };
        let throttles = RemoteThrottles {
            entries: patterns.map(new).into(),
            expires_at: MonoTime::NEVER,
        };
        assert!(
            throttles
                .entries
                .is_sorted_by(|one, next| one.key() <= next.key())
        );
        let find =
            |subject: &str| throttles.find(AccountId::GLOBAL, subject.as_bytes(), MonoTime::ZERO);
        let found = ["a.z", "a.b.c", "a.b.d", "a.b", "ab.c.d"].map(find);
        assert_eq!(found, [0, 1, 2, 3, 4].map(Some));
        assert_eq!(["a", "a.bc", "a.b.e", "ab"].map(find), [None; 4]);
    }
}
