//! The Raft members of a WAL: their updates, their news, and their way to other shards. *Hot path.*
//!
//! When the first update on a new shard is durable, a note asks the earlier WAL to end the member
//! there, and that answers when its `End` record is durable.
//!
//! Invariant: an `End` record is written again as long as another WAL or an earlier run may have a
//! state that it must override.

use crate::format::Batch;
use crate::member_log::Kept;
use crate::output::{News, Note, Output};
use crate::output_queue::Outputs;
use crate::raft_update::{Change, Member, Receipt, Update};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_log::FileError;

/// Erasures within these times share their work: of messages, and of streams that are gone.
const ERASE_MESSAGE_AFTER: Duration = Duration::from_millis(100);
pub(crate) const ERASE_STREAM_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Members<O> {
    shard: ShardId,
    all: BTreeMap<u64, Seat<O>>,
    /// The members with something to write. Those in `urgent` keep a file from being retired.
    urgent: VecDeque<u64>,
    queue: VecDeque<u64>,
    /// The states in the batch that is out.
    sent: Vec<Sent>,
    /// The latest stamp.
    pub(crate) clock: u64,
    /// Earlier runs count still.
    keeps_ends: bool,
    /// When an erasure is due, and when one for deleted streams is, which may be put off.
    pub(crate) erase_at: Now,
    pub(crate) erase_deleted_at: Now,
    pub(crate) live_bytes: u64,
    pub(crate) rewritten_bytes: u64,
}

#[derive(Debug)]
struct Seat<O> {
    kept: Kept,
    owner: Option<O>,
    /// The last update that no batch has.
    number: Option<u64>,
    /// Notes to send when the next state is durable, and the count of those without an answer.
    notes: Vec<(ShardId, Note)>,
    awaited: u32,
    /// Its owner was asked to store the entries in batches before this one, or it is 0.
    asked_before: u64,
    is_queued: bool,
    /// The files have an older base.
    is_stale: bool,
    has_had_entries: bool,
    knows_fault: bool,
}

#[derive(Debug)]
struct Sent {
    stream: u64,
    stamp: u64,
    number: Option<u64>,
    notes: Vec<(ShardId, Note)>,
}

impl<O: Copy> Seat<O> {
    fn new(floor: u64) -> Seat<O> {
        Seat {
            kept: Kept::with_floor(floor),
            owner: None,
            number: None,
            notes: Vec::new(),
            awaited: 0,
            asked_before: 0,
            is_queued: false,
            is_stale: false,
            has_had_entries: false,
            knows_fault: false,
        }
    }

    fn enqueue(&mut self, stream: u64, queue: &mut VecDeque<u64>) {
        if !std::mem::replace(&mut self.is_queued, true) {
            queue.push_back(stream);
        }
    }

    fn leave_before(&mut self, stream: u64, batch: u64, urgent: &mut VecDeque<u64>) {
        self.kept.leave_before(batch);
        (self.asked_before, self.is_queued) = (0, true);
        urgent.push_back(stream);
    }

    fn tell(&self, stream: u64, news: News, outputs: &mut Outputs<O>) {
        if let Some(owner) = self.owner {
            outputs.push(Output::News(owner, stream, news));
        }
    }

    fn tell_fault(&mut self, stream: u64, error: FileError, outputs: &mut Outputs<O>) {
        if !std::mem::replace(&mut self.knows_fault, true) {
            self.tell(stream, News::Fault(error), outputs);
        }
    }
}

impl<O: Copy> Members<O> {
    pub(crate) fn new(shard: ShardId, found: Vec<(u64, Member)>, keeps_ends: bool) -> Members<O> {
        let mut members = Members {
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
            let mut seat = Seat::new(0);
            seat.kept.replace(Some(member));
            (seat.kept.stamp, seat.has_had_entries) = (members.clock, seat.kept.bytes > 0);
            members.live_bytes += seat.kept.live_bytes();
            seat.enqueue(stream, &mut members.queue);
            members.all.insert(stream, seat);
        }
        members
    }

    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn has_work(&self) -> bool {
        !(self.queue.is_empty() && self.urgent.is_empty())
    }

