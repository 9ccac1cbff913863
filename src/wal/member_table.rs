//! A WAL's Raft members: their updates, their notifications, and their moves to other shards. *Hot
//! path.*
//!
//! Once a member's first update on a new shard is durable, this WAL asks the previous shard's WAL
//! to end the member. That WAL responds when its `End` record is durable.
//!
//! Invariant: an `End` record keeps being rewritten as long as another WAL or an earlier run may
//! have a state that the record must override.

use crate::early_log::EarlyLog;
use crate::format::{Batch, Key};
use crate::member_log::MemberLog;
use crate::output_queue::OutputQueue;
use crate::outputs::{MemberEvent, Note, Output};
use crate::raft_update::{Change, Member, Receipt, Update};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_log::FileError;

/// An erasure zeroes the WAL's files to remove deleted data. It is delayed so that several requests
/// share one. This is the delay for an erased message, and the next constant is the delay for a
/// deleted stream.
const ERASE_MESSAGE_AFTER: Duration = Duration::from_millis(100);
pub(crate) const ERASE_STREAM_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct MemberTable<O> {
    shard: ShardId,
    all: BTreeMap<u64, MemberSlot<O>>,
    /// The members with something to write, by stream. Those in `urgent_queue` keep an old file
    /// from being retired, and the rest are in `queue`.
    urgent: VecDeque<u64>,
    queue: VecDeque<u64>,
    /// The states in the batch in flight.
    sent: Vec<StateInFlight>,
    /// The latest stamp. Stamps order a member's records across all WALs.
    pub(crate) clock: u64,
    /// Earlier runs have not been superseded yet, so `End` records must be kept.
    keeps_ends: bool,
    /// When an erasure is due, and when an erasure for deleted streams is due. The latter may be
    /// postponed.
    pub(crate) erase_at: Now,
    pub(crate) erase_deleted_at: Now,
    pub(crate) live_bytes: u64,
    pub(crate) rewritten_bytes: u64,
}

#[derive(Debug)]
struct MemberSlot<O> {
    log: MemberLog,
    owner: Option<O>,
    /// The number of the last update, until it is in a batch.
    number: Option<u64>,
    /// Messages to other WALs, to send once the next state is durable. `pending_replies` counts the
    /// messages that still await a response.
    notes: Vec<(ShardId, Note)>,
    awaited: u32,
    /// The owner was asked to store the entries in batches before this one. 0 if it was not asked.
    asked_before: u64,
    is_queued: bool,
    /// Whether the base (the last entry stored in segments) has advanced since it was last written.
    is_stale: bool,
    has_had_entries: bool,
    knows_fault: bool,
    /// The number of the last update, while it is being written to the early log.
    early_update: Option<u64>,
    /// The first early log batch with an update that is in no WAL batch.
    first_early_only: Option<u64>,
    /// The stamp of the last update that is not in the early log, until that update is durable.
    awaited_stamp: Option<u64>,
}

#[derive(Debug)]
struct StateInFlight {
    stream: u64,
    stamp: u64,
    number: Option<u64>,
    notes: Vec<(ShardId, Note)>,
}

impl<O: Copy> MemberSlot<O> {
    fn new(floor: u64) -> MemberSlot<O> {
        MemberSlot {
            log: MemberLog::with_floor(floor),
            owner: None,
            number: None,
            notes: Vec::new(),
            awaited: 0,
            asked_before: 0,
            is_queued: false,
            is_stale: false,
            has_had_entries: false,
            knows_fault: false,
            early_update: None,
            first_early_only: None,
            awaited_stamp: None,
        }
    }

    fn enqueue(&mut self, stream: u64, queue: &mut VecDeque<u64>) {
        if !std::mem::replace(&mut self.is_queued, true) {
            queue.push_back(stream);
        }
    }

    fn leave_before(&mut self, stream: u64, batch: u64, urgent: &mut VecDeque<u64>) {
        self.log.leave_before(batch);
        self.asked_before = 0;
        self.is_queued = true;
        urgent.push_back(stream);
    }

    fn tell(&self, stream: u64, news: MemberEvent, outputs: &mut OutputQueue<O>) {
        if let Some(owner) = self.owner {
            outputs.push(Output::MemberEvent(owner, stream, news));
        }
    }

    fn report_write_error(&mut self, stream: u64, error: FileError, outputs: &mut OutputQueue<O>) {
        if !std::mem::replace(&mut self.knows_fault, true) {
            self.tell(stream, MemberEvent::Fault(error), outputs);
        }
    }
}

