//! Computes failure ratios from the recent growth of the counters in a ledger (a stream's or
//! consumer's record of what happened to its messages). Performs no I/O.

use super::rules::Trouble;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::Retention;
use trunkline_jetstream::config::extensions::{MEANT_LOSSES_KEY, is_on};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::ledger::{Attempt, ByCause, Cause};

/// A ratio covers the last one to two steps of this length.
const STEP: Duration = Duration::from_secs(150);

/// Minimum number of failures for a ratio to be significant.
const COUNT_MIN: u64 = 10;
const NEARLY_ALL_PERCENT: u64 = 95;
/// The threshold for "most". It is well above 50%, which one planned retry per message would
/// produce.
const MOST_PERCENT: u64 = 60;

pub(super) fn is_nearly_all(part: u64, whole: u64) -> bool {
    part >= COUNT_MIN && part * 100 >= whole * NEARLY_ALL_PERCENT
}

pub(super) fn is_most(part: u64, whole: u64) -> bool {
    part >= COUNT_MIN && part * 100 >= whole * MOST_PERCENT
}

/// Some of a ledger's counters, with their values from a few minutes ago.
#[derive(Clone, Copy, Debug)]
struct Window<const N: usize> {
    /// When the ledger was started.
    since: Time,
    counts: [u64; N],
    /// The counters at the start of the previous step and of the current one.
    earlier: [[u64; N]; 2],
    step_began: Option<Now>,
}

impl<const N: usize> Default for Window<N> {
    fn default() -> Self {
        Window::new(Time::default(), [0; N])
    }
}

impl<const N: usize> Window<N> {
    fn new(since: Time, counts: [u64; N]) -> Self {
        Window {
            since,
            counts,
            earlier: [[0; N]; 2],
            step_began: None,
        }
    }

    /// Carries the earlier counters over from the previous snapshot.
    fn follow(&mut self, before: Option<&Self>, now: Now) {
        if let Some(before) = before.filter(|before| before.since == self.since) {
            self.earlier = before.earlier;
            self.step_began = before.step_began;
        }
        if now.since(*self.step_began.get_or_insert(now)) >= STEP {
            self.earlier = [self.earlier[1], self.counts];
            self.step_began = Some(now);
        }
    }

    fn growth(&self) -> [u64; N] {
        std::array::from_fn(|place| self.counts[place].saturating_sub(self.earlier[0][place]))
    }
}

#[derive(Debug, Default)]
pub(super) struct StreamShares {
    /// All acknowledged publishes, those that no consumer wanted, and duplicates.
    published: Window<3>,
    /// Successful and failed attempts, each indexed by `Attempt`.
    succeeded: Window<2>,
    failed: Window<2>,
    are_losses_meant: bool,
}

impl StreamShares {
    pub(super) fn new(info: &StreamInfo) -> StreamShares {
        let Some(ledger) = &info.ledger else {
            return StreamShares::default();
        };
        let published = [
            ledger.accepted + ledger.duplicates,
            ledger.removed.of(Cause::Unwanted),
            ledger.duplicates,
        ];
        StreamShares {
            published: Window::new(ledger.since, published),
            succeeded: Window::new(ledger.since, ledger.attempts.succeeded),
            failed: Window::new(ledger.since, ledger.attempts.failed),
            are_losses_meant: is_on(&info.config.metadata, MEANT_LOSSES_KEY),
        }
    }

    pub(super) fn follow(&mut self, before: Option<&StreamShares>, now: Now) {
        self.published.follow(before.map(|it| &it.published), now);
        self.succeeded.follow(before.map(|it| &it.succeeded), now);
        self.failed.follow(before.map(|it| &it.failed), now);
    }

    /// Whether nearly all attempts of a kind fail.
    pub(super) fn is_failing(&self, attempt: Attempt) -> bool {
        let successes = self.succeeded.growth()[attempt as usize];
        let failures = self.failed.growth()[attempt as usize];
        is_nearly_all(failures, failures + successes)
    }