    /// `next` is the number of the next batch.
    pub(crate) fn update(
        &mut self,
        owner: O,
        update: Update,
        (next, fault): (u64, Option<FileError>),
        now: Now,
        outputs: &mut Outputs<O>,
    ) {
        let (stream, live_bytes) = (update.stream, &mut self.live_bytes);
        let is_lazy = matches!(update.change, Change::Stored { .. });
        let seat = match &update.change {
            Change::Whole { .. } | Change::End { .. } => {
                self.all.entry(stream).or_insert_with(|| {
                    let seat = Seat::new(next);
                    *live_bytes += seat.kept.live_bytes();
                    seat
                })
            }
            _ => match self.all.get_mut(&stream).filter(|it| !it.kept.is_ended) {
                Some(seat) => seat,
                None => return assert!(is_lazy, "the first update of a member is whole"),
            },
        };
        self.live_bytes -= seat.kept.live_bytes();
        let (mut receipt, mut erase_after) = (None, None);
        match update.change {
            Change::Whole { member, earlier } => {
                // The entries that it replaces may be those of an erased message.
                erase_after = seat.has_had_entries.then_some(ERASE_STREAM_AFTER);
                seat.kept.replace(Some(member));
                receipt = earlier;
            }
            Change::Append {
                state,
                after,
                entries,
            } => seat.kept.append(state, after, entries),
            Change::Stored { base, head, erases } => {
                seat.kept.move_base(base.0, head);
                seat.is_stale = true;
                erase_after = erases.then_some(ERASE_MESSAGE_AFTER);
            }
            Change::End { earlier } => {
                if std::mem::take(&mut seat.has_had_entries) {
                    let at = now.after(ERASE_STREAM_AFTER);
                    self.erase_deleted_at = self.erase_deleted_at.min(at);
                }
                seat.kept.replace(None);
                receipt = earlier;
            }
        }
        self.live_bytes += seat.kept.live_bytes();
        seat.has_had_entries |= seat.kept.bytes > 0;
        seat.owner = Some(owner);
        if let Some(after) = erase_after {
            self.erase_at = self.erase_at.min(now.after(after));
        }
        if seat.asked_before > 0 && !seat.kept.has_entries_before(seat.asked_before) {
            seat.leave_before(stream, seat.asked_before, &mut self.urgent);
        }
        if is_lazy {
            return;
        }
        let earlier = receipt.map_or(0, |receipt| receipt.stamp);
        self.clock = (self.clock.max(earlier) + 1).max(now.nanos());
        (seat.kept.stamp, seat.number) = (self.clock, Some(update.number));
        if let Some(receipt) = receipt.filter(|receipt| receipt.shard != self.shard) {
            let note = Note {
                from: self.shard,
                stream,
                stamp: self.clock,
                is_answer: false,
            };
            seat.notes.push((receipt.shard, note));
            seat.awaited += 1;
        }
        seat.enqueue(stream, &mut self.queue);
        if let Some(error) = fault {
            seat.tell_fault(stream, error, outputs);
        }
    }

    pub(crate) fn hear(&mut self, note: Note, now: Now, outputs: &mut Outputs<O>) {
        let answer = Note {
            from: self.shard,
            is_answer: true,
            ..note
        };
        self.clock = self.clock.max(note.stamp);
        let Some(seat) = self.all.get_mut(&note.stream) else {
            if !note.is_answer {
                outputs.push(Output::Note(note.from, answer));
            }
            return;
        };
        if note.is_answer {
            seat.awaited = seat.awaited.saturating_sub(1);
            return self.drop_if_done(note.stream);
        }
        // Otherwise the member has come back meanwhile.
        if seat.kept.stamp < note.stamp {
            self.live_bytes -= seat.kept.live_bytes();
            seat.kept.replace(None);
            self.live_bytes += seat.kept.live_bytes();
            (seat.kept.stamp, seat.owner) = (note.stamp - 1, None);
            if std::mem::take(&mut seat.has_had_entries) {
                self.erase_at = self.erase_at.min(now.after(ERASE_STREAM_AFTER));
            }
        }
        seat.notes.push((note.from, answer));
        seat.enqueue(note.stream, &mut self.queue);
    }

    fn drop_if_done(&mut self, stream: u64) {
        let is_done = |seat: &Seat<O>| seat.kept.is_ended && !seat.is_queued && seat.awaited == 0;
        if !self.keeps_ends
            && self.all.get(&stream).is_some_and(is_done)
            && !self.sent.iter().any(|sent| sent.stream == stream)
            && let Some(seat) = self.all.remove(&stream)
        {
            self.live_bytes -= seat.kept.live_bytes();
        }
    }

    /// Earlier runs count no more.
    pub(crate) fn drop_ends(&mut self) {
        self.keeps_ends = false;
        let ended = self.all.iter().filter(|(_, seat)| seat.kept.is_ended);
        for stream in ended.map(|(stream, _)| *stream).collect::<Vec<u64>>() {
            self.drop_if_done(stream);
        }
    }