impl<O: Copy> MemberTable<O> {
    pub(crate) fn new(
        shard: ShardId,
        found: Vec<(u64, Member)>,
        keeps_ends: bool,
    ) -> MemberTable<O> {
        let mut members = MemberTable {
            shard,
            all: BTreeMap::new(),
            urgent: VecDeque::new(),
            queue: VecDeque::new(),
            sent: Vec::new(),
            clock: Receipt::FOUND.stamp,
            keeps_ends,
            erase_at: Now::NEVER,
            erase_deleted_at: Now::NEVER,
            live_bytes: 0,
            rewritten_bytes: 0,
        };
        for (stream, member) in found {
            let mut slot = MemberSlot::new(0);
            slot.log.replace(Some(member));
            (slot.log.stamp, slot.has_had_entries) = (members.clock, slot.log.bytes > 0);
            members.live_bytes += slot.log.live_bytes();
            slot.enqueue(stream, &mut members.queue);
            members.all.insert(stream, slot);
        }
        members
    }

    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn has_work(&self) -> bool {
        !(self.queue.is_empty() && self.urgent.is_empty())
    }

    fn queued(&self) -> impl Iterator<Item = &MemberSlot<O>> {
        self.urgent
            .iter()
            .chain(&self.queue)
            .filter_map(|stream| self.all.get(stream))
    }

    /// Whether the early log has everything that is waiting for a batch.
    pub(crate) fn can_wait(&self) -> bool {
        self.urgent.is_empty()
            && self
                .queued()
                .all(|it| it.first_early_only.is_some() && it.awaited_stamp.is_none())
    }

    pub(crate) fn first_early_only(&self) -> Option<u64> {
        self.queued().filter_map(|it| it.first_early_only).min()
    }

    /// Handles an early log batch with these keys that has reached the kernel.
    pub(crate) fn written_early(&mut self, keys: &[Key], outputs: &mut OutputQueue<O>) {
        for key in keys.iter().filter(|key| key.is_member) {
            if let Some(slot) = self.all.get_mut(&key.stream)
                && let Some(number) = slot.early_update.take()
                && slot.awaited_stamp.is_none()
            {
                slot.tell(key.stream, MemberEvent::Written { number }, outputs);
            }
        }
    }

    /// Applies an owner's update. `next_batch` is the number of the next batch.
    pub(crate) fn update(
        &mut self,
        owner: O,
        update: Update,
        (next, fault): (u64, Option<FileError>),
        early: Option<&mut EarlyLog>,
        now: Now,
        outputs: &mut OutputQueue<O>,
    ) {
        let stream = update.stream;
        let live_bytes = &mut self.live_bytes;
        // A `Stored` update causes no write of its own.
        let is_lazy = matches!(update.change, Change::Stored { .. });
        let slot = match &update.change {
            Change::Whole { .. } | Change::End { .. } => {
                self.all.entry(stream).or_insert_with(|| {
                    let slot = MemberSlot::new(next);
                    *live_bytes += slot.log.live_bytes();
                    slot
                })
            }
            _ => match self.all.get_mut(&stream).filter(|it| !it.log.is_ended) {
                Some(slot) => slot,
                None => return assert!(is_lazy, "the first update of a member is whole"),
            },
        };
        self.live_bytes -= slot.log.live_bytes();
        let mut receipt = None;
        let mut erase_after = None;
        let mut early_batch = None;
        match update.change {
            Change::Whole { member, earlier } => {
                // The replaced entries may contain an erased message.
                erase_after = slot.has_had_entries.then_some(ERASE_STREAM_AFTER);
                slot.log.replace(Some(member));
                receipt = earlier;
            }
            Change::Append {
                state,
                after,
                entries,
                is_early,
            } => {
                if let Some(early) =
                    early.filter(|_| is_early && slot.log.has_term_and_vote_of(&state))
                {
                    early_batch = slot.log.write_early(stream, after, &entries, early, now);
                }
                slot.log.append(state, after, entries);
            }
            Change::Stored { base, head, erases } => {
                slot.log.move_base(base.0, head);
                slot.is_stale = true;
                erase_after = erases.then_some(ERASE_MESSAGE_AFTER);
            }
            Change::End { earlier } => {
                if std::mem::take(&mut slot.has_had_entries) {
                    let at = now.after(ERASE_STREAM_AFTER);
                    self.erase_deleted_at = self.erase_deleted_at.min(at);
                }
                slot.log.replace(None);
                receipt = earlier;
            }
        }
        self.live_bytes += slot.log.live_bytes();
        slot.has_had_entries |= slot.log.bytes > 0;
        slot.owner = Some(owner);
        if let Some(after) = erase_after {
            self.erase_at = self.erase_at.min(now.after(after));
        }
        if slot.asked_before > 0 && !slot.log.has_entries_before(slot.asked_before) {
            slot.leave_before(stream, slot.asked_before, &mut self.urgent);
        }
        if is_lazy {
            return;
        }
        let earlier = receipt.map_or(0, |receipt| receipt.stamp);
        self.clock = (self.clock.max(earlier) + 1).max(now.nanos());
        slot.log.stamp = self.clock;
        slot.number = Some(update.number);
        slot.early_update = early_batch.map(|_| update.number);
        slot.first_early_only = slot.first_early_only.or(early_batch);
        if early_batch.is_none() {
            slot.awaited_stamp = Some(self.clock);
        }
        if let Some(receipt) = receipt.filter(|receipt| receipt.shard != self.shard) {
            let note = Note {
                from: self.shard,
                stream,
                stamp: self.clock,
                is_answer: false,
            };
            slot.notes.push((receipt.shard, note));
            slot.awaited += 1;
        }
        slot.enqueue(stream, &mut self.queue);
        if let Some(error) = fault {
            slot.report_write_error(stream, error, outputs);
        }
    }

