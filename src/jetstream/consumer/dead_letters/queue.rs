//! The queue of a consumer's dead letters that are not stored yet, and their retry timers. A dead
//! letter is a copy of a failed message, which is published to a target stream.
//!
//! If no stream accepts a dead letter, it is resent every 2 s. For large dead letters, which may
//! still be in transit on a slow link, the interval doubles up to 64 s.
//!
//! After a crash or a failover, the dead letter is resent or the original message is redelivered.
//! That happens within 5 s, or within a minute if more than 256 dead letters were pending.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// The minimum time after which an unacknowledged dead letter is resent.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The assumed speed of a slow link. Large dead letters may still be in transit on such a link, and
/// retries would saturate it. The retry interval therefore doubles with each timeout, up to the
/// time that the letters in flight take at this speed.
const SLOW_BYTES_PER_SECOND: usize = 16 << 10;
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(64);
/// The redelivery delay of a dead letter's pending message. It is renewed until the letter is
/// stored, so it only matters after a crash or a leader change.
pub(super) const REDELIVERY_DELAY: Duration = Duration::from_secs(5);
const MAX_REDELIVERY_DELAY: Duration = Duration::from_secs(60);
/// Limits on the number and the total size of dead letters in flight.
const MAX_IN_FLIGHT: usize = 256;
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;
/// Maximum length of the client's reason in a dead letter.
const REASON_BYTES_MAX: usize = 1024;
/// The approximate memory used by a queued dead letter, including its reason.
const DEAD_LETTER_BYTES: usize = 256;

/// A consumer's dead letters that are not stored yet.
#[derive(Debug, Default)]
pub(in crate::consumer) struct DeadLetters {
    causes: BTreeMap<Sequence, Cause>,
    unsent: VecDeque<Sequence>,
    /// The letters in flight, sorted by retry time.
    in_flight: VecDeque<SentLetter>,
    /// The letters in flight that the target stream was too busy for. One is resent for each letter
    /// that is stored, which paces them at the rate that the stream accepts.
    deferred: BTreeSet<Sequence>,
    /// Each stored letter earns one credit, and each resend of a deferred letter spends one.
    credit: usize,
    /// Why the latest letter was not stored.
    failure: Option<DeadLetterFailure>,
    /// The number of retry rounds so far. `round_ends_at` is the end of the latest one.
    retry_rounds: u32,
    round_ends_at: MonoTime,
}

/// A letter that awaits the target stream's response.
#[derive(Debug)]
struct SentLetter {
    retry_at: MonoTime,
    sequence: Sequence,
    bytes: usize,
}

/// Why a message became a dead letter.
#[derive(Debug)]
pub(in crate::consumer) enum Cause {
    MaxDeliver,
    Terminated {
        reason: Box<[u8]>,
        /// The reply subject of the client's ack.
        reply: Box<[u8]>,
    },
}

/// Why a consumer's dead letters are not being stored.
#[derive(Debug, PartialEq, Eq)]
pub enum DeadLetterFailure {
    NoResponse,
    Rejected(String),
}

impl DeadLetterFailure {
    pub fn text(&self) -> &str {
        match self {
            DeadLetterFailure::NoResponse => "no stream acknowledged them",
            DeadLetterFailure::Rejected(reason) => reason,
        }
    }
}

impl Cause {
    pub(in crate::consumer) fn terminated(reason: &[u8], reply: &[u8]) -> Cause {
        let text = String::from_utf8_lossy(&reason[..reason.len().min(REASON_BYTES_MAX)]);
        // A line break would start another header.
        let reason = text.replace(char::is_control, " ").into_bytes().into();
        let reply = reply.into();
        Cause::Terminated { reason, reply }
    }
}

impl DeadLetters {
    pub(in crate::consumer) fn bytes(&self) -> usize {
        self.causes.len() * DEAD_LETTER_BYTES
    }

    pub(in crate::consumer) fn next_deadline(&self) -> MonoTime {
        self.in_flight
            .front()
            .map_or(MonoTime::NEVER, |letter| letter.retry_at)
    }

    fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().map(|letter| letter.bytes).sum()
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT && self.in_flight_bytes() < MAX_IN_FLIGHT_BYTES
    }

    /// Returns the next redelivery delay of a message whose dead letter is overdue. A stall that
    /// delays a letter often causes a leader change too, and the next leader has to wait out this
    /// delay. So the delay does not grow with time. It grows only with the number of letters, so
    /// that renewing their delays stays cheaper than resending them.
    pub(super) fn renewed_delay(&self) -> Duration {
        let rounds = u32::try_from(self.causes.len().div_ceil(MAX_IN_FLIGHT)).unwrap_or(u32::MAX);
        REDELIVERY_DELAY
            .saturating_mul(rounds)
            .min(MAX_REDELIVERY_DELAY)
    }

    fn backoff(&self) -> Duration {
        (MIN_RETRY_INTERVAL * (1 << self.retry_rounds.min(8))).min(MAX_RETRY_INTERVAL)
    }

    /// Records a timeout. Letters that were sent together also time out together, and that counts
    /// as a single retry round. The retry interval therefore doubles at most once per interval.
    fn record_timeout(&mut self, now: MonoTime) {
        if self.round_ends_at <= now {
            self.retry_rounds = self.retry_rounds.saturating_add(1);
            self.round_ends_at = now.after(self.backoff());
        }
    }

    /// Marks the next unsent letter as in flight.
    pub(super) fn record_sent(&mut self, bytes: usize, now: MonoTime) {
        let sequence = self.pop_unsent();
        let transfer_secs = (self.in_flight_bytes() + bytes) / SLOW_BYTES_PER_SECOND;
        let wait =
            Duration::from_secs(transfer_secs as u64).clamp(MIN_RETRY_INTERVAL, self.backoff());
        self.schedule_retry(SentLetter {
            retry_at: now.after(wait),
            sequence,
            bytes,
        });
    }

    fn pop_unsent(&mut self) -> Sequence {
        let sequence = self.unsent.pop_front();
        sequence.expect("`next_unsent` has returned a letter")
    }

    fn schedule_retry(&mut self, letter: SentLetter) {
        let in_flight = &mut self.in_flight;
        let index = in_flight.partition_point(|other| other.retry_at <= letter.retry_at);
        in_flight.insert(index, letter);
    }

    /// Resends one deferred letter, if there is credit for it.
    fn spend_credit(&mut self) {
        if self.credit > 0
            && let Some(sequence) = self.deferred.pop_first()
        {
            self.credit -= 1;
            self.in_flight.retain(|letter| letter.sequence != sequence);
            self.unsent.push_front(sequence);
        }
    }

    pub(super) fn failure(&self) -> Option<&DeadLetterFailure> {
        self.failure.as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.causes.is_empty()
    }

    #[inline]
    pub(super) fn cause_of(&self, sequence: Sequence) -> Option<&Cause> {
        self.causes.get(&sequence)
    }

    /// Adds a letter, or updates its cause if the client timed out and terminated the message
    /// again. Returns whether the letter is new.
    pub(super) fn add(&mut self, sequence: Sequence, cause: Cause) -> bool {
        match (self.causes.get_mut(&sequence), cause) {
            (Some(_), Cause::MaxDeliver) => {}
            (Some(existing), cause) => *existing = cause,
            (None, cause) => {
                self.causes.insert(sequence, cause);
                self.unsent.push_back(sequence);
                return true;
            }
        }
        false
    }

    /// Requeues the letters in flight that have timed out.
    pub(super) fn requeue_overdue(&mut self, now: MonoTime) {
        if self.next_deadline() <= now {
            self.record_timeout(now);
        }

        while let Some(letter) = self.in_flight.pop_front_if(|letter| letter.retry_at <= now) {
            self.failure.get_or_insert(DeadLetterFailure::NoResponse);
            self.deferred.remove(&letter.sequence);
            self.unsent.push_back(letter.sequence);
        }
    }

    /// Returns the next letter, if it may be sent now. The caller must then call
    /// [`DeadLetters::record_sent`] or [`DeadLetters::drop_next`].
    pub(super) fn next_unsent(&self) -> Option<Sequence> {
        let sequence = *self.unsent.front()?;
        self.has_capacity().then_some(sequence)
    }

    /// Discards the next unsent letter. Returns its cause, unless the letter was already stored.
    pub(super) fn drop_next(&mut self) -> Option<Cause> {
        let sequence = self.pop_unsent();
        self.causes.remove(&sequence)
    }

    /// Defers a letter that the target stream was too busy for. It is no longer in transit, so its
    /// retry need not wait long.
    pub(super) fn defer(&mut self, sequence: Sequence, now: MonoTime) {
        if let Some(index) = self
            .in_flight
            .iter()
            .position(|letter| letter.sequence == sequence)
            && let Some(mut letter) = self.in_flight.remove(index)
        {
            letter.retry_at = letter.retry_at.min(now.after(MIN_RETRY_INTERVAL));
            self.schedule_retry(letter);
            self.deferred.insert(sequence);
            self.spend_credit();
        }
    }

    pub(super) fn record_rejection(&mut self, reason: String) {
        self.failure = Some(DeadLetterFailure::Rejected(reason));
    }

    /// Records that a letter was stored. Returns its cause, or `None` for a duplicate response.
    pub(super) fn record_stored(&mut self, sequence: Sequence) -> Option<Cause> {
        self.failure = None;
        self.in_flight.retain(|letter| letter.sequence != sequence);
        self.deferred.remove(&sequence);

        self.credit = (self.credit + 1).min(MAX_IN_FLIGHT);
        self.spend_credit();
        self.causes.remove(&sequence)
    }

    pub(in crate::consumer) fn check_invariants(&self) {
        let DeadLetters {
            causes,
            unsent,
            in_flight,
            deferred,
            credit,
            // These only affect retry intervals and status reports.
            failure: _,
            retry_rounds: _,
            round_ends_at: _,
        } = self;

        assert!(in_flight.len() <= MAX_IN_FLIGHT && *credit <= MAX_IN_FLIGHT);
        assert!(in_flight.iter().is_sorted_by_key(|letter| letter.retry_at));

        let mut tracked: BTreeSet<_> = in_flight.iter().map(|letter| letter.sequence).collect();
        assert!(deferred.is_subset(&tracked));
        tracked.extend(unsent);
        for sequence in causes.keys() {
            assert!(tracked.contains(sequence), "no letter is forgotten");
        }
    }
}
