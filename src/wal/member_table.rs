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
use crate::outputs::{MemberEvent, Output, WalMessage};
use crate::raft_update::{Member, MemberChange, MemberUpdate, Receipt};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_log::FileError;

/// An erasure zeroes the WAL's files to remove deleted data. It is delayed so that several requests
/// share one. This is the delay for an erased message, and the next constant is the delay for a
/// deleted stream.
const MESSAGE_ERASE_DELAY: Duration = Duration::from_millis(100);
pub(crate) const STREAM_ERASE_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct MemberTable<O> {
    shard: ShardId,
    slots: BTreeMap<u64, MemberSlot<O>>,
    /// The members with something to write, by stream. Those in `urgent_queue` keep an old file
    /// from being retired, and the rest are in `queue`.
    urgent_queue: VecDeque<u64>,
    queue: VecDeque<u64>,
    /// The states in the batch in flight.
    in_flight: Vec<StateInFlight>,
    /// The latest stamp. Stamps order a member's records across all WALs.
    pub(crate) last_stamp: u64,
    /// Earlier runs have not been superseded yet, so `End` records must be kept.
    keep_end_records: bool,
    /// When an erasure is due, and when an erasure for deleted streams is due. The latter may be
    /// postponed.
    pub(crate) erase_at: MonoTime,
    pub(crate) erase_deleted_at: MonoTime,
    pub(crate) live_bytes: u64,
    pub(crate) rewritten_bytes: u64,
}

#[derive(Debug)]
struct MemberSlot<O> {
    log: MemberLog,
    owner: Option<O>,
    /// The number of the last update, until it is in a batch.
    pending_update: Option<u64>,
    /// Messages to other WALs, to send once the next state is durable. `pending_replies` counts the
    /// messages that still await a response.
    outgoing: Vec<(ShardId, WalMessage)>,
    pending_replies: u32,
    /// The owner was asked to store the entries in batches before this one. 0 if it was not asked.
    store_requested_before: u64,
    is_queued: bool,
    /// Whether the base (the last entry stored in segments) has advanced since it was last written.
    has_stale_base: bool,
    has_had_entries: bool,
    is_error_reported: bool,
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
    update_number: Option<u64>,
    outgoing: Vec<(ShardId, WalMessage)>,
}

/// Selects one of the two queues of members.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Priority {
    /// The members that keep an old file from being retired.
    Urgent,
    Normal,
}

/// The state of the WAL's writer when an update arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriterStatus {
    /// The number of the next batch.
    pub(crate) next_batch: u64,
    pub(crate) write_error: Option<FileError>,
}

/// The members and streams that keep old batches from being retired.
#[derive(Debug, Default)]
pub(crate) struct Blockers {
    pub(crate) keys: Vec<Key>,
    /// How many of them have entries or pending bytes in those batches.
    pub(crate) with_data: usize,
}

