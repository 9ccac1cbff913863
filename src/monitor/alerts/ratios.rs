//! Computes failure ratios from the recent growth of the counters in a ledger (a stream's or
//! consumer's record of what happened to its messages). Performs no I/O.

use super::rules::Alert;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::Retention;
use trunkline_jetstream::config::extensions::{EXPECTED_LOSSES_KEY, is_enabled};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::ledger::{Attempt, Cause, CauseCounts};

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
    step_started_at: Option<MonoTime>,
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
            step_started_at: None,
        }
    }

    /// Carries the earlier counters over from the previous snapshot.
    fn carry_over(&mut self, previous: Option<&Self>, now: MonoTime) {
        if let Some(previous) = previous.filter(|previous| previous.since == self.since) {
            self.earlier = previous.earlier;
            self.step_started_at = previous.step_started_at;
        }
        if now.since(*self.step_started_at.get_or_insert(now)) >= STEP {
            self.earlier = [self.earlier[1], self.counts];
            self.step_started_at = Some(now);
        }
    }

    fn growth(&self) -> [u64; N] {
        std::array::from_fn(|index| self.counts[index].saturating_sub(self.earlier[0][index]))
    }
}

#[derive(Debug, Default)]
pub(super) struct StreamRatios {
    /// All acknowledged publishes, those that no consumer wanted, and duplicates.
    published: Window<3>,
    /// Successful and failed attempts, each indexed by `Attempt`.
    succeeded: Window<2>,
    failed: Window<2>,
    losses_intended: bool,
}

impl StreamRatios {
    pub(super) fn new(info: &StreamInfo) -> StreamRatios {
        let Some(ledger) = &info.ledger else {
            return StreamRatios::default();
        };
        let published = [
            ledger.accepted + ledger.duplicates,
            ledger.removed.get(Cause::Unwanted),
            ledger.duplicates,
        ];
        StreamRatios {
            published: Window::new(ledger.since, published),
            succeeded: Window::new(ledger.since, ledger.attempts.succeeded),
            failed: Window::new(ledger.since, ledger.attempts.failed),
            losses_intended: is_enabled(&info.config.metadata, EXPECTED_LOSSES_KEY),
        }
    }

    pub(super) fn carry_over(&mut self, previous: Option<&StreamRatios>, now: MonoTime) {
        self.published
            .carry_over(previous.map(|ratios| &ratios.published), now);
        self.succeeded
            .carry_over(previous.map(|ratios| &ratios.succeeded), now);
        self.failed
            .carry_over(previous.map(|ratios| &ratios.failed), now);
    }

    /// Whether nearly all attempts of a kind fail.
    pub(super) fn is_failing(&self, attempt: Attempt) -> bool {
        let successes = self.succeeded.growth()[attempt as usize];
        let failures = self.failed.growth()[attempt as usize];
        is_nearly_all(failures, failures + successes)
    }

    /// The alert for a stream that acknowledges nearly all publishes without keeping them.
    pub(super) fn nothing_kept_alert(&self) -> Option<Alert> {
        let [published, unwanted, duplicates] = self.published.growth();
        let discarded = unwanted + duplicates;
        if self.losses_intended || !is_nearly_all(discarded, published) {
            return None;
        }

        let reason = if unwanted >= duplicates {
            "it has interest retention, and no consumer matches them"
        } else {
            "they repeat the Nats-Msg-Id of an earlier message"
        };
        let text = format!("did not store {discarded} of its last {published} messages: {reason}");
        Some(Alert::warning("nothing_kept", text))
    }
}

/// A consumer's deliveries, redeliveries, terminated messages and [`overtaken`] messages.
#[derive(Debug, Default)]
pub(super) struct ConsumerRatios(Window<4>);

impl ConsumerRatios {
    pub(super) fn new(stream: &StreamInfo, info: &ConsumerInfo) -> ConsumerRatios {
        let Some(ledger) = &info.ledger else {
            return ConsumerRatios::default();
        };
        let counts = [
            ledger.deliveries,
            ledger.redeliveries,
            ledger.terminated,
            overtaken(stream, info, &ledger.removed),
        ];
        ConsumerRatios(Window::new(ledger.since, counts))
    }

    pub(super) fn carry_over(&mut self, previous: Option<&ConsumerRatios>, now: MonoTime) {
        self.0.carry_over(previous.map(|ratios| &ratios.0), now);
    }

    pub(super) fn alert(&self) -> Option<Alert> {
        let [deliveries, redeliveries, terminated, overtaken] = self.0.growth();
        if is_most(overtaken, overtaken + deliveries) {
            let text = format!(
                "has missed {overtaken} messages recently: a TTL, a rollup or max_msgs_per_subject \
                 removed them first"
            );
            return Some(Alert::warning("overtaken", text));
        }

        let messages = deliveries.saturating_sub(redeliveries).max(terminated);
        if is_nearly_all(terminated, messages) {
            let text = format!(
                "has had {terminated} of its last {messages} messages terminated by its clients"
            );
            return Some(Alert::warning("terminating", text));
        }

        is_most(redeliveries, deliveries).then(|| {
            let text = format!(
                "has repeated {redeliveries} of its last {deliveries} deliveries: its clients nak the \
                 messages, or need longer than its ack_wait"
            );
            Alert::warning("redelivering", text)
        })
    }
}

/// Counts the messages that a TTL, a rollup or `max_msgs_per_subject` removed before a durable
/// consumer finished them. They do not count as lost work, because they may have been obsolete. In
/// a key-value bucket, or with one message per subject, they certainly were obsolete, so the result
/// is 0.
fn overtaken(stream: &StreamInfo, info: &ConsumerInfo, removed: &CauseCounts) -> u64 {
    let config = &stream.config;
    let is_intended = is_enabled(&config.metadata, EXPECTED_LOSSES_KEY)
        || config.name.starts_with("KV_")
        || config.max_msgs_per_subject == 1;
    if is_intended || !info.config.is_durable() {
        return 0;
    }

    match config.retention {
        Retention::Limits => removed.get(Cause::Ttl) + removed.get(Cause::MaxMsgsPerSubject),
        Retention::Interest | Retention::WorkQueue => removed.get(Cause::Rollup),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_that_of_the_last_minutes() {
        let mut shares = StreamRatios::default();
        let mut count = |second, published, unwanted| {
            let previous = std::mem::take(&mut shares);
            shares.published = Window::new(Time::default(), [published, unwanted, 0]);
            shares.carry_over(
                Some(&previous),
                MonoTime::from_duration(Duration::from_secs(second)),
            );
            shares.nothing_kept_alert().map(|alert| alert.text)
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
