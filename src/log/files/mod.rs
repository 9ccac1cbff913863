//! What a log needs to be in files: the work that is out, and what its results mean. *Hot path.*
//!
//! | file | what it does |
//! |---|---|
//! | `waves.rs` | writes what has happened to the log |
//! | `reading.rs` | reads messages |
//! | `cache.rs` | keeps some of them in memory |
//! | `indexing.rs` | moves the entries of closed segments to files and back |
//! | `emptied.rs` | removes files without messages |
//! | `leftovers.rs` | clears away reserved space, and what failed work has left |
//! | `compaction.rs` | copies what is left of others |
//! | `packing.rs` | has closed segments compressed |
//! | `erasing.rs` | overwrites deleted messages |
//! | `views.rs` | reads removed messages for a view |
//! | `states.rs` | knows where the states beside the messages are |
//! | `manifest.rs` | writes down which files there are |
//! | `end.rs` | marks the end of the log at a clean stop |
//! | `checkpointing.rs` | writes what a start would have to read all segments for |
//!
//! Invariant: work that has failed is tried again, at the latest after [`Log::retry`].

pub(crate) mod cache;
pub(crate) mod checkpointing;
pub(crate) mod compaction;
pub(crate) mod draft;
pub(crate) mod emptied;
pub(crate) mod end;
pub(crate) mod erasing;
pub(crate) mod indexing;
pub(crate) mod leftovers;
pub(crate) mod packing;
pub(crate) mod reading;
pub(crate) mod space;
pub(crate) mod states;
pub(crate) mod views;
pub(crate) mod writer;

use super::{Log, Report};
use crate::files::cache::Cache;
use crate::files::checkpointing::Checkpoints;
use crate::files::compaction::{Compactor, Copying};
use crate::files::emptied::Emptied;
use crate::files::end::EndMark;
use crate::files::erasing::{Erasure, Erasures};
use crate::files::indexing::{Index, Indexing};
use crate::files::leftovers::Leftovers;
use crate::files::packing::Packer;
use crate::files::reading::Reads;
use crate::files::states::States;
use crate::files::views::ViewId;
use crate::files::writer::{Wave, Waves};
use crate::format::file_op::{
    FileError, FileNumber, FileOp, FileResult, StreamDirectory, Ticket, Work,
};
use crate::format::manifest::Manifests;
use crate::format::ranges::Ranges;
use crate::format::record::Salt;
use crate::messages::segment::SegmentFile;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub(crate) struct Files {
    salts: Rng,
    next_number: u32,
    pub(crate) orders: Orders,
    pub(crate) waves: Waves,
    /// Messages that were removed since the last wave.
    pub(crate) removed: Ranges,
    pub(crate) states: States,
    pub(crate) cache: Cache,
    pub(crate) reads: Reads,
    pub(crate) index: Index,
    pub(crate) emptied: Emptied,
    pub(crate) compactor: Compactor,
    pub(crate) packer: Packer,
    pub(crate) leftovers: Leftovers,
    pub(crate) end_mark: EndMark,
    pub(crate) manifests: Manifests,
    pub(crate) checkpoints: Checkpoints,
    /// The damage that was found when the log was opened, and by reads since.
    pub(crate) report: Option<Box<Report>>,
    /// Cutting, removing or overwriting has failed. Such work waits for [`Log::retry`].
    is_resting: bool,
    pub(crate) erasures: Erasures,
    /// The files that views need, as of the last [`Log::take_orders`].
    pub(crate) viewed: Vec<RangeInclusive<FileNumber>>,
    /// The stream is deleted, and its directory goes.
    pub(crate) is_deleted: bool,
}

/// The work that is out, and what it is for.
#[derive(Debug)]
pub(crate) struct Orders {
    pub(crate) directory: Arc<StreamDirectory>,
    next_ticket: u64,
    due: Vec<FileOp>,
    jobs: Vec<Job>,
}

