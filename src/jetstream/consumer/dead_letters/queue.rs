//! The queue of a consumer's dead letters that are not stored yet, and their retry timers. A dead
//! letter is a copy of a failed message, which is published to a target stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// The minimum time after which an unacknowledged dead letter is resent.
const AGAIN_AFTER: Duration = Duration::from_secs(2);
/// The assumed speed of a slow link. Large dead letters may still be in transit on such a link, and
/// retries would saturate it. The retry interval therefore doubles with each timeout, up to the
/// time that the letters in flight take at this speed.
const SLOW_BYTES_PER_SECOND: usize = 16 << 10;
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(64);
/// The redelivery delay of a dead letter's pending message. It is renewed until the letter is
/// stored, so it only matters after a crash or a leader change.
pub(super) const HOLD: Duration = Duration::from_secs(5);
const HOLD_MAX: Duration = Duration::from_secs(60);
/// Limits on the number and the total size of dead letters in flight.
const OUT_MAX: usize = 256;
const OUT_BYTES_MAX: usize = 4 << 20;
/// Maximum length of the client's reason in a dead letter.
const REASON_BYTES_MAX: usize = 1024;
/// The approximate memory used by a queued dead letter, including its reason.
const LETTER_BYTES: usize = 256;

/// A consumer's dead letters that are not stored yet.
#[derive(Debug, Default)]
pub(in crate::consumer) struct DeadLetters {
    waiting: BTreeMap<Sequence, Cause>,
    unsent: VecDeque<Sequence>,
    /// The letters in flight as (retry time, sequence, size), sorted by retry time.
    out: VecDeque<(Now, Sequence, usize)>,
    /// The letters in flight that the target stream was too busy for. One is resent for each letter
    /// that is stored, which paces them at the rate that the stream accepts.
    deferred: BTreeSet<Sequence>,
    /// Each stored letter earns one credit, and each resend of a deferred letter spends one.
    credit: usize,
    /// Why the latest letter was not stored.
    refusal: Option<LetterFailure>,
    /// The number of retry rounds so far. `round_ends_at` is the end of the latest one.
    silences: u32,
    round_ends_at: Now,
}

/// Why a message became a dead letter.
#[derive(Debug)]
pub(in crate::consumer) enum Cause {
    MaxDeliver,
    /// Holds the client's reason, and the reply subject of its ack.
    Terminated(Box<[u8]>, Box<[u8]>),
}

/// Why a consumer's dead letters are not being stored.
#[derive(Debug, PartialEq, Eq)]
pub enum LetterFailure {
    Unanswered,
    Refused(String),
}

impl LetterFailure {
    pub fn text(&self) -> &str {
        match self {
            LetterFailure::Unanswered => "no stream acknowledged them",
            LetterFailure::Refused(why) => why,
        }
    }
}

impl Cause {
    pub(in crate::consumer) fn terminated(reason: &[u8], reply: &[u8]) -> Cause {
        let text = String::from_utf8_lossy(&reason[..reason.len().min(REASON_BYTES_MAX)]);
        // A line break would start another header.
        let text = text.replace(char::is_control, " ");
        Cause::Terminated(text.into_bytes().into(), reply.into())
    }
}

impl DeadLetters {
    pub(in crate::consumer) fn bytes(&self) -> usize {
        self.waiting.len() * LETTER_BYTES
    }

    pub(in crate::consumer) fn next_time(&self) -> Now {
        self.out
            .front()
            .map_or(Now::NEVER, |(again_at, ..)| *again_at)
    }

    fn out_bytes(&self) -> usize {
        self.out.iter().map(|(.., bytes)| bytes).sum()
    }

    fn has_room(&self) -> bool {
        self.out.len() < OUT_MAX && self.out_bytes() < OUT_BYTES_MAX
    }

    /// Returns the next redelivery delay of a message whose dead letter is overdue. A stall that
    /// delays a letter often causes a leader change too, and the next leader has to wait out this
    /// delay. So the delay does not grow with time. It grows only with the number of letters, so
    /// that renewing their delays stays cheaper than resending them.
    pub(super) fn renewed_hold(&self) -> Duration {
        let rounds = u32::try_from(self.waiting.len().div_ceil(OUT_MAX)).unwrap_or(u32::MAX);
        HOLD.saturating_mul(rounds).min(HOLD_MAX)
    }

    fn doubled_wait(&self) -> Duration {
        (AGAIN_AFTER * (1 << self.silences.min(8))).min(AGAIN_AFTER_MAX)
    }

    /// Records a timeout. Letters that were sent together also time out together, and that counts
    /// as a single retry round. The retry interval therefore doubles at most once per interval.
    fn record_timeout(&mut self, now: Now) {
        if self.round_ends_at <= now {
            self.silences = self.silences.saturating_add(1);
            self.round_ends_at = now.after(self.doubled_wait());
        }
    }

