//! The WAL's work at the end of a turn (a pass of the shard's event loop): zeroing deleted data
//! (erasure), retiring old files, writing the next batch, and handling its result. *Hot path.*

use super::{BatchInFlight, DelayedWrite, EarlierRuns, Wal};
use crate::file_ring::{FileDemand, RETRY_AFTER};
use crate::format::{Batch, BatchHeader, Key, lower_half};
use crate::member_table::Priority;
use crate::output_queue::JobPurpose;
use crate::outputs::{BLOCK, BatchWrite, Output, WalJob};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::FileError;

/// Maximum size of a batch. A larger one would delay the votes and small updates behind it.
const BATCH_BYTES_MAX: u64 = 2 << 20;
/// How long the owners of Raft members have to store their entries in segments, before the WAL
/// rewrites those entries itself.
const RETIRE_GRACE_PERIOD: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between batches that no owner is waiting for. With an interval of 1 ms, the
/// threads and interrupts of those writes cost a waiting client a quarter of its rate on two cores.
const FLUSH_INTERVAL: Duration = Duration::from_millis(5);

impl<O: Copy + Ord> Wal<O> {
    pub(super) fn next_deadline(&self) -> MonoTime {
        let retry = self
            .in_flight
            .as_ref()
            .and_then(|batch| batch.retry.as_ref());
        let removal = match self.earlier_runs {
            EarlierRuns::RemoveAt(at) => at,
            _ => MonoTime::NEVER,
        };

        let times = [
            retry.map_or(MonoTime::NEVER, |retry| retry.due_at),
            removal,
            self.erase_at(),
            self.idle_at,
            self.flush_at,
            self.early_log.next_time(),
            self.retirement.urgent_at,
            self.ring.next_time(),
            self.write_behind.next_time(),
        ];
        times.into_iter().fold(MonoTime::NEVER, MonoTime::min)
    }

    /// When the next erasure starts.
    fn erase_at(&self) -> MonoTime {
        if self.is_erasing() {
            return MonoTime::NEVER;
        }

        // Only the erasure of deleted streams waits for the cooldown.
        let members = &self.members;
        let streams = &self.write_behind;
        let deleted_at = members.erase_deleted_at.min(streams.erase_deleted_at);
        let postponed_at = deleted_at.max(self.ring.erasure_cooldown_end);
        let at = members.erase_at.min(streams.erase_at).min(postponed_at);

        if at != MonoTime::NEVER && self.is_stopping {
            return MonoTime::ZERO;
        }
        at
    }

    fn has_records(&self) -> bool {
        self.members.has_work() || self.write_behind.has_work()
    }

    fn demand(&self) -> FileDemand {
        let must_supersede = matches!(self.earlier_runs, EarlierRuns::Superseding(_));
        let is_busy = self.write_behind.is_busy(self.now) && !self.is_stopping;
        let is_empty = self.members.count() == 0 && self.write_behind.is_idle();
        FileDemand {
            live_bytes: self.members.live_bytes + self.write_behind.pending_bytes,
            needs_files: self.has_records() || must_supersede || is_busy,
            is_blocked: self.is_blocked,
            is_stopping: self.is_stopping,
            is_closing: self.is_stopping && is_empty && self.earlier_runs == EarlierRuns::Removed,
            is_writing: self.in_flight.is_some(),
        }
    }

    /// Does everything that is possible now.
    pub(super) fn advance(&mut self) {
        let next_batch = self.next_batch_number();
        self.early_log
            .write(next_batch, &self.settings, self.now, &mut self.outputs);

        // Submit the segment writes, the removal and the retry whose time has come.
        self.write_behind.tick(&self.view(), &mut self.outputs);
        if matches!(self.earlier_runs, EarlierRuns::RemoveAt(at) if at <= self.now) {
            let run = self.settings.run;
            self.outputs
                .push_job(JobPurpose::RemoveEarlier, WalJob::RemoveEarlier { run });
            self.earlier_runs = EarlierRuns::BeingRemoved;
        }
        if let Some(batch) = &mut self.in_flight
            && let Some(retry) = batch.retry.take_if(|retry| retry.due_at <= self.now)
        {
            self.outputs.push(Output::BatchWrite(retry.write));
        }

        self.try_write_batch();
        self.update_write_error();
    }