/// Orders that are out and belong together.
#[derive(Debug)]
struct Job {
    /// Those without a result.
    tickets: RangeInclusive<Ticket>,
    purpose: Purpose,
    /// The first error.
    error: Option<FileError>,
}

#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    Wave(Wave),
    Read(FileNumber, Range<u32>),
    ReadForView(ViewId, FileNumber, Range<u32>),
    Index(FileNumber, Indexing),
    /// Remove these files.
    Remove(Vec<FileNumber>),
    /// Cut off the tail of a closed segment.
    CutOff(FileNumber),
    /// Remove files that are no segments.
    RemoveStrays(Vec<FileNumber>),
    /// Overwrite messages that clients have deleted.
    Erase(Vec<Erasure>),
    /// Copy what is left of a segment.
    Copy(Copying),
    /// Compress a closed segment.
    Pack(FileNumber),
    MarkEnd,
    Checkpoint,
    /// Remove all files, and with them the stream.
    RemoveStream,
}

impl Files {
    pub(crate) fn new(directory: Arc<StreamDirectory>, seed: u64) -> Files {
        Files {
            salts: Rng::from_seed(seed),
            next_number: FileNumber::FIRST.0,
            orders: Orders {
                directory,
                next_ticket: 1,
                due: Vec::new(),
                jobs: Vec::new(),
            },
            waves: Waves::default(),
            removed: Ranges::default(),
            states: States::default(),
            cache: Cache::default(),
            reads: Reads::default(),
            index: Index::default(),
            emptied: Emptied::default(),
            compactor: Compactor::default(),
            packer: Packer::default(),
            leftovers: Leftovers::default(),
            end_mark: EndMark::default(),
            manifests: Manifests::default(),
            checkpoints: Checkpoints::default(),
            report: None,
            is_resting: false,
            erasures: Erasures::default(),
            viewed: Vec::new(),
            is_deleted: false,
        }
    }

    /// All files that exist have smaller numbers.
    pub(crate) fn set_next_number(&mut self, number: u32) {
        self.next_number = number;
    }

    /// A new file, of which nothing is on the disk yet.
    pub(crate) fn next_file(&mut self) -> SegmentFile {
        let salt = self.salts.next_u64() >> 32;
        let salt = Salt(u32::try_from(salt).unwrap_or(0));
        SegmentFile::new(self.next_number(), salt)
    }

    pub(crate) fn next_number(&mut self) -> FileNumber {
        let number = FileNumber(self.next_number);
        self.next_number += 1;
        number
    }
}

impl Orders {
    /// Earlier tickets are those of a recovery.
    pub(crate) fn set_next_ticket(&mut self, ticket: u64) {
        assert!(self.next_ticket <= ticket, "tickets ascend");
        self.next_ticket = ticket;
    }

    /// Gives out linked orders.
    pub(crate) fn add(&mut self, purpose: Purpose, works: Vec<(FileNumber, Work)>) {
        let first = Ticket(self.next_ticket);
        let last = Ticket(self.next_ticket + works.len() as u64 - 1);
        let can_wait = matches!(
            purpose,
            Purpose::Copy(Copying::Slice)
                | Purpose::Pack(_)
                | Purpose::MarkEnd
                | Purpose::Checkpoint
        );
        let is_append = matches!(purpose, Purpose::Wave(_));
        for (file, work) in works {
            let ticket = Ticket(self.next_ticket);
            self.next_ticket += 1;
            self.due.push(FileOp {
                ticket,
                directory: Arc::clone(&self.directory),
                file,
                work,
                is_linked: ticket != last,
                can_wait,
                is_append,
            });
        }
        self.jobs.push(Job {
            tickets: first..=last,
            purpose,
            error: None,
        });
    }

    pub(crate) fn take_due(&mut self, orders: &mut Vec<FileOp>) {
        orders.append(&mut self.due);
    }

