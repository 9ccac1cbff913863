//! The WAL's work at the end of a turn (a pass of the shard's event loop): zeroing deleted data
//! (erasure), retiring old files, writing the next batch, and handling its result. *Hot path.*

use super::{BatchInFlight, EarlierRuns, Retirement, Wal};
use crate::file_ring::{FileDemand, RETRY_AFTER};
use crate::format::{Batch, Head, Key};
use crate::output_queue::ChorePurpose;
use crate::outputs::{BLOCK, Chore, Output, Write};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::FileError;

/// Maximum size of a batch. A larger one would delay the votes and small updates behind it.
const BATCH_BYTES_MAX: u64 = 2 << 20;
/// How long the owners of Raft members have to store their entries in segments, before the WAL
/// rewrites those entries itself.
const PATIENCE: Duration = Duration::from_secs(2);
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// Minimum interval between batches that no owner is waiting for. With an interval of 1 ms, the
/// threads and interrupts of those writes cost a waiting client a quarter of its rate on two cores.
const FLUSH_EVERY: Duration = Duration::from_millis(5);

impl<O: Copy + Ord> Wal<O> {
    pub(super) fn timer(&self) -> Now {
        let retry = self.in_flight.as_ref().and_then(|it| it.retry.as_ref());
        let removal = match self.earlier {
            EarlierRuns::RemoveAt(at) => at,
            _ => Now::NEVER,
        };
        let times = [
            retry.map_or(Now::NEVER, |(_, at)| *at),
            removal,
            self.erase_at(),
            self.idle_at,
            self.flush_at,
            self.early.next_time(),
            self.retirement.urgent_at,
            self.ring.next_time(),
            self.write_behind.next_time(),
        ];
        times.into_iter().fold(Now::NEVER, Now::min)
    }

    /// When the next erasure starts.
    fn erase_at(&self) -> Now {
        let members = &self.members;
        let write_behind = &self.write_behind;
        let deleted = members.erase_deleted_at.min(write_behind.erase_deleted_at);
        let deleted = deleted.max(self.ring.erasure_pause_end);
        match members.erase_at.min(write_behind.erase_at).min(deleted) {
            _ if self.is_erasing() => Now::NEVER,
            at if at != Now::NEVER && self.is_stopping => Now::ZERO,
            at => at,
        }
    }

    fn has_records(&self) -> bool {
        self.members.has_work() || self.write_behind.has_work()
    }

    fn demand(&self) -> FileDemand {
        let must_supersede = matches!(self.earlier, EarlierRuns::Counting(_));
        let is_busy = self.write_behind.is_busy(self.now) && !self.is_stopping;
        let has_nothing = self.members.count() == 0 && self.write_behind.is_idle();
        FileDemand {
            live: self.members.live_bytes + self.write_behind.bytes,
            wants_files: self.has_records() || must_supersede || is_busy,
            is_blocked: self.is_blocked,
            is_stopping: self.is_stopping,
            is_closing: self.is_stopping && has_nothing && self.earlier == EarlierRuns::Gone,
            is_writing: self.in_flight.is_some(),
        }
    }

    /// Does everything that is possible now.
    pub(super) fn advance(&mut self) {
        self.early.write(
            self.next_number(),
            &self.settings,
            self.now,
            &mut self.outputs,
        );
        self.flush_at = Now::NEVER;
        self.write_behind.tick(&self.view(), &mut self.outputs);
        if matches!(self.earlier, EarlierRuns::RemoveAt(at) if at <= self.now) {
            let run = self.settings.run;
            let outputs = &mut self.outputs;
            outputs.chore(ChorePurpose::RemoveEarlier, Chore::RemoveEarlier { run });
            self.earlier = EarlierRuns::BeingRemoved;
        }
        if let Some(in_flight) = &mut self.in_flight
            && let Some((write, _)) = in_flight.retry.take_if(|(_, at)| *at <= self.now)
        {
            self.outputs.push(Output::Write(write));
        }
        // A pass that writes nothing may have discovered that it needs a file, or may have emptied
        // a queue. The next pass acts on that.
        let mut passes = 3;
        while passes > 0 {
            self.maintain_files();
            if self.in_flight.is_some() {
                break;
            }
            if self.now < self.begun_at.after(FLUSH_EVERY) && self.can_wait() {
                self.flush_at = self.begun_at.after(FLUSH_EVERY);
                break;
            }
            let before = (self.is_blocked, self.ring.unfit, self.has_records());
            self.write_batch();
            let is_same = before == (self.is_blocked, self.ring.unfit, self.has_records());
            passes = if is_same || self.in_flight.is_some() {
                0
            } else {
                passes - 1
            };
        }
        self.note_fault();
    }

    /// Whether the early log has all records that are waiting for a batch.
    fn can_wait(&self) -> bool {
        self.early.has_unflushed()
            && !self.early.is_closing()
            && self.members.can_wait()
            && self.write_behind.can_wait()
    }