    /// Maintains the files, and starts the next batch if it is due and possible.
    fn try_write_batch(&mut self) {
        self.flush_at = MonoTime::NEVER;

        // A pass that writes nothing may have discovered that it needs a file, or may have emptied
        // a queue. The next pass acts on that.
        let backlog = |wal: &Self| {
            (
                wal.is_blocked,
                wal.ring.blocked_record_bytes,
                wal.has_records(),
            )
        };
        for _ in 0..3 {
            self.maintain_files();
            if self.in_flight.is_some() {
                return;
            }

            let flush_at = self.batch_started_at.after(FLUSH_INTERVAL);
            if self.now < flush_at && self.can_delay_sync() {
                self.flush_at = flush_at;
                return;
            }

            let backlog_before = backlog(self);
            self.write_batch();
            if self.in_flight.is_some() || backlog(self) == backlog_before {
                return;
            }
        }
    }

    /// Whether the early log has all records that are waiting for a batch.
    fn can_delay_sync(&self) -> bool {
        self.early_log.has_unflushed()
            && !self.early_log.is_closing()
            && self.members.can_delay_sync()
            && self.write_behind.can_delay_sync()
    }

    /// The last early log batch whose records are all in WAL batches.
    fn last_early_in_batches(&self) -> u64 {
        let last = self.early_log.last_batch();
        if !self.early_log.has_unflushed() {
            return last;
        }

        let of_members = self.members.first_early_only();
        let of_streams = self.write_behind.first_early_only();
        let first_missing = of_members.into_iter().chain(of_streams).min();
        first_missing.map_or(last, |first| last.min(first - 1))
    }

    /// Advances erasures, the early log's files, and the rotation and retirement of the ring.
    fn maintain_files(&mut self) {
        if self.in_flight.is_none() && !self.has_records() {
            self.early_log.mark_flushed(self.early_log.last_batch());
        }

        // When an erasure completes, the operations that waited for it may request the next one.
        loop {
            if self.erase_at() <= self.now {
                self.start_erasure();
            }

            let demand = self.demand();
            let was_erasing = self.is_erasing();
            let unflushed = &self.write_behind.unflushed;
            self.early_log
                .maintain(unflushed, self.now, &mut self.outputs);
            self.is_erasing_early_log &= self.early_log.is_closing();

            let is_in_use = demand.needs_files || self.ring.first_batch() > 0;
            let is_finishing = demand.is_closing && self.ring.capacity().is_some();
            if self.in_flight.is_none() && is_in_use && !is_finishing {
                self.ring
                    .rotate(self.next_batch_number(), demand.live_bytes, self.now);
            }
            self.ring.maintain(demand, self.now, &mut self.outputs);
            self.retire(demand);

            if !was_erasing || self.is_erasing() {
                return;
            }
            self.erasure_error = None;
            self.write_behind
                .step_waiting(&self.view(), &mut self.outputs);
        }
    }

    /// Starts one erasure for all requests, including those that are not due yet.
    fn start_erasure(&mut self) {
        self.members.erase_at = MonoTime::NEVER;
        self.members.erase_deleted_at = MonoTime::NEVER;
        self.write_behind.erase_at = MonoTime::NEVER;
        self.write_behind.erase_deleted_at = MonoTime::NEVER;

        self.ring.start_erasure(self.now);
        self.early_log.close();
        self.is_erasing_early_log = true;
    }

    /// Starts or escalates the retirement of old files, by asking members and streams to stop
    /// depending on their batches.
    fn retire(&mut self, demand: FileDemand) {
        let target = self.ring.retirement_target(demand).unwrap_or_default();
        let is_new = target.first_kept > self.retirement.first_kept;
        let is_in_grace_period = self.retirement.urgent_at != MonoTime::NEVER;
        let is_urgent =
            target.is_urgent || self.is_stopping || self.retirement.urgent_at <= self.now;
        if !(is_new || is_in_grace_period && is_urgent) {
            return;
        }

        let first_kept = target.first_kept.max(self.retirement.first_kept);
        self.retirement.first_kept = first_kept;
        let mut blockers =
            self.members
                .release_batches_before(first_kept, is_urgent, &mut self.outputs);

        // Streams see `first_kept` in the view, and start writing to their segments.
        let view = self.view();
        self.write_behind
            .update_active(&view, &mut self.outputs, |stream, deferred| {
                if deferred.needs_batch_before(first_kept) {
                    blockers.keys.push(Key {
                        stream,
                        is_member: false,
                    });
                    blockers.with_data += 1;
                    if is_urgent {
                        deferred.relog_pending(&view);
                    }
                }
            });

        if is_new {
            self.ring.forced_streams = blockers.with_data;
        }
        self.retirement.urgent_at = if is_urgent || blockers.keys.is_empty() {
            MonoTime::NEVER
        } else {
            self.now.after(RETIRE_GRACE_PERIOD)
        };
        self.retirement.blocking = blockers.keys;
    }

