//! Recognises *pipelined* publishers, which keep publishing without waiting for their acks, so that
//! their messages can share an fsync. *Hot path.*
//!
//! At a few thousand messages per second, each message would get a write and an fsync of its own. A
//! fast disk acknowledges it before the next one arrives, so the traffic of a pipelined publisher
//! looks like that of a waiting one. Only a delay shows the difference: a waiting publisher slows
//! down, and a pipelined one keeps its rate. That also holds for many waiting threads that share a
//! connection.
//!
//! ```text
//!             a publisher is frequent              a publisher slows down
//! Measuring ───────────────────────────► Sharing ─────────────────────────► Resting
//!     ▲───────── after two seconds ─────────┘                                  │
//!     └─────────────────────────────── after a backoff ────────────────────────┘
//! ```
//!
//! Invariants
//! - No message is held for more than [`HOLD`].
//! - A message of an infrequent publisher is not held, and ends the hold of the others. So does a
//!   request whose reply waits for the commit.

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::fnv::fnv_1a_64;

/// How long the first message of a commit waits for others.
const HOLD: Duration = Duration::from_millis(2);
const MEASURING_TIME: Duration = Duration::from_millis(100);
/// After this long, the rates are measured again, in case the delay has become their limit.
const SHARING_TIME: Duration = Duration::from_secs(2);
/// The rates, in messages per second, at which a hold pays. A slower publisher has no second
/// message within it, and a faster one fills its commits anyway.
const RATES: std::ops::RangeInclusive<f64> = 750.0..=100_000.0;
/// The share of its rate that a publisher must keep.
const KEPT_RATE_MIN: f64 = 15.0 / 16.0;
const PUBLISHERS_MAX: usize = 8;
/// The first rest lasts a second, and each further one twice as long, up to 2 to this power.
const BACKOFF_MAX: u32 = 4;

/// Identifies a publisher by its inbox, which also works for the clients of other servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Inbox(u64);

impl Inbox {
    /// Returns `None` for a reply subject such as `_INBOX.<id>`, whose prefix all clients share.
    fn of(reply: &[u8]) -> Option<Inbox> {
        let prefix = &reply[..reply.iter().rposition(|byte| *byte == b'.')?];
        prefix.contains(&b'.').then(|| Inbox(fnv_1a_64(prefix)))
    }
}

#[derive(Clone, Copy, Debug)]
struct Publisher {
    inbox: Inbox,
    /// The messages since the phase started.
    messages: usize,
    /// Messages per second without holds.
    rate: f64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Measuring,
    Sharing,
    Resting,
}

#[derive(Debug, Default)]
pub(super) struct Pipelines {
    phase: Phase,
    phase_started_at: MonoTime,
    publishers: Vec<Publisher>,
    backoff: u32,
    /// When the current hold ends. `None` if no message is held.
    held_until: Option<MonoTime>,
    /// No hold starts before this time, so that the commit for another client can start first.
    next_hold_at: MonoTime,
}

impl Pipelines {
    /// Records `count` messages that wait for an fsync. Returns whether they may be held.
    #[inline]
    pub(super) fn record(&mut self, reply: &[u8], count: usize, now: MonoTime) -> bool {
        self.advance(now);
        if self.phase == Phase::Resting {
            return false;
        }

        let inbox = Inbox::of(reply);
        let known = self
            .publishers
            .iter_mut()
            .find(|publisher| Some(publisher.inbox) == inbox);
        if let Some(publisher) = known {
            publisher.messages += count;
            if self.phase == Phase::Sharing && self.next_hold_at <= now {
                self.held_until.get_or_insert_with(|| now.after(HOLD));
            }
        } else if self.phase == Phase::Sharing {
            self.interrupt(now);
        } else if let Some(inbox) = inbox
            && self.publishers.len() < PUBLISHERS_MAX
        {
            self.publishers.push(Publisher {
                inbox,
                messages: count,
                rate: 0.0,
            });
        }
        self.held_until.is_some()
    }

    /// When the held messages must be committed, if there are any.
    #[inline]
    pub(super) fn held_until(&self) -> Option<MonoTime> {
        self.held_until
    }

    /// Ends a hold, because its messages are being committed.
    pub(super) fn release(&mut self, now: MonoTime) {
        if self.held_until.take().is_none() {
            return;
        }

        let elapsed = now.since(self.phase_started_at).as_secs_f64();
        let has_slowed = |publisher: &Publisher| {
            // Random arrivals deviate from their mean by its square root.
            let expected = publisher.rate * elapsed;
            publisher.messages as f64 + expected.sqrt() < expected * KEPT_RATE_MIN
        };
        if self.publishers.iter().any(has_slowed) {
            self.rest(now);
        }
    }

    /// Ends a hold, because another client waits for the commit.
    pub(super) fn interrupt(&mut self, now: MonoTime) {
        self.held_until = None;
        self.next_hold_at = now.after(HOLD / 2);
    }

    /// Ends a hold and starts no other for a while, because it delays a client or gains nothing.
    pub(super) fn rest(&mut self, now: MonoTime) {
        self.held_until = None;
        self.publishers.clear();
        self.backoff = (self.backoff + 1).min(BACKOFF_MAX + 1);
        self.enter(Phase::Resting, now);
    }