    /// Forgets the linked orders from this one on, which were never given out.
    pub(crate) fn cancel(&mut self, first: Ticket) {
        self.jobs.retain(|job| *job.tickets.start() != first);
    }

    /// What the work that is out is for.
    pub(crate) fn purposes(&self) -> impl Iterator<Item = &Purpose> {
        self.jobs.iter().map(|job| &job.purpose)
    }

    /// Notes a result. Returns what the work was for, and its first error, if this was the last
    /// order of it.
    fn completed(
        &mut self,
        ticket: Ticket,
        result: &FileResult,
    ) -> Option<(Purpose, Option<FileError>)> {
        let mut jobs = self.jobs.iter();
        let index = jobs.position(|job| *job.tickets.start() == ticket);
        let index = index.expect("each order has one result, and linked ones come in turn");
        let job = &mut self.jobs[index];
        job.error = job.error.or_else(|| result.as_ref().err().copied());
        if ticket != *job.tickets.end() {
            job.tickets = Ticket(ticket.0 + 1)..=*job.tickets.end();
            return None;
        }
        let Job { purpose, error, .. } = self.jobs.swap_remove(index);
        Some((purpose, error))
    }
}

impl Log {
    /// Takes out the orders that are due.
    pub fn take_orders(&mut self, orders: &mut Vec<FileOp>) {
        if self.files.as_ref().is_some_and(|files| files.is_deleted) {
            self.remove_stream();
        } else {
            if let Some(files) = &mut self.files {
                files.viewed.clear();
                files.viewed.extend(self.views.files());
            }
            self.flush_for_erasures();
            self.submit();
            if let Some(files) = self.files.as_mut().filter(|files| !files.is_resting) {
                files.erase(&self.segments);
                files.clear_leftovers(&self.segments);
                self.remove_empty_files();
            }
            self.write_end_mark();
            if let Some(files) = &mut self.files {
                files.compact(&self.segments, self.segment_bytes_max);
                files.pack(&self.segments);
            }
            self.order_index_work();
        }
        let before = orders.len();
        if let Some(files) = &mut self.files {
            files.orders.take_due(orders);
        }
        self.hold_uncommitted(orders, before);
    }

    /// An order is done. Those that were linked to a failed one must be reported too, as failed.
    pub fn completed(&mut self, ticket: Ticket, result: FileResult) {
        let files = self.files.as_mut().expect("it has given the order");
        let Some((purpose, error)) = files.orders.completed(ticket, &result) else {
            return;
        };
        if files.is_deleted && !matches!(purpose, Purpose::RemoveStream) {
            return;
        }
        files.checkpoints.note_result(&purpose, error);
        match (purpose, error) {
            (Purpose::Wave(wave), None) => {
                self.wave_is_durable(wave);
                self.free_written();
            }
            (Purpose::Wave(wave), Some(error)) => self.wave_has_failed(wave, error),
            (Purpose::Read(file, range), _) => {
                files.finish_read(&mut self.segments, file, range, result);
            }
            (Purpose::ReadForView(id, file, range), _) => {
                self.views.finish_read(id, file, range, result);
            }
            (Purpose::Index(file, done), _) => self.finish_indexing(file, done, result),
            (Purpose::Remove(removed), None) => {
                for number in &removed {
                    files.states.take_copied(*number);
                }
                files.cache.forget(|number| removed.contains(&number));
                self.segments
                    .retain(|segment| !removed.contains(&segment.number()));
            }
            (Purpose::Remove(removed), Some(_)) => {
                files.emptied.removal_has_failed(removed);
                files.is_resting = true;
            }
            (Purpose::CutOff(number), None) => files.leftovers.mark_cut(number, &mut self.segments),
            (Purpose::RemoveStrays(strays), None) => files.leftovers.forget_removed(&strays),
            (Purpose::CutOff(_) | Purpose::RemoveStrays(_), Some(_)) => files.is_resting = true,
            (Purpose::Erase(erasures), None) => erasures
                .iter()
                .for_each(|it| files.packer.look_again(it.file)),
            (Purpose::Pack(number), error) => files.finish_packing(number, error.is_some()),
            (Purpose::MarkEnd, None) | (Purpose::Checkpoint, _) => {}
            (Purpose::MarkEnd, Some(_)) => files.end_mark.note_failure(),
            (Purpose::Copy(part), error) => {
                let result = error.map_or(result, Err);
                let first = self.segments.first_from(0).unwrap_or(self.next);
                let (segments, views) = (&mut self.segments, &mut self.views);
                files.finish_copying(segments, views, part, result, self.changes, first);
            }
            (Purpose::Erase(erasures), Some(_)) => {
                files.erasures.retry_later(erasures);
                files.is_resting = true;
            }
            (Purpose::RemoveStream, error) => files.waves.stream_is_removed(error, self.changes),
        }
    }