    /// Drops the blockers that have released their batches. Returns the oldest batch that is still
    /// needed, apart from those being written or filled.
    fn advance_retirement(&mut self) -> u64 {
        let first_kept = self.retirement.first_kept;
        while let Some(key) = self.retirement.blocking.last() {
            let is_needed = if key.is_member {
                self.members.needs_batch_before(key.stream, first_kept)
            } else {
                self.write_behind.needs_batch_before(key.stream, first_kept)
            };
            if is_needed {
                return self.durable_header.oldest.max(self.ring.first_batch());
            }
            self.retirement.blocking.pop();
        }

        // Nothing blocks the retirement.
        self.retirement.urgent_at = MonoTime::NEVER;
        first_kept.max(self.ring.first_batch())
    }

    /// Forgets the members of earlier runs that have been rewritten. Returns whether all are.
    fn advance_superseding(&mut self) -> bool {
        let EarlierRuns::Superseding(unwritten) = &mut self.earlier_runs else {
            return self.durable_header.supersedes;
        };
        let is_written = |stream: &mut u64| !self.members.needs_batch_before(*stream, 1);
        while unwritten.pop_if(is_written).is_some() {}
        unwritten.is_empty()
    }

    /// Fills a batch, and submits it if there is a reason to write and space to do so.
    fn write_batch(&mut self) {
        let supersedes = self.advance_superseding();
        let is_idle = self.idle_at <= self.now || self.is_stopping;
        if self.idle_at <= self.now {
            self.idle_at = MonoTime::NEVER;
        }

        let number = self.next_batch_number();
        let capacity = self.ring.capacity();
        let batch = self.has_records().then(|| self.fill(number, capacity));
        self.ring.blocked_record_bytes = batch
            .as_ref()
            .map_or(0, |batch| batch.rejected_bytes as u64);
        let has_records = batch.as_ref().is_some_and(|batch| !batch.keys.is_empty());

        let oldest = self.advance_retirement();
        let spares = if self.demand().is_closing {
            0
        } else {
            self.ring.spares_mask(oldest)
        };

        // Some batches are needed even without records. An additional batch proves that the last
        // one was durable, even after a power loss. Early acknowledgements require that the WAL has
        // a first batch, which large commit batches (bursts) never cause because they bypass it.
        let must_supersede = supersedes != self.durable_header.supersedes;
        let is_needed = must_supersede
            || is_idle && !self.keys.is_empty()
            || number == 1 && self.write_behind.has_bursts;
        let is_due = match capacity {
            None => false,
            Some(_) if has_records || self.ring.would_free_file(spares, oldest) => true,
            // The last block is reserved for the batch that lists a spare.
            Some(0) if !self.is_stopping => false,
            Some(_) => is_needed || self.ring.has_blocked_removal(),
        };
        self.is_blocked = !is_due && (self.has_records() || must_supersede);

        if !is_due {
            if let Some(batch) = batch {
                self.buffer = batch.into_buffer();
            }
            if self.idle_at == MonoTime::NEVER {
                self.buffer = Vec::new();
                self.members.free_buffers();
            }
            return;
        }

        let batch = batch.unwrap_or_else(|| self.start_batch(number, 0));
        assert!(
            (self.durable_header.oldest..=number).contains(&oldest),
            "a batch needs no retired one"
        );
        let header = BatchHeader {
            number,
            oldest,
            spares,
            stamp: self.members.last_stamp,
            supersedes,
            has_end_block: true,
            page_cache: lower_half(self.settings.page_cache),
        };
        self.submit_batch(batch, header);
    }