    /// Starts the next phase, if it is due.
    #[inline]
    fn advance(&mut self, now: MonoTime) {
        let elapsed = now.since(self.phase_started_at);
        match self.phase {
            Phase::Measuring if elapsed >= MEASURING_TIME => {
                self.publishers.retain_mut(|publisher| {
                    publisher.rate = publisher.messages as f64 / elapsed.as_secs_f64();
                    publisher.messages = 0;
                    RATES.contains(&publisher.rate)
                });
                if self.publishers.is_empty() {
                    self.enter(Phase::Measuring, now);
                } else {
                    self.enter(Phase::Sharing, now);
                }
            }
            Phase::Sharing if elapsed >= SHARING_TIME && self.held_until.is_none() => {
                self.publishers.clear();
                self.backoff = 0;
                self.enter(Phase::Measuring, now);
            }
            Phase::Resting if elapsed >= Duration::from_secs(1 << (self.backoff - 1)) => {
                self.enter(Phase::Measuring, now);
            }
            _ => {}
        }
    }

    fn enter(&mut self, phase: Phase, now: MonoTime) {
        self.phase = phase;
        self.phase_started_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const SECONDS: u64 = 20;
    const FSYNC_MICROS: u64 = 100;

    /// A message that is due: its time in microseconds, and the index of its client.
    type Due = (u64, usize);

    #[derive(Clone, Copy)]
    enum Client {
        /// Publishes at this interval in microseconds.
        Paced(&'static str, u64),
        /// Publishes this long after each ack.
        Waiting(&'static str, u64),
    }

    #[derive(Clone, Default)]
    struct Outcome {
        messages: u64,
        held: u64,
    }

    /// Returns the number of commits, and each client's outcome.
    fn run(clients: &[Client]) -> (u64, Vec<Outcome>) {
        let at = |micros| MonoTime::from_duration(Duration::from_micros(micros));
        let mut pipelines = Pipelines::default();
        let mut due: BTreeSet<Due> = (0..).step_by(37).zip(0..clients.len()).collect();
        let mut open: Vec<Due> = Vec::new();
        let mut outcomes = vec![Outcome::default(); clients.len()];
        let mut commits = 0;

        for micros in (0..SECONDS * 1_000_000).step_by(20) {
            while due.first().is_some_and(|(time, _)| *time <= micros) {
                let (time, index) = due.pop_first().expect("it is due");
                let (Client::Paced(reply, _) | Client::Waiting(reply, _)) = clients[index];
                pipelines.record(reply.as_bytes(), 1, at(micros));
                open.push((micros, index));
                if let Client::Paced(_, interval) = clients[index] {
                    due.insert((time + interval, index));
                }
            }
            if open.is_empty() || pipelines.held_until().is_some_and(|end| at(micros) < end) {
                continue;
            }

            pipelines.release(at(micros));
            commits += 1;
            for (arrived, index) in open.drain(..) {
                assert!(at(micros) <= at(arrived).after(HOLD));
                outcomes[index].messages += 1;
                outcomes[index].held += u64::from(arrived < micros);
                if let Client::Waiting(_, pause) = clients[index] {
                    due.insert((micros + FSYNC_MICROS + pause, index));
                }
            }
        }
        (commits, outcomes)
    }

    #[test]
    fn a_pipelined_publisher_shares_fsyncs() {
        for (interval, shared_min) in [(1000, 2), (200, 7), (20, 15)] {
            let (commits, outcomes) = run(&[Client::Paced("_INBOX.a.1", interval)]);
            assert!(outcomes[0].messages >= commits * shared_min, "{commits}");
        }
    }

    #[test]
    fn a_waiting_publisher_is_hardly_ever_held() {
        for pause in [20, 200, 1000] {
            let (_, outcomes) = run(&[Client::Waiting("_INBOX.a.1", pause)]);
            assert!(outcomes[0].held <= 20, "{}", outcomes[0].held);
        }
    }

    #[test]
    fn waiting_threads_on_one_connection_keep_their_rate() {
        let clients = [200, 500, 900, 1500].map(|pause| Client::Waiting("_INBOX.a.1", pause));
        let (_, outcomes) = run(&clients);
        let unheld_messages = SECONDS * 1_000_000 / (FSYNC_MICROS + 200);
        assert!(outcomes[0].messages > unheld_messages * 99 / 100);
    }

    #[test]
    fn an_infrequent_publisher_is_never_held() {
        let (_, outcomes) = run(&[
            Client::Paced("_INBOX.a.1", 200),
            Client::Paced("_INBOX.b.1", 7000),
        ]);
        assert!(outcomes[0].held > outcomes[0].messages / 2);
        assert_eq!(outcomes[1].held, 0);
    }

    #[test]
    fn a_request_ends_a_hold_and_the_next_one_starts_later() {
        let at = |micros| MonoTime::from_duration(Duration::from_micros(micros));
        let mut pipelines = Pipelines::default();
        let mut times = (0..SECONDS * 1_000_000).step_by(200);
        let mut holds = |pipelines: &mut Pipelines| {
            let now = at(times.next().expect("a hold starts in time"));
            pipelines.record(b"_INBOX.a.1", 1, now);
            if pipelines.held_until().is_none_or(|end| end <= now) {
                pipelines.release(now);
            }
            let is_held = pipelines.held_until().is_some();
            (is_held && pipelines.phase == Phase::Sharing).then_some(now)
        };
        let held_at = std::iter::repeat_with(|| holds(&mut pipelines))
            .flatten()
            .next();
        let held_at = held_at.expect("the iterator is endless");

        pipelines.interrupt(held_at);
        assert_eq!(pipelines.held_until(), None);
        assert_eq!(holds(&mut pipelines), None);
        assert!((0..10).any(|_| holds(&mut pipelines).is_some()));
    }

    #[test]
    fn clients_with_one_inbox_per_request_are_never_held() {
        let (_, outcomes) = run(&[Client::Paced("_INBOX.a", 200)]);
        assert_eq!(outcomes[0].held, 0);
    }
}
