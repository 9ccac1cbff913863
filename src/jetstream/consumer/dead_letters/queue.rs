//! The dead letters of one consumer that are not stored yet, and when each is sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// A letter without an acknowledgement is sent again after this time.
const AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Large letters may still be on a narrow link, and their repetitions would fill it. So the time
/// doubles with each silence, up to what the letters on their way take at this speed.
const SLOW_BYTES_A_SECOND: usize = 16 << 10;
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(64);
/// The wait of a letter's pending message, which matters only after a crash or a change of the
/// leader. It is renewed until the letter is stored.
pub(super) const HOLD: Duration = Duration::from_secs(5);
const HOLD_MAX: Duration = Duration::from_secs(60);
/// Letters on their way at a time, and their bytes.
const OUT_MAX: usize = 256;
const OUT_BYTES_MAX: usize = 4 << 20;
/// Bytes of a client's reason that a letter has.
const REASON_BYTES_MAX: usize = 1024;
/// About the memory of a letter that waits, with its reason.
const LETTER_BYTES: usize = 256;

/// The letters of a consumer that are not stored yet.
#[derive(Debug, Default)]
pub(in crate::consumer) struct DeadLetters {
    waiting: BTreeMap<Sequence, Cause>,
    unsent: VecDeque<Sequence>,
    /// Those on their way, in the order of their times: when to send each again, and its bytes.
    out: VecDeque<(Now, Sequence, usize)>,
    /// Those of them that their stream was too busy for. One leaves again for each letter that is
    /// stored, so that they come as fast as that stream takes them.
    deferred: BTreeSet<Sequence>,
    /// The stored letters for which none has left again.
    credit: usize,
    /// Why the last letter was not stored.
    refusal: Option<LetterFailure>,
    /// How often letters had to be sent again, and when the last of these rounds ends.
    silences: u32,
    round_ends_at: Now,
}

/// Why a message is dead.
#[derive(Debug)]
pub(in crate::consumer) enum Cause {
    MaxDeliver,
    /// With the client's reason, and the subject for the answer to its ack.
    Terminated(Box<[u8]>, Box<[u8]>),
}

/// Why the dead letters of a consumer are not stored.
#[derive(Debug, PartialEq, Eq)]
pub enum LetterFailure {
    Unanswered,
    Refused(String),
}

impl LetterFailure {
    pub fn text(&self) -> &str {
        match self {
            LetterFailure::Unanswered => "no stream has acknowledged them",
            LetterFailure::Refused(why) => why,
        }
    }
}

impl Cause {
    pub(in crate::consumer) fn terminated(reason: &[u8], reply: &[u8]) -> Cause {
        let text = String::from_utf8_lossy(&reason[..reason.len().min(REASON_BYTES_MAX)]);
        // A line end would begin another header.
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

    /// The next wait of a message whose letter is overdue. The stall that delays a letter often
    /// costs the lead too, and the next leader sits the wait out. So it grows only with the number
    /// of letters, which keeps their renewals cheaper than their repetitions.
    pub(super) fn renewed_hold(&self) -> Duration {
        let rounds = u32::try_from(self.waiting.len().div_ceil(OUT_MAX)).unwrap_or(u32::MAX);
        HOLD.saturating_mul(rounds).min(HOLD_MAX)
    }

    fn doubled_wait(&self) -> Duration {
        (AGAIN_AFTER * (1 << self.silences.min(8))).min(AGAIN_AFTER_MAX)
    }

    /// Notes that a letter is overdue. Letters that left one after another are overdue one after
    /// another, which is one silence: the wait doubles again only after it has passed.
    fn note_silence(&mut self, now: Now) {
        if self.round_ends_at <= now {
            self.silences = self.silences.saturating_add(1);
            self.round_ends_at = now.after(self.doubled_wait());
        }
    }

    /// Notes that the next letter is on its way.
    pub(super) fn note_sent(&mut self, bytes: usize, now: Now) {
        let sequence = self.unsent.pop_front().expect("a letter is next");
        let on_slow_link = (self.out_bytes() + bytes) / SLOW_BYTES_A_SECOND;
        let wait = Duration::from_secs(on_slow_link as u64).clamp(AGAIN_AFTER, self.doubled_wait());
        self.send_again_at(now.after(wait), sequence, bytes);
    }

    fn send_again_at(&mut self, again_at: Now, sequence: Sequence, bytes: usize) {
        let place = self.out.partition_point(|(other, ..)| *other <= again_at);
        self.out.insert(place, (again_at, sequence, bytes));
    }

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

    /// Adds a letter, or takes the news of a client that has lost patience and asks again. Returns
    /// whether the letter is new.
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

    /// Lets the letters without an answer be sent again.
    pub(super) fn take_back_overdue(&mut self, now: Now) {
        if self.next_time() <= now {
            self.note_silence(now);
        }
        while self.next_time() <= now
            && let Some((_, sequence, _)) = self.out.pop_front()
        {
            self.refusal.get_or_insert(LetterFailure::Unanswered);
            self.deferred.remove(&sequence);
            self.unsent.push_back(sequence);
        }
    }

    /// The letter that may leave now. [`DeadLetters::note_sent`] or [`DeadLetters::drop_next`]
    /// follows.
    pub(super) fn next_unsent(&self) -> Option<Sequence> {
        self.unsent.front().copied().filter(|_| self.has_room())
    }

    /// That letter is not needed any more. Returns its cause, unless it is stored already.
    pub(super) fn drop_next(&mut self) -> Option<Cause> {
        let sequence = self.unsent.pop_front().expect("a letter is next");
        self.waiting.remove(&sequence)
    }

    /// A stream was too busy for a letter. That is on no link any more, so it need not wait long.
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

    /// A stream has stored a letter. Returns its cause, unless that is a second answer.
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
            // They only stretch the waits, or are shown.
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