    fn submit_batch(&mut self, mut batch: Batch, header: BatchHeader) {
        self.keys.clone_from(&batch.keys);
        batch.finish(header, &self.settings);
        let (file, offset) = self.ring.allocate(batch.bytes() as u64, header.spares);
        self.outputs
            .push(Output::BatchWrite(batch.into_write(file, offset)));

        self.idle_at = MonoTime::NEVER;
        self.batch_started_at = self.now;
        self.in_flight = Some(BatchInFlight {
            header,
            early_batch_covered: self.last_early_in_batches(),
            error: None,
            retry: None,
        });
    }

    fn start_batch(&mut self, number: u64, capacity: u64) -> Batch {
        let capacity = usize::try_from(capacity).expect("a batch fits into memory");
        let buffer = std::mem::take(&mut self.buffer);
        Batch::new(number, capacity, &self.keys, buffer)
    }

    fn fill(&mut self, number: u64, capacity: Option<u64>) -> Batch {
        // A single record may exceed the usual limit.
        let blocked_record_capacity =
            (self.ring.blocked_record_bytes + BLOCK as u64).next_multiple_of(BLOCK as u64);
        let capacity = capacity
            .unwrap_or(0)
            .min(BATCH_BYTES_MAX.max(blocked_record_capacity));
        let mut batch = self.start_batch(number, capacity);

        self.members.fill(&mut batch, Priority::Urgent);

        // Alternate the order, so that neither members nor streams starve when batches are full.
        if number.is_multiple_of(2) {
            self.members.fill(&mut batch, Priority::Normal);
        }
        self.write_behind.fill(&mut batch, &self.view());
        if !number.is_multiple_of(2) {
            self.members.fill(&mut batch, Priority::Normal);
        }
        batch
    }

    pub(super) fn handle_batch_durable(&mut self, write: BatchWrite) {
        let batch = self.in_flight.take().expect("a batch is in flight");
        self.durable_header = batch.header;
        self.early_log.mark_flushed(batch.early_batch_covered);
        self.metrics.batches += 1;
        self.metrics.written_bytes += write.bytes().len() as u64;
        self.buffer = write.buffer;
        self.write_error = None;
        self.idle_at = self.now.after(IDLE_TIMEOUT);

        self.ring.handle_batch_durable(self.durable_header.oldest);
        self.members.handle_batch_durable(&mut self.outputs);
        if self.durable_header.supersedes
            && matches!(self.earlier_runs, EarlierRuns::Superseding(_))
        {
            self.earlier_runs = EarlierRuns::RemoveAt(MonoTime::ZERO);
            self.members.drop_end_records();
        }

        let view = self.view();
        self.write_behind
            .handle_batch_written(&self.keys, &view, &mut self.outputs);
        self.write_behind.step_waiting(&view, &mut self.outputs);
    }

    /// Handles a failed write. The batch is rewritten unchanged, in another file if there is one.
    /// The first retry is immediate, and later ones are delayed.
    pub(super) fn handle_batch_failed(&mut self, mut write: BatchWrite, error: FileError) {
        let in_flight = self.in_flight.as_mut().expect("a batch is in flight");
        let number = in_flight.header.number;
        let bytes = write.bytes().len() as u64;
        if let Some(location) = self.ring.reallocate(number, bytes, self.now) {
            (write.file, write.offset) = location;
        }

        if in_flight.error.replace(error).is_none() {
            self.outputs.push(Output::BatchWrite(write));
        } else {
            let due_at = self.now.after(RETRY_AFTER);
            in_flight.retry = Some(DelayedWrite { write, due_at });
        }
    }

    /// Determines whether the WAL can write, and notifies the owners when it stops being able to.
    fn update_write_error(&mut self) {
        let had_error = self.write_error.is_some();
        self.write_error = match &self.in_flight {
            Some(batch) if batch.retry.is_some() => batch.error,
            Some(_) => self.write_error,
            None if self.is_blocked => self.ring.allocation_error(),
            None => None,
        };

        if !had_error && let Some(error) = self.write_error {
            self.members.report_write_error(error, &mut self.outputs);
            self.write_behind
                .update_active(&self.view(), &mut self.outputs, |_, _| {});
        }
    }
}