    /// Deletes the stream with all its files. The log can only be dropped after this, when
    /// [`Log::durable`] has reached [`Log::end`]: then no restart brings the stream back.
    pub fn delete(&mut self) {
        self.end_replication();
        self.changes += 1;
        if let Some(files) = &mut self.files {
            files.is_deleted = true;
            files.waves.forget_fault();
        }
    }

    /// Orders the removal of the stream's directory, once no other order is out: a late one could
    /// create it again.
    fn remove_stream(&mut self) {
        let is_removed = self.durable() == self.end();
        if let Some(files) = &mut self.files
            && files.orders.jobs.is_empty()
            && files.waves.fault().is_none()
            && !is_removed
        {
            let works = vec![(FileNumber(0), Work::RemoveStream)];
            files.orders.add(Purpose::RemoveStream, works);
        }
    }

    /// Whether the log waits for [`Log::retry`].
    pub fn wants_retry(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            files.waves.fault().is_some()
                || files.is_resting
                || files.reads.have_failed()
                || self.views.have_failed_reads()
                || files.index.wants_retry()
                || files.compactor.is_resting()
                || self.is_spent()
        })
    }

    /// Some time has passed: tries again what has failed, and gives up an open segment that is of
    /// no use any more.
    pub fn retry(&mut self) {
        if let Some(files) = &mut self.files {
            files.is_resting = false;
            files.waves.retry();
            files.reads.retry();
            self.views.retry();
            files.index.retry();
            files.compactor.retry();
            self.close_if_spent();
        }
    }

    /// The server stops: tries again at once to remove what a failure has left behind. The next
    /// start could not tell it from damage.
    pub fn retry_removals(&mut self) {
        if let Some(files) = &mut self.files {
            files.is_resting = false;
        }
    }

    /// The damage that was found when the log was opened or read, if any.
    pub fn damage(&self) -> Option<&Report> {
        self.files.as_ref()?.report.as_deref()
    }

    /// Whether the next start would find damage again.
    pub fn has_lasting_damage(&self) -> bool {
        self.damage().is_some_and(Report::is_lasting)
    }

    /// `None` in memory.
    pub fn directory(&self) -> Option<Arc<StreamDirectory>> {
        Some(Arc::clone(&self.files.as_ref()?.orders.directory))
    }

    /// The log is as its files have it, and these are durable.
    pub(crate) fn mark_opened(&mut self, next_ticket: u64, report: &Report) {
        let Some(files) = &mut self.files else {
            return;
        };
        files.report = (*report != Report::default()).then(|| Box::new(report.clone()));
        files.orders.set_next_ticket(next_ticket);
        files.waves.begin_after(self.next, self.last_time);
        files.index.pin_all();
        for segment in self.segments.iter() {
            if segment.has_tail() {
                files.leftovers.add_tail(segment.number());
            }
            match segment.alive() {
                0 => files.emptied.add(segment.number()),
                _ => files.compactor.look_at(segment, self.segment_bytes_max),
            }
        }
        self.review_index();
        self.audit();
    }
}