    /// The alert for a stream that acknowledges nearly all publishes without keeping them.
    pub(super) fn nothing_kept(&self) -> Option<Trouble> {
        let [published, unwanted, duplicates] = self.published.growth();
        let unkept = unwanted + duplicates;
        if self.are_losses_meant || !is_nearly_all(unkept, published) {
            return None;
        }

        let why = if unwanted >= duplicates {
            "it has interest retention, and no consumer matches them"
        } else {
            "they repeat the Nats-Msg-Id of an earlier message"
        };
        let text = format!("did not store {unkept} of its last {published} messages: {why}");
        Some(Trouble::warning("nothing_kept", text))
    }
}

/// A consumer's deliveries, redeliveries, terminated messages and [`overtaken`] messages.
#[derive(Debug, Default)]
pub(super) struct ConsumerShares(Window<4>);

impl ConsumerShares {
    pub(super) fn new(stream: &StreamInfo, info: &ConsumerInfo) -> ConsumerShares {
        let Some(ledger) = &info.ledger else {
            return ConsumerShares::default();
        };
        let counts = [
            ledger.deliveries,
            ledger.redeliveries,
            ledger.terminated,
            overtaken(stream, info, &ledger.removed),
        ];
        ConsumerShares(Window::new(ledger.since, counts))
    }

    pub(super) fn follow(&mut self, before: Option<&ConsumerShares>, now: Now) {
        self.0.follow(before.map(|it| &it.0), now);
    }

    pub(super) fn trouble(&self) -> Option<Trouble> {
        let [deliveries, again, terminated, overtaken] = self.0.growth();
        if is_most(overtaken, overtaken + deliveries) {
            let text = format!(
                "has missed {overtaken} messages recently: a TTL, a rollup or max_msgs_per_subject \
                 removed them first"
            );
            return Some(Trouble::warning("overtaken", text));
        }

        let messages = deliveries.saturating_sub(again).max(terminated);
        if is_nearly_all(terminated, messages) {
            let text = format!(
                "has had {terminated} of its last {messages} messages terminated by its clients"
            );
            return Some(Trouble::warning("terminating", text));
        }

        is_most(again, deliveries).then(|| {
            let text = format!(
                "has repeated {again} of its last {deliveries} deliveries: its clients nak the \
                 messages, or need longer than its ack_wait"
            );
            Trouble::warning("redelivering", text)
        })
    }
}

/// Counts the messages that a TTL, a rollup or `max_msgs_per_subject` removed before a durable
/// consumer finished them. They do not count as lost work, because they may have been obsolete. In
/// a key-value bucket, or with one message per subject, they certainly were obsolete, so the result
/// is 0.
fn overtaken(stream: &StreamInfo, info: &ConsumerInfo, removed: &ByCause) -> u64 {
    let config = &stream.config;
    let is_meant = is_on(&config.metadata, MEANT_LOSSES_KEY)
        || config.name.starts_with("KV_")
        || config.max_msgs_per_subject == 1;
    match config.retention {
        _ if is_meant || !info.config.is_durable() => 0,
        Retention::Limits => removed.of(Cause::Ttl) + removed.of(Cause::MaxMsgsPerSubject),
        Retention::Interest | Retention::WorkQueue => removed.of(Cause::Rollup),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_that_of_the_last_minutes() {
        let mut shares = StreamShares::default();
        let mut count = |second, published, unwanted| {
            let before = std::mem::take(&mut shares);
            shares.published = Window::new(Time::default(), [published, unwanted, 0]);
            shares.follow(
                Some(&before),
                Now::from_duration(Duration::from_secs(second)),
            );
            shares.nothing_kept().map(|trouble| trouble.text)
        };
        assert_eq!(count(0, 1_000_000, 0), None);
        assert_eq!(count(150, 1_000_000, 0), None);

        let text = count(300, 1_000_020, 20).expect("the earlier messages hide nothing");
        assert!(
            text.starts_with("did not store 20 of its last 20"),
            "{text}"
        );

        assert!(count(450, 1_000_020, 20).is_none());
    }
}