    /// The last early log batch whose records are all in WAL batches.
    fn last_early_in_batches(&self) -> u64 {
        let mut last = self.early.last();
        if self.early.has_unflushed() {
            let firsts = [
                self.members.first_early_only(),
                self.write_behind.first_early_only(),
            ];
            last = firsts
                .into_iter()
                .flatten()
                .fold(last, |last, first| last.min(first - 1));
        }
        last
    }

    fn maintain_files(&mut self) {
        if self.in_flight.is_none() && !self.has_records() {
            self.early.note_flushed(self.early.last());
        }
        loop {
            if self.erase_at() <= self.now {
                self.members.erase_at = Now::NEVER;
                self.write_behind.erase_at = Now::NEVER;
                self.members.erase_deleted_at = Now::NEVER;
                self.write_behind.erase_deleted_at = Now::NEVER;
                self.ring.begin_erasure(self.now);
                self.early.close();
                self.erases_early_log = true;
            }
            let demand = self.demand();
            let was_erasing = self.is_erasing();
            let unflushed = &self.write_behind.unflushed;
            self.early.maintain(unflushed, self.now, &mut self.outputs);
            self.erases_early_log &= self.early.is_closing();
            let has_use = demand.wants_files || self.ring.first() > 0;
            let has_end = demand.is_closing && self.ring.room().is_some();
            if self.in_flight.is_none() && has_use && !has_end {
                self.ring.rotate(self.next_number(), demand.live, self.now);
            }
            self.ring.maintain(demand, self.now, &mut self.outputs);
            self.retire(demand);
            if !was_erasing || self.is_erasing() {
                return;
            }
            self.erasure_fault = None;
            self.write_behind
                .step_waiting(&self.view(), &mut self.outputs);
        }
    }

    /// Starts or escalates the retirement of old files, by asking members and streams to stop
    /// depending on their batches.
    fn retire(&mut self, demand: FileDemand) {
        let (before, is_urgent) = self.ring.to_retire(demand).unwrap_or((0, false));
        let is_new = before > self.retirement.before;
        let is_patient = self.retirement.urgent_at != Now::NEVER;
        let is_urgent = is_urgent || self.is_stopping || self.retirement.urgent_at <= self.now;
        if !(is_new || is_patient && is_urgent) {
            return;
        }
        let before = before.max(self.retirement.before);
        self.retirement.before = before;
        let (members, mut hurried) =
            self.members
                .leave_before(before, is_urgent, &mut self.outputs);
        let key = |is_member| move |stream| Key { stream, is_member };
        let mut blocking: Vec<Key> = members.into_iter().map(key(true)).collect();
        let view = self.view();
        self.write_behind
            .change_active(&view, &mut self.outputs, |stream, own| {
                if own.needs_before(before) {
                    blocking.push(key(false)(stream));
                    hurried += 1;
                    if is_urgent {
                        own.write_again(&view);
                    }
                }
            });
        if is_new {
            self.ring.hurried = hurried;
        }
        let waits = !is_urgent && !blocking.is_empty();
        self.retirement = Retirement {
            before,
            blocking,
            urgent_at: if waits {
                self.now.after(PATIENCE)
            } else {
                Now::NEVER
            },
        };
    }

    /// The oldest batch that is still needed, apart from those being written or filled.
    fn oldest_needed(&mut self) -> u64 {
        let Retirement {
            before, blocking, ..
        } = &mut self.retirement;
        while let Some(key) = blocking.last() {
            let is_needed = if key.is_member {
                self.members.needs_before(key.stream, *before)
            } else {
                self.write_behind.needs_before(key.stream, *before)
            };
            if is_needed {
                return self.durable.oldest.max(self.ring.first());
            }
            blocking.pop();
        }
        self.retirement.urgent_at = Now::NEVER;
        self.retirement.before.max(self.ring.first())
    }

    /// Whether all members of earlier runs are in durable batches.
    fn supersedes(&mut self) -> bool {
        let EarlierRuns::Counting(unwritten) = &mut self.earlier else {
            return self.durable.supersedes;
        };
        let is_written = |stream: &mut u64| !self.members.needs_before(*stream, 1);
        while unwritten.pop_if(is_written).is_some() {}
        unwritten.is_empty()
    }

