//! What a consumer does beyond others if it keeps each key in order (docs/decisions/0043). *Hot
//! path* of such consumers.
//!
//! Invariants
//! - A message is delivered for the first time only when its key has no other one in flight, and no
//!   earlier one deferred.
//! - Deferred messages whose turn has come go before new ones, in stream order.
//! - The ack floor lies below all pending and deferred messages, and the stream keeps both.
//! - A delivery leaves when the record that notes it is durable. So no crash takes back an ack
//!   after the next message of its key has left.

use super::ack::Ack;
use super::config::KeyRule;
use super::cursor::Ahead;
use super::deliver::Stop;
use super::delivery_batch::Source;
use super::keys::{Keys, Turn};
use super::pending::Unacked;
use super::{Consumer, DeliveryNumbers, Moment, Rest, SequencePair};
use trunkline_api::progress::state::ConsumerState;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Sequence, Stored};

/// Messages that one run defers at most.
const DEFERRED_A_RUN: u64 = 1024;
/// Lingering messages whose wait can end in one slice.
const EXPIRIES_A_SLICE: usize = 256;
/// Blocked keys that an answer names.
const SHOWN_MAX: usize = 10;

/// What tools show of the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCounts {
    pub deferred: u64,
    /// The keys whose messages wait behind one in flight.
    pub blocked: usize,
    pub longest_blocked: Vec<BlockedKey>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedKey {
    /// A filter that matches its subjects.
    pub key: String,
    /// The message in flight, its deliveries, and the date of the first one in nanoseconds.
    pub sequence: Sequence,
    pub deliveries: u32,
    pub since: u64,
    pub deferred: u64,
}

/// The messages for a run: deferred ones whose turn has come, then new ones whose keys are free. It
/// defers the others as it passes them.
pub(super) struct InOrder<'a> {
    keys: &'a mut Keys,
    log: &'a Log,
    now: Now,
    deferred: trunkline_log::Cursor<'a>,
    ahead: Ahead<'a>,
    /// What the message on offer has found. `None` for a deferred one.
    turn: Option<Turn>,
    pub(super) outcome: Outcome,
}

/// What a run has taken and passed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    /// So many of its first messages were deferred before.
    pub(super) late: u64,
    /// The messages ahead of the cursor that are delivered or deferred now, and the last of them.
    pub(super) passed: u64,
    pub(super) last: Sequence,
    pub(super) searched_to: Option<Sequence>,
}

impl<'a> InOrder<'a> {
    pub(super) fn new(keys: &'a mut Keys, ahead: Ahead<'a>, log: &'a Log, now: Now) -> InOrder<'a> {
        InOrder {
            keys,
            log,
            now,
            deferred: log.read_from(0),
            ahead,
            turn: None,
            outcome: Outcome::default(),
        }
    }

    fn pass(&mut self, sequence: Sequence) {
        self.outcome.passed += 1;
        self.outcome.last = sequence;
    }
}

impl<'a> Source<'a> for InOrder<'a> {
    #[inline]
    fn offer(&mut self) -> Option<Stored<'a>> {
        if let Some(sequence) = self.keys.first_ready() {
            self.turn = None;
            self.deferred.seek(sequence);
            return self.deferred.next().filter(|it| it.sequence == sequence);
        }
        while self.outcome.passed < DEFERRED_A_RUN {
            let Some(message) = self.ahead.next() else {
                self.outcome.searched_to = self.ahead.searched_to();
                break;
            };
            let work = price::OPERATION + message.subject.len() / price::SUBJECT_BYTES;
            self.log.meter.count(work);
            match self.keys.look_up(message.subject) {
                Turn::Busy(_) if self.log.position_of(message.sequence) > self.log.durable() => {
                    break;
                }
                Turn::Busy(slot) => self.keys.defer(slot, message.sequence),
                turn => {
                    self.turn = Some(turn);
                    return Some(message);
                }
            }
            self.pass(message.sequence);
        }
        None
    }

    #[inline]
    fn taken(&mut self, sequence: Sequence) {
        match self.turn {
            Some(turn) => {
                self.keys.delivered(turn, sequence, self.now);
                self.pass(sequence);
            }
            None => {
                self.keys.deliver_ready(self.now);
                self.outcome.late += 1;
            }
        }
    }
}

impl Consumer {
    /// Whether it keeps each key in order.
    #[inline]
    pub fn orders_keys(&self) -> bool {
        self.keys.is_some()
    }