    /// Offers the batch what waits in one queue. A member that does not fit goes to its end.
    pub(crate) fn fill(&mut self, batch: &mut Batch, is_urgent: bool) {
        let queue = match is_urgent {
            true => &mut self.urgent,
            false => &mut self.queue,
        };
        for _ in 0..queue.len() {
            if batch.is_full() {
                return;
            }
            let stream = queue.pop_front().expect("it was counted");
            let Some(seat) = self.all.get_mut(&stream).filter(|seat| seat.is_queued) else {
                continue;
            };
            if !seat.kept.write(stream, batch, &mut self.rewritten_bytes) {
                queue.push_back(stream);
                continue;
            }
            (seat.is_queued, seat.is_stale) = (false, false);
            self.sent.push(Sent {
                stream,
                stamp: seat.kept.stamp,
                number: seat.number.take(),
                notes: std::mem::take(&mut seat.notes),
            });
        }
    }

    /// The batch that was out is durable.
    pub(crate) fn written(&mut self, outputs: &mut Outputs<O>) {
        let mut all = std::mem::take(&mut self.sent);
        for sent in all.drain(..) {
            let seat = self.all.get_mut(&sent.stream).expect("it stays until now");
            if let Some(number) = sent.number {
                let (shard, stamp) = (self.shard, sent.stamp);
                let receipt = Receipt { shard, stamp };
                seat.knows_fault = false;
                seat.tell(sent.stream, News::Durable { number, receipt }, outputs);
            }
            for (shard, note) in sent.notes {
                outputs.push(Output::Note(shard, note));
            }
            if seat.kept.is_ended {
                self.drop_if_done(sent.stream);
            }
        }
        self.sent = all;
    }

    /// Tells the owners whose updates wait.
    pub(crate) fn tell_fault(&mut self, error: FileError, outputs: &mut Outputs<O>) {
        let sent = self.sent.iter().map(|it| (it.stream, it.number.is_some()));
        let queued = self.urgent.iter().chain(&self.queue).map(|it| (*it, false));
        for (stream, is_sent) in sent.chain(queued) {
            let waits = |seat: &&mut Seat<O>| is_sent || seat.number.is_some();
            if let Some(seat) = self.all.get_mut(&stream).filter(waits) {
                seat.tell_fault(stream, error, outputs);
            }
        }
    }

    /// Whether the member needs a batch before this one.
    pub(crate) fn needs_before(&self, stream: u64, batch: u64) -> bool {
        let seat = self.all.get(&stream);
        seat.is_some_and(|seat| seat.kept.floor < batch)
    }

    /// Begins to make all members independent of the batches before this one, and returns those
    /// that are not, and how many of them have entries there. Those are written again if it
    /// `is_urgent`.
    pub(crate) fn leave_before(
        &mut self,
        batch: u64,
        is_urgent: bool,
        outputs: &mut Outputs<O>,
    ) -> (Vec<u64>, usize) {
        let (mut blocking, mut with_entries) = (Vec::new(), 0);
        for (&stream, seat) in self.all.iter_mut().filter(|it| it.1.kept.floor < batch) {
            blocking.push(stream);
            let has_entries = seat.kept.has_entries_before(batch);
            with_entries += usize::from(has_entries);
            if has_entries && seat.asked_before != batch {
                seat.asked_before = batch;
                seat.tell(stream, News::Store, outputs);
            }
            if is_urgent || !has_entries || seat.owner.is_none() {
                seat.leave_before(stream, batch, &mut self.urgent);
            }
        }
        (blocking, with_entries)
    }

    /// Lets the files have the newest bases.
    pub(crate) fn write_stale(&mut self) {
        for (stream, seat) in self.all.iter_mut().filter(|(_, seat)| seat.is_stale) {
            seat.enqueue(*stream, &mut self.queue);
        }
    }

    pub(crate) fn free_buffers(&mut self) {
        self.queue.shrink_to_fit();
        self.urgent.shrink_to_fit();
        self.sent.shrink_to_fit();
    }

    pub(crate) fn check_invariants(&self, oldest: u64, is_writing: bool) {
        assert!(is_writing || self.sent.is_empty());
        for (stream, seat) in &self.all {
            seat.kept.check_invariants(oldest);
            assert!(seat.kept.stamp <= self.clock);
            assert!(
                seat.is_queued || seat.number.is_none() && seat.notes.is_empty(),
                "an update waits for a batch"
            );
            assert!(!seat.is_queued || self.queue.contains(stream) || self.urgent.contains(stream));
        }
        let live = self.all.values().map(|seat| seat.kept.live_bytes());
        assert_eq!(self.live_bytes, live.sum::<u64>());
    }
}