    fn write_batch(&mut self) {
        let supersedes = self.supersedes();
        let is_idle = self.idle_at <= self.now || self.is_stopping;
        if self.idle_at <= self.now {
            self.idle_at = Now::NEVER;
        }
        let number = self.next_number();
        let room = self.ring.room();
        let batch = self.has_records().then(|| self.fill(number, room));
        self.ring.unfit = batch.as_ref().map_or(0, |batch| batch.unfit as u64);
        let has_records = batch.as_ref().is_some_and(|batch| !batch.keys.is_empty());
        let oldest = self.oldest_needed();
        let spares = if self.demand().is_closing {
            0
        } else {
            self.ring.spares_with(oldest)
        };
        let must_supersede = supersedes != self.durable.supersedes;
        // An additional batch proves that the last one was durable, even after a power loss.
        let is_wanted = must_supersede || is_idle && !self.keys.is_empty();
        // Early acknowledgements require that the WAL has a first batch. Large commit batches
        // (bursts) bypass the WAL, so they would never cause one.
        let is_wanted = is_wanted || number == 1 && self.write_behind.has_bursts;
        let is_due = match room {
            None => false,
            Some(_) if has_records || self.ring.gains_by(spares, oldest) => true,
            Some(0) if !self.is_stopping => false,
            Some(_) => is_wanted || self.ring.wants_to_remove(),
        };
        self.is_blocked = !is_due && (self.has_records() || must_supersede);
        if !is_due {
            if let Some(batch) = batch {
                self.buffer = batch.into_buffer();
            }
            if self.idle_at == Now::NEVER {
                self.buffer = Vec::new();
                self.members.free_buffers();
            }
            return;
        }
        let batch = batch.unwrap_or_else(|| self.begin_batch(number, 0));
        self.keys.clone_from(&batch.keys);
        assert!(
            (self.durable.oldest..=number).contains(&oldest),
            "a batch needs no retired one"
        );
        let head = Head {
            number,
            oldest,
            spares,
            stamp: self.members.clock,
            supersedes,
            has_end_block: true,
            page_cache: crate::format::lower_half(self.settings.page_cache),
        };
        let (buffer, start) = batch.finish(head, &self.settings);
        let (file, offset) = self.ring.place((buffer.len() - start) as u64, spares);
        self.outputs.push(Output::Write(Write {
            file,
            offset,
            buffer,
            start,
        }));
        self.idle_at = Now::NEVER;
        self.begun_at = self.now;
        self.in_flight = Some(BatchInFlight {
            head,
            flushes_early: self.last_early_in_batches(),
            error: None,
            retry: None,
        });
    }

    fn begin_batch(&mut self, number: u64, room: u64) -> Batch {
        let room = usize::try_from(room).expect("a batch fits into memory");
        Batch::new(number, room, &self.keys, std::mem::take(&mut self.buffer))
    }

    fn fill(&mut self, number: u64, room: Option<u64>) -> Batch {
        let for_unfit = (self.ring.unfit + BLOCK as u64).next_multiple_of(BLOCK as u64);
        let room = room.unwrap_or(0).min(BATCH_BYTES_MAX.max(for_unfit));
        let mut batch = self.begin_batch(number, room);
        // `true` selects the urgent members, which keep an old file from being retired.
        self.members.fill(&mut batch, true);
        // Alternate the order, so that neither members nor streams starve when batches are full.
        if number.is_multiple_of(2) {
            self.members.fill(&mut batch, false);
        }
        self.write_behind.fill(&mut batch, &self.view());
        if !number.is_multiple_of(2) {
            self.members.fill(&mut batch, false);
        }
        batch
    }

    pub(super) fn batch_is_durable(&mut self, write: Write) {
        let batch = self.in_flight.take().expect("a batch is in flight");
        self.durable = batch.head;
        self.early.note_flushed(batch.flushes_early);
        self.figures.batches += 1;
        self.figures.written_bytes += write.bytes().len() as u64;
        self.buffer = write.buffer;
        self.fault = None;
        self.idle_at = self.now.after(IDLE_AFTER);
        self.ring.written(self.durable.oldest);
        self.members.written(&mut self.outputs);
        if self.durable.supersedes && matches!(self.earlier, EarlierRuns::Counting(_)) {
            self.earlier = EarlierRuns::RemoveAt(Now::ZERO);
            self.members.drop_ends();
        }
        let view = self.view();
        self.write_behind
            .written(&self.keys, &view, &mut self.outputs);
        self.write_behind.step_waiting(&view, &mut self.outputs);
    }

    /// Handles a failed write. The batch is rewritten unchanged, in another file if there is one.
    /// The first retry is immediate, and later ones are delayed.
    pub(super) fn batch_has_failed(&mut self, mut write: Write, error: FileError) {
        let in_flight = self.in_flight.as_mut().expect("a batch is in flight");
        let number = in_flight.head.number;
        let bytes = write.bytes().len() as u64;
        if let Some(place) = self.ring.replace(number, bytes, self.now) {
            (write.file, write.offset) = place;
        }
        match in_flight.error.replace(error) {
            None => self.outputs.push(Output::Write(write)),
            Some(_) => in_flight.retry = Some((write, self.now.after(RETRY_AFTER))),
        }
    }

    fn note_fault(&mut self) {
        let fault = match &self.in_flight {
            Some(in_flight) if in_flight.retry.is_some() => in_flight.error,
            Some(_) => self.fault,
            None => self.ring.lack().filter(|_| self.is_blocked),
        };
        let is_new = std::mem::replace(&mut self.fault, fault).is_none();
        if let Some(error) = fault.filter(|_| is_new) {
            self.members.report_write_error(error, &mut self.outputs);
            self.write_behind
                .change_active(&self.view(), &mut self.outputs, |_, _| {});
        }
    }
}