    /// Begins without a busy key, if the configuration asks for order.
    pub(super) fn begin_keys(&mut self) {
        let lasts_end = self.cursor.lasts_end();
        self.keys = KeyRule::of(&self.config).map(|rule| Keys::new(rule, lasts_end));
    }

    /// Takes over the keys of a state, after its pending messages.
    pub(super) fn restore_keys(&mut self, state: &ConsumerState, now: Now) {
        if let Some(keys) = &mut self.keys {
            let pending = self.pending.iter().map(|entry| entry.sequence).collect();
            let saved = state.keys.clone().unwrap_or_default();
            keys.restore(&saved, pending, [now, now.after(self.waits.usual)]);
            // No delivery has left without its record.
            self.unnoted_before = 0;
        }
    }

    /// The number of deferred messages.
    #[inline]
    pub(super) fn deferred(&self) -> u64 {
        self.keys.as_ref().map_or(0, |keys| keys.deferred())
    }

    /// How many of them can be delivered.
    #[inline]
    pub(super) fn deliverable_deferred(&self) -> u64 {
        self.keys.as_ref().map_or(0, |keys| keys.deliverable())
    }

    /// Whether a message up to `last` may be deferred.
    #[inline]
    pub(super) fn may_defer_up_to(&self, last: Sequence) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.may_defer()) && self.floor.stream_sequence < last
    }

    /// Whether the messages up to `last` must be removed one by one, because it needs their
    /// subjects or their content.
    pub fn needs_single_removals(&self, last: Sequence) -> bool {
        self.may_defer_up_to(last)
            || self.orders_keys() && self.pending_up_to(last).next().is_some()
    }

    /// Whether a message is deferred. It matches the filter, and is indexed.
    #[inline]
    pub fn defers(&mut self, sequence: Sequence, log: &Log) -> bool {
        self.deferring_key(sequence, log).is_some()
    }

    #[inline]
    fn deferring_key(&mut self, sequence: Sequence, log: &Log) -> Option<u32> {
        if !self.may_defer_up_to(sequence) || sequence >= self.cursor.next() {
            return None;
        }
        self.keys.as_mut()?.deferring(sequence, log)
    }

    /// The stream is about to remove such a message. [`Consumer::removed`] follows.
    #[inline]
    pub fn before_removal(&mut self, sequence: Sequence, log: &Log, now: Now) {
        if let Some(slot) = self.deferring_key(sequence, log)
            && let Some(keys) = &mut self.keys
        {
            keys.remove_deferred(slot, sequence);
            self.move_floor();
            self.progress_log.changed(now);
        }
    }

    /// Whether it has delivered a message in order, and waits for the ack.
    #[inline]
    pub fn has_in_flight(&self, sequence: Sequence) -> bool {
        self.orders_keys() && self.pending.get(sequence).is_some()
    }

    /// Does one slice of finding the keys and counting their messages.
    #[cold]
    pub(super) fn prepare_keys(&mut self, log: &Log) -> Rest {
        let Some(keys) = self.keys.as_mut().filter(|keys| !keys.is_prepared()) else {
            return Rest::Idle;
        };
        let is_pending = |sequence| self.pending.get(sequence).is_some();
        let rest = keys.prepare(self.cursor.filter(), self.cursor.next(), log, is_pending);
        if rest == Rest::Idle {
            self.raise_floor();
        }
        rest
    }

    /// Frees the keys of lingering messages whose wait is over, and does one slice of the search
    /// for deferred messages.
    pub(super) fn tend_keys(&mut self, now: Now, log: &Log) -> Rest {
        let Some(keys) = &mut self.keys else {
            return Rest::Idle;
        };
        keys.is_short_of_memory = self.terms.is_short_of_memory;
        for _ in 0..EXPIRIES_A_SLICE {
            let Some((_, sequence)) = keys.first_lingering().filter(|(end, _)| *end <= now) else {
                break;
            };
            keys.answered(sequence, None);
            self.progress_log.changed(now);
        }
        keys.refill(self.cursor.filter(), self.cursor.next(), log)
    }

    /// Follows a search, which finds where deferred messages begin, and deliveries, which pass
    /// removed ones.
    pub(super) fn raise_floor(&mut self) {
        if self.floor.consumer_sequence > 0 || self.pending.is_empty() {
            self.move_floor();
        }
    }

    /// The next message that was not delivered yet, and whose key is free.
    pub(super) fn next_in_order(&mut self, now: Now, log: &Log) -> Result<Sequence, Stop> {
        let slice = log.slice();
        loop {
            if let Some(sequence) = self.keys.as_ref().and_then(|keys| keys.first_ready()) {
                return Ok(sequence);
            } else if log.meter.has_reached(slice) {
                return Err(Stop::Rest(Rest::More));
            }
            let sequence = self.next_ahead(log)?;
            if !log.is_indexed(sequence) {
                return Err(Stop::Rest(Rest::Reading));
            }
            let keys = self.keys.as_mut().expect("it orders keys");
            let Turn::Busy(slot) = keys.look_up_stored(sequence, log) else {
                return Ok(sequence);
            };
            keys.defer(slot, sequence);
            self.cursor.pass(sequence);
            self.progress_log.changed(now);
        }
    }

    /// Notes the first delivery of the message that [`Consumer::next_in_order`] has named. Returns
    /// whether it was deferred.
    pub(super) fn hold_key(&mut self, sequence: Sequence, now: Now, log: &Log) -> bool {
        let Some(keys) = &mut self.keys else {
            return false;
        };
        let was_deferred = keys.first_ready() == Some(sequence);
        if was_deferred {
            keys.deliver_ready(now);
        } else {
            let turn = keys.look_up_stored(sequence, log);
            keys.delivered(turn, sequence, now);
        }
        was_deferred
    }

    /// Goes on behind a message that was to be delivered for the first time, and cannot be read.
    pub(super) fn pass_over(&mut self, sequence: Sequence) {
        match &mut self.keys {
            Some(keys) if keys.first_ready() == Some(sequence) => {
                keys.skip_ready();
                self.move_floor();
            }
            _ => self.cursor.pass(sequence),
        }
    }

    /// A message has left the pending ones, but the worker that has it may not know.
    pub(super) fn hold_key_for_worker(&mut self, entry: &Unacked, now: Now) {
        if let Some(keys) = &mut self.keys
            && let Some(ends_at) = entry.ack_deadline(&self.waits)
        {
            keys.linger(entry.sequence, entry.deliveries, ends_at);
            // Without the message, a restart cannot find out which key it holds.
            self.progress_log.changed_urgently(now);
        }
    }

    /// An ack may be for such a message. Only the answer to its last delivery counts.
    #[inline]
    pub(super) fn answer_for_lingering(
        &mut self,
        numbers: &DeliveryNumbers,
        ack: &Ack<'_>,
        now: Now,
    ) {
        let Some(keys) = &mut self.keys else {
            return;
        };
        let sequence = numbers.stream_sequence;
        let is_last = |(deliveries, _): &(u32, Now)| numbers.deliveries >= u64::from(*deliveries);
        let ends_at = match (keys.lingering(sequence).filter(is_last), ack) {
            (None, _) | (_, Ack::Other) => return,
            (Some((_, before)), Ack::Progress) => Some(before.max(now.after(self.waits.usual))),
            (Some((_, before)), Ack::Disconnected) => {
                Some((self.redelivery.grace).map_or(before, |it| before.min(now.after(it))))
            }
            _ => None,
        };
        if keys.answered(sequence, ends_at) {
            self.progress_log.changed(now);
        }
    }

    /// The ack floor. Messages leave in another order than the stream's, so each of its two numbers
    /// has its own first message.
    pub(super) fn floor_in_order(&self, keys: &Keys) -> SequencePair {
        let pending = self.pending.first().map(|entry| entry.sequence);
        let first = [pending, keys.first_unpinned()].into_iter().flatten().min();
        let below = |first: Option<u64>, last: u64| match first {
            Some(first) => first.saturating_sub(1).min(last),
            None => last,
        };
        SequencePair {
            stream_sequence: below(first, self.delivered.stream_sequence),
            consumer_sequence: below(
                self.pending.first_consumer_sequence(),
                self.delivered.consumer_sequence,
            ),
        }
    }

    /// `None` unless it keeps each key in order.
    pub fn key_counts(&self, time: Moment) -> Option<KeyCounts> {
        let keys = self.keys.as_ref()?;
        let (blocked, longest) = keys.blocked();
        let longest = longest.take(SHOWN_MAX).map(|one| {
            let ago = u64::try_from(time.now.since(one.since).as_nanos()).unwrap_or(u64::MAX);
            BlockedKey {
                key: one.key,
                sequence: one.sequence,
                deliveries: (self.pending.get(one.sequence)).map_or(1, |entry| entry.deliveries),
                since: time.wall.saturating_sub(ago),
                deferred: one.deferred,
            }
        });
        Some(KeyCounts {
            deferred: keys.deferred(),
            blocked,
            longest_blocked: longest.collect(),
        })
    }
}