    /// Marks the next unsent letter as in flight.
    pub(super) fn note_sent(&mut self, bytes: usize, now: Now) {
        let sequence = self.unsent.pop_front().expect("`next_unsent` has returned a letter");
        let on_slow_link = (self.out_bytes() + bytes) / SLOW_BYTES_PER_SECOND;
        let wait = Duration::from_secs(on_slow_link as u64).clamp(AGAIN_AFTER, self.doubled_wait());
        self.send_again_at(now.after(wait), sequence, bytes);
    }

    fn send_again_at(&mut self, again_at: Now, sequence: Sequence, bytes: usize) {
        let place = self.out.partition_point(|(other, ..)| *other <= again_at);
        self.out.insert(place, (again_at, sequence, bytes));
    }

    /// Resends one deferred letter, if there is credit for it.
    fn spend_credit(&mut self) {
        if self.credit > 0
            && let Some(sequence) = self.deferred.pop_first()
        {
            self.credit -= 1;
            self.out.retain(|(_, other, _)| *other != sequence);
            self.unsent.push_front(sequence);
        }
    }

    pub(super) fn refusal(&self) -> Option<&LetterFailure> {
        self.refusal.as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    #[inline]
    pub(super) fn cause_of(&self, sequence: Sequence) -> Option<&Cause> {
        self.waiting.get(&sequence)
    }

    /// Adds a letter, or updates its cause if the client timed out and terminated the message
    /// again. Returns whether the letter is new.
    pub(super) fn add(&mut self, sequence: Sequence, cause: Cause) -> bool {
        match (self.waiting.get_mut(&sequence), cause) {
            (Some(_), Cause::MaxDeliver) => {}
            (Some(known), cause) => *known = cause,
            (None, cause) => {
                self.waiting.insert(sequence, cause);
                self.unsent.push_back(sequence);
                return true;
            }
        }
        false
    }

    /// Requeues the letters in flight that have timed out.
    pub(super) fn requeue_overdue(&mut self, now: Now) {
        if self.next_time() <= now {
            self.record_timeout(now);
        }
        while self.next_time() <= now
            && let Some((_, sequence, _)) = self.out.pop_front()
        {
            self.refusal.get_or_insert(LetterFailure::Unanswered);
            self.deferred.remove(&sequence);
            self.unsent.push_back(sequence);
        }
    }

    /// Returns the next letter, if it may be sent now. The caller must then call
    /// [`DeadLetters::note_sent`] or [`DeadLetters::drop_next`].
    pub(super) fn next_unsent(&self) -> Option<Sequence> {
        self.unsent.front().copied().filter(|_| self.has_room())
    }

    /// Discards the next unsent letter. Returns its cause, unless the letter was already stored.
    pub(super) fn drop_next(&mut self) -> Option<Cause> {
        let sequence = self.unsent.pop_front().expect("`next_unsent` has returned a letter");
        self.waiting.remove(&sequence)
    }

    /// Defers a letter that the target stream was too busy for. It is no longer in transit, so its
    /// retry need not wait long.
    pub(super) fn defer(&mut self, sequence: Sequence, now: Now) {
        if let Some(place) = self.out.iter().position(|it| it.1 == sequence)
            && let Some((again_at, _, bytes)) = self.out.remove(place)
        {
            self.send_again_at(again_at.min(now.after(AGAIN_AFTER)), sequence, bytes);
            self.deferred.insert(sequence);
            self.spend_credit();
        }
    }

    pub(super) fn note_refusal(&mut self, reason: String) {
        self.refusal = Some(LetterFailure::Refused(reason));
    }

    /// Records that a letter was stored. Returns its cause, or `None` for a duplicate response.
    pub(super) fn note_stored(&mut self, sequence: Sequence) -> Option<Cause> {
        self.refusal = None;
        self.out.retain(|(_, other, _)| *other != sequence);
        self.deferred.remove(&sequence);
        self.credit = (self.credit + 1).min(OUT_MAX);
        self.spend_credit();
        self.waiting.remove(&sequence)
    }

    pub(in crate::consumer) fn check_invariants(&self) {
        let DeadLetters {
            waiting,
            unsent,
            out,
            deferred,
            credit,
            // These only affect retry intervals and status reports.
            refusal: _,
            silences: _,
            round_ends_at: _,
        } = self;
        assert!(out.len() <= OUT_MAX && *credit <= OUT_MAX);
        assert!(out.iter().is_sorted_by_key(|(again_at, ..)| again_at));
        let on_their_way: BTreeSet<Sequence> = out.iter().map(|(_, it, _)| *it).collect();
        assert!(deferred.is_subset(&on_their_way));
        let queued: BTreeSet<Sequence> = unsent.iter().copied().collect();
        let is_sent = |it| on_their_way.contains(it) || queued.contains(it);
        assert!(waiting.keys().all(is_sent), "no letter is forgotten");
    }
}