    pub(crate) fn hear(&mut self, note: Note, now: Now, outputs: &mut OutputQueue<O>) {
        let answer = Note {
            from: self.shard,
            is_answer: true,
            ..note
        };
        self.clock = self.clock.max(note.stamp);
        let Some(slot) = self.all.get_mut(&note.stream) else {
            if !note.is_answer {
                outputs.push(Output::Note(note.from, answer));
            }
            return;
        };
        if note.is_answer {
            slot.awaited = slot.awaited.saturating_sub(1);
            return self.drop_if_done(note.stream);
        }
        // End the member, unless its stamp shows that it has moved back here in the meantime.
        if slot.log.stamp < note.stamp {
            self.live_bytes -= slot.log.live_bytes();
            slot.log.replace(None);
            self.live_bytes += slot.log.live_bytes();
            slot.log.stamp = note.stamp - 1;
            slot.owner = None;
            if std::mem::take(&mut slot.has_had_entries) {
                self.erase_at = self.erase_at.min(now.after(ERASE_STREAM_AFTER));
            }
        }
        slot.notes.push((note.from, answer));
        slot.enqueue(note.stream, &mut self.queue);
    }

    fn drop_if_done(&mut self, stream: u64) {
        let is_done =
            |slot: &MemberSlot<O>| slot.log.is_ended && !slot.is_queued && slot.awaited == 0;
        if !self.keeps_ends
            && self.all.get(&stream).is_some_and(is_done)
            && !self.sent.iter().any(|sent| sent.stream == stream)
            && let Some(slot) = self.all.remove(&stream)
        {
            self.live_bytes -= slot.log.live_bytes();
        }
    }

    /// Drops the `End` records that are no longer needed, once earlier runs are superseded.
    pub(crate) fn drop_ends(&mut self) {
        self.keeps_ends = false;
        let ended = self.all.iter().filter(|(_, slot)| slot.log.is_ended);
        for stream in ended.map(|(stream, _)| *stream).collect::<Vec<u64>>() {
            self.drop_if_done(stream);
        }
    }

    /// Offers the members in one queue to `batch`. A member that does not fit moves to the back of
    /// the queue.
    pub(crate) fn fill(&mut self, batch: &mut Batch, is_urgent: bool) {
        let queue = if is_urgent {
            &mut self.urgent
        } else {
            &mut self.queue
        };
        for _ in 0..queue.len() {
            if batch.is_full() {
                return;
            }
            let stream = queue.pop_front().expect("the loop runs once per queued member");
            let Some(slot) = self.all.get_mut(&stream).filter(|slot| slot.is_queued) else {
                continue;
            };
            if !slot.log.write(stream, batch, &mut self.rewritten_bytes) {
                queue.push_back(stream);
                continue;
            }
            slot.is_queued = false;
            slot.is_stale = false;
            slot.first_early_only = None;
            self.sent.push(StateInFlight {
                stream,
                stamp: slot.log.stamp,
                number: slot.number.take(),
                notes: std::mem::take(&mut slot.notes),
            });
        }
    }