impl<O: Copy> MemberSlot<O> {
    fn new(oldest_needed: u64) -> MemberSlot<O> {
        MemberSlot {
            log: MemberLog::with_oldest_needed(oldest_needed),
            owner: None,
            pending_update: None,
            outgoing: Vec::new(),
            pending_replies: 0,
            store_requested_before: 0,
            is_queued: false,
            has_stale_base: false,
            has_had_entries: false,
            is_error_reported: false,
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

    /// Queues the member to rewrite everything that depends on the batches before `batch`.
    fn release_batches_before(&mut self, stream: u64, batch: u64, urgent: &mut VecDeque<u64>) {
        self.log.rewrite_before_batch(batch);
        self.store_requested_before = 0;
        self.is_queued = true;
        urgent.push_back(stream);
    }

    fn notify(&self, stream: u64, event: MemberEvent, outputs: &mut OutputQueue<O>) {
        if let Some(owner) = self.owner {
            outputs.push(Output::MemberEvent(owner, stream, event));
        }
    }

    fn report_write_error(&mut self, stream: u64, error: FileError, outputs: &mut OutputQueue<O>) {
        if !std::mem::replace(&mut self.is_error_reported, true) {
            self.notify(stream, MemberEvent::WriteError(error), outputs);
        }
    }
}

impl<O: Copy> MemberTable<O> {
    pub(crate) fn new(
        shard: ShardId,
        recovered: Vec<(u64, Member)>,
        keep_end_records: bool,
    ) -> MemberTable<O> {
        let mut members = MemberTable {
            shard,
            slots: BTreeMap::new(),
            urgent_queue: VecDeque::new(),
            queue: VecDeque::new(),
            in_flight: Vec::new(),
            last_stamp: Receipt::RECOVERED.stamp,
            keep_end_records,
            erase_at: MonoTime::NEVER,
            erase_deleted_at: MonoTime::NEVER,
            live_bytes: 0,
            rewritten_bytes: 0,
        };

        for (stream, member) in recovered {
            let mut slot = MemberSlot::new(0);
            slot.log.replace(Some(member));
            slot.log.stamp = members.last_stamp;
            slot.has_had_entries = slot.log.entry_bytes > 0;
            members.live_bytes += slot.log.live_bytes();
            slot.enqueue(stream, &mut members.queue);
            members.slots.insert(stream, slot);
        }
        members
    }

    pub(crate) fn count(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn has_work(&self) -> bool {
        !(self.queue.is_empty() && self.urgent_queue.is_empty())
    }

    fn queued(&self) -> impl Iterator<Item = &MemberSlot<O>> {
        self.urgent_queue
            .iter()
            .chain(&self.queue)
            .filter_map(|stream| self.slots.get(stream))
    }

    /// Whether the early log has everything that is waiting for a batch.
    pub(crate) fn can_delay_sync(&self) -> bool {
        self.urgent_queue.is_empty()
            && self
                .queued()
                .all(|slot| slot.first_early_only.is_some() && slot.awaited_stamp.is_none())
    }

    pub(crate) fn first_early_only(&self) -> Option<u64> {
        self.queued().filter_map(|slot| slot.first_early_only).min()
    }

    /// Handles an early log batch with these keys that has reached the kernel.
    pub(crate) fn handle_early_written(&mut self, keys: &[Key], outputs: &mut OutputQueue<O>) {
        for key in keys.iter().filter(|key| key.is_member) {
            if let Some(slot) = self.slots.get_mut(&key.stream)
                && let Some(number) = slot.early_update.take()
                && slot.awaited_stamp.is_none()
            {
                slot.notify(key.stream, MemberEvent::Written { number }, outputs);
            }
        }
    }

    /// Applies an owner's update.
    pub(crate) fn update(
        &mut self,
        owner: O,
        update: MemberUpdate,
        writer: WriterStatus,
        early: Option<&mut EarlyLog>,
        now: MonoTime,
        outputs: &mut OutputQueue<O>,
    ) {
        let stream = update.stream;
        // A `Stored` update causes no write of its own.
        let is_lazy = matches!(update.change, MemberChange::Stored { .. });
        let slot = match &update.change {
            MemberChange::Replace { .. } | MemberChange::End { .. } => {
                self.slots.entry(stream).or_insert_with(|| {
                    let slot = MemberSlot::new(writer.next_batch);
                    self.live_bytes += slot.log.live_bytes();
                    slot
                })
            }
            _ => match self.slots.get_mut(&stream) {
                Some(slot) if !slot.log.is_ended => slot,
                _ => return assert!(is_lazy, "the first update of a member is whole"),
            },
        };

        // Apply the change in memory, and schedule the erasure of deleted data.
        self.live_bytes -= slot.log.live_bytes();
        let mut receipt = None;
        let mut early_batch = None;
        match update.change {
            MemberChange::Replace { member, previous } => {
                // The replaced entries may contain an erased message.
                if slot.has_had_entries {
                    self.erase_at = self.erase_at.min(now.after(STREAM_ERASE_DELAY));
                }
                slot.log.replace(Some(member));
                receipt = previous;
            }
            MemberChange::Append {
                state,
                after,
                entries,
                is_early,
            } => {
                if is_early
                    && slot.log.has_term_and_vote_of(&state)
                    && let Some(early) = early
                {
                    early_batch = slot.log.write_early(stream, after, &entries, early, now);
                }
                slot.log.append(state, after, entries);
            }
            MemberChange::Stored {
                base: (index, _),
                head,
                erases,
            } => {
                slot.log.advance_base(index, head);
                slot.has_stale_base = true;
                if erases {
                    self.erase_at = self.erase_at.min(now.after(MESSAGE_ERASE_DELAY));
                }
            }
            MemberChange::End { previous } => {
                if std::mem::take(&mut slot.has_had_entries) {
                    let at = now.after(STREAM_ERASE_DELAY);
                    self.erase_deleted_at = self.erase_deleted_at.min(at);
                }
                slot.log.replace(None);
                receipt = previous;
            }
        }
        self.live_bytes += slot.log.live_bytes();
        slot.has_had_entries |= slot.log.entry_bytes > 0;
        slot.owner = Some(owner);

        // Once the owner has stored the entries that it was asked to, their file can be retired.
        let requested = slot.store_requested_before;
        if requested > 0 && !slot.log.has_entries_before(requested) {
            slot.release_batches_before(stream, requested, &mut self.urgent_queue);
        }
        if is_lazy {
            return;
        }

        // The new stamp exceeds all of the member's stamps, including those on its previous shard.
        let previous_stamp = receipt.map_or(0, |receipt| receipt.stamp);
        self.last_stamp = (self.last_stamp.max(previous_stamp) + 1).max(now.nanos());
        slot.log.stamp = self.last_stamp;
        slot.pending_update = Some(update.number);
        slot.early_update = early_batch.map(|_| update.number);
        slot.first_early_only = slot.first_early_only.or(early_batch);
        if early_batch.is_none() {
            slot.awaited_stamp = Some(self.last_stamp);
        }

        // Ask the WAL of the previous shard to end the member, once this update is durable.
        if let Some(receipt) = receipt
            && receipt.shard != self.shard
        {
            let message = WalMessage {
                from: self.shard,
                stream,
                stamp: self.last_stamp,
                is_response: false,
            };
            slot.outgoing.push((receipt.shard, message));
            slot.pending_replies += 1;
        }

        slot.enqueue(stream, &mut self.queue);
        if let Some(error) = writer.write_error {
            slot.report_write_error(stream, error, outputs);
        }
    }

    /// Handles another WAL's request to end a member that has moved there, or its response to such
    /// a request.
    pub(crate) fn handle_message(
        &mut self,
        message: WalMessage,
        now: MonoTime,
        outputs: &mut OutputQueue<O>,
    ) {
        let response = WalMessage {
            from: self.shard,
            is_response: true,
            ..message
        };
        self.last_stamp = self.last_stamp.max(message.stamp);

        let Some(slot) = self.slots.get_mut(&message.stream) else {
            if !message.is_response {
                outputs.push(Output::Message(message.from, response));
            }
            return;
        };

        if message.is_response {
            slot.pending_replies = slot.pending_replies.saturating_sub(1);
            return self.drop_if_done(message.stream);
        }

        // End the member, unless its stamp shows that it has moved back here in the meantime.
        if slot.log.stamp < message.stamp {
            self.live_bytes -= slot.log.live_bytes();
            slot.log.replace(None);
            self.live_bytes += slot.log.live_bytes();
            slot.log.stamp = message.stamp - 1;
            slot.owner = None;
            if std::mem::take(&mut slot.has_had_entries) {
                self.erase_at = self.erase_at.min(now.after(STREAM_ERASE_DELAY));
            }
        }

        slot.outgoing.push((message.from, response));
        slot.enqueue(message.stream, &mut self.queue);
    }

    /// Forgets a member that has ended, unless its `End` record is still needed.
    fn drop_if_done(&mut self, stream: u64) {
        if !self.keep_end_records
            && let Some(slot) = self.slots.get(&stream)
            && slot.log.is_ended
            && !slot.is_queued
            && slot.pending_replies == 0
            && !self.in_flight.iter().any(|state| state.stream == stream)
        {
            self.live_bytes -= slot.log.live_bytes();
            self.slots.remove(&stream);
        }
    }

    /// Drops the `End` records that are no longer needed, once earlier runs are superseded.
    pub(crate) fn drop_end_records(&mut self) {
        self.keep_end_records = false;
        let ended = self.slots.iter().filter(|(_, slot)| slot.log.is_ended);
        for stream in ended.map(|(stream, _)| *stream).collect::<Vec<u64>>() {
            self.drop_if_done(stream);
        }
    }

    /// Offers the members in one queue to `batch`. A member that does not fit moves to the back of
    /// the queue.
    pub(crate) fn fill(&mut self, batch: &mut Batch, priority: Priority) {
        let queue = match priority {
            Priority::Urgent => &mut self.urgent_queue,
            Priority::Normal => &mut self.queue,
        };

        for _ in 0..queue.len() {
            if batch.is_full() {
                return;
            }

            let stream = queue
                .pop_front()
                .expect("the loop runs once per queued member");
            let Some(slot) = self.slots.get_mut(&stream).filter(|slot| slot.is_queued) else {
                continue;
            };
            if !slot.log.write(stream, batch, &mut self.rewritten_bytes) {
                queue.push_back(stream);
                continue;
            }

            slot.is_queued = false;
            slot.has_stale_base = false;
            slot.first_early_only = None;
            self.in_flight.push(StateInFlight {
                stream,
                stamp: slot.log.stamp,
                update_number: slot.pending_update.take(),
                outgoing: std::mem::take(&mut slot.outgoing),
            });
        }
    }

    /// Handles the batch in flight becoming durable.
    pub(crate) fn handle_batch_durable(&mut self, outputs: &mut OutputQueue<O>) {
        let mut in_flight = std::mem::take(&mut self.in_flight);
        for state in in_flight.drain(..) {
            let StateInFlight { stream, stamp, .. } = state;
            let slot = self
                .slots
                .get_mut(&stream)
                .expect("a member is kept while its state is in flight");
            slot.awaited_stamp.take_if(|awaited| *awaited <= stamp);
            if slot.early_update == state.update_number {
                slot.early_update = None;
            }

            if let Some(number) = state.update_number {
                let shard = self.shard;
                let receipt = Receipt { shard, stamp };
                slot.is_error_reported = false;
                slot.notify(stream, MemberEvent::Durable { number, receipt }, outputs);
            }
            for (shard, message) in state.outgoing {
                outputs.push(Output::Message(shard, message));
            }

            if slot.log.is_ended {
                self.drop_if_done(stream);
            }
        }
        self.in_flight = in_flight;
    }

    /// Reports a write error to the owners with pending updates.
    pub(crate) fn report_write_error(&mut self, error: FileError, outputs: &mut OutputQueue<O>) {
        for state in &self.in_flight {
            if let Some(slot) = self.slots.get_mut(&state.stream)
                && (state.update_number.is_some() || slot.pending_update.is_some())
            {
                slot.report_write_error(state.stream, error, outputs);
            }
        }

        for &stream in self.urgent_queue.iter().chain(&self.queue) {
            if let Some(slot) = self.slots.get_mut(&stream)
                && slot.pending_update.is_some()
            {
                slot.report_write_error(stream, error, outputs);
            }
        }
    }

    /// Whether the member depends on a batch before `batch`.
    pub(crate) fn needs_batch_before(&self, stream: u64, batch: u64) -> bool {
        let slot = self.slots.get(&stream);
        slot.is_some_and(|slot| slot.log.oldest_needed < batch)
    }

    /// Starts making all members independent of the batches before `batch`. Returns the members
    /// that still depend on them. If `is_urgent`, their entries in those batches are rewritten.
    pub(crate) fn release_batches_before(
        &mut self,
        batch: u64,
        is_urgent: bool,
        outputs: &mut OutputQueue<O>,
    ) -> Blockers {
        let mut blockers = Blockers::default();
        for (&stream, slot) in &mut self.slots {
            if slot.log.oldest_needed >= batch {
                continue;
            }
            let has_entries = slot.log.has_entries_before(batch);
            blockers.keys.push(Key {
                stream,
                is_member: true,
            });
            blockers.with_data += usize::from(has_entries);

            // Entries that the owner stores in its segments need no rewrite.
            if has_entries && slot.store_requested_before != batch {
                slot.store_requested_before = batch;
                slot.notify(stream, MemberEvent::StoreRequested, outputs);
            }
            if is_urgent || !has_entries || slot.owner.is_none() {
                slot.release_batches_before(stream, batch, &mut self.urgent_queue);
            }
        }
        blockers
    }

    /// Queues the members whose base in the files is outdated.
    pub(crate) fn enqueue_stale(&mut self) {
        for (&stream, slot) in &mut self.slots {
            if slot.has_stale_base {
                slot.enqueue(stream, &mut self.queue);
            }
        }
    }

    pub(crate) fn free_buffers(&mut self) {
        self.queue.shrink_to_fit();
        self.urgent_queue.shrink_to_fit();
        self.in_flight.shrink_to_fit();
    }

    pub(crate) fn check_invariants(&self, oldest: u64, is_writing: bool) {
        let Self {
            slots,
            urgent_queue: urgent,
            queue,
            in_flight,
            last_stamp,
            live_bytes,
            // No invariants to check.
            shard: _,
            keep_end_records: _,
            erase_at: _,
            erase_deleted_at: _,
            rewritten_bytes: _,
        } = self;

        assert!(is_writing || in_flight.is_empty());
        for (stream, slot) in slots {
            slot.log.check_invariants(oldest);
            assert!(slot.log.stamp <= *last_stamp);
            assert!(
                slot.is_queued || slot.pending_update.is_none() && slot.outgoing.is_empty(),
                "an update waits for a batch"
            );
            assert!(!slot.is_queued || queue.contains(stream) || urgent.contains(stream));
        }
        let live = slots.values().map(|slot| slot.log.live_bytes());
        assert_eq!(*live_bytes, live.sum::<u64>());
    }
}