    /// Handles the batch in flight becoming durable.
    pub(crate) fn written(&mut self, outputs: &mut OutputQueue<O>) {
        let mut all = std::mem::take(&mut self.sent);
        for sent in all.drain(..) {
            let slot = self.all.get_mut(&sent.stream).expect("a member is kept while its state is in flight");
            slot.awaited_stamp.take_if(|stamp| *stamp <= sent.stamp);
            slot.early_update
                .take_if(|number| Some(*number) == sent.number);
            if let Some(number) = sent.number {
                let shard = self.shard;
                let stamp = sent.stamp;
                let receipt = Receipt { shard, stamp };
                slot.knows_fault = false;
                slot.tell(
                    sent.stream,
                    MemberEvent::Durable { number, receipt },
                    outputs,
                );
            }
            for (shard, note) in sent.notes {
                outputs.push(Output::Note(shard, note));
            }
            if slot.log.is_ended {
                self.drop_if_done(sent.stream);
            }
        }
        self.sent = all;
    }

    /// Reports a write error to the owners with pending updates.
    pub(crate) fn report_write_error(&mut self, error: FileError, outputs: &mut OutputQueue<O>) {
        let sent = self.sent.iter().map(|it| (it.stream, it.number.is_some()));
        let queued = self.urgent.iter().chain(&self.queue).map(|it| (*it, false));
        for (stream, is_sent) in sent.chain(queued) {
            let waits = |slot: &&mut MemberSlot<O>| is_sent || slot.number.is_some();
            if let Some(slot) = self.all.get_mut(&stream).filter(waits) {
                slot.report_write_error(stream, error, outputs);
            }
        }
    }

    /// Whether the member depends on a batch before `batch`.
    pub(crate) fn needs_before(&self, stream: u64, batch: u64) -> bool {
        let slot = self.all.get(&stream);
        slot.is_some_and(|slot| slot.log.floor < batch)
    }

    /// Starts making all members independent of the batches before `batch`. Returns the members
    /// that still depend on them, and how many of those have entries in them. If `is_urgent`, those
    /// entries are rewritten.
    pub(crate) fn leave_before(
        &mut self,
        batch: u64,
        is_urgent: bool,
        outputs: &mut OutputQueue<O>,
    ) -> (Vec<u64>, usize) {
        let mut blocking = Vec::new();
        let mut with_entries = 0;
        for (&stream, slot) in self.all.iter_mut().filter(|it| it.1.log.floor < batch) {
            blocking.push(stream);
            let has_entries = slot.log.has_entries_before(batch);
            with_entries += usize::from(has_entries);
            if has_entries && slot.asked_before != batch {
                slot.asked_before = batch;
                slot.tell(stream, MemberEvent::Store, outputs);
            }
            if is_urgent || !has_entries || slot.owner.is_none() {
                slot.leave_before(stream, batch, &mut self.urgent);
            }
        }
        (blocking, with_entries)
    }

    /// Queues the members whose base in the files is outdated.
    pub(crate) fn write_stale(&mut self) {
        for (stream, slot) in self.all.iter_mut().filter(|(_, slot)| slot.is_stale) {
            slot.enqueue(*stream, &mut self.queue);
        }
    }

    pub(crate) fn free_buffers(&mut self) {
        self.queue.shrink_to_fit();
        self.urgent.shrink_to_fit();
        self.sent.shrink_to_fit();
    }

    pub(crate) fn check_invariants(&self, oldest: u64, is_writing: bool) {
        let Self {
            all,
            urgent: own_urgent,
            queue: own_queue,
            sent,
            clock,
            live_bytes,
            // No invariants to check.
            shard: _,
            keeps_ends: _,
            erase_at: _,
            erase_deleted_at: _,
            rewritten_bytes: _,
        } = self;
        assert!(is_writing || sent.is_empty());
        for (stream, slot) in all {
            slot.log.check_invariants(oldest);
            assert!(slot.log.stamp <= *clock);
            assert!(
                slot.is_queued || slot.number.is_none() && slot.notes.is_empty(),
                "an update waits for a batch"
            );
            assert!(!slot.is_queued || own_queue.contains(stream) || own_urgent.contains(stream));
        }
        let live = all.values().map(|slot| slot.log.live_bytes());
        assert_eq!(*live_bytes, live.sum::<u64>());
    }
}
