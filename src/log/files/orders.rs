//! Tracks a log's in-flight file operations, and the purpose of each. *Hot path.*
//!
//! Invariants:
//!
//! - Tickets (the IDs of operations) increase monotonically.
//! - Each operation has exactly one result, and linked operations complete in order.

use super::compaction::Copying;
use super::erasing::Erasure;
use super::indexing::Indexing;
use super::views::ViewId;
use super::writer::CommitBatch;
use crate::format::file_op::{
    FileError, FileNumber, FileOp, FileResult, StreamDirectory, Ticket, Work,
};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

/// The file operations that are queued or in flight.
#[derive(Debug)]
pub(crate) struct FileOpQueue {
    pub(crate) directory: Arc<StreamDirectory>,
    next_ticket: u64,
    due: Vec<FileOp>,
    jobs: Vec<Job>,
}

/// A chain of linked operations in flight.
#[derive(Debug)]
struct Job {
    /// The tickets of the operations that have not completed yet.
    tickets: RangeInclusive<Ticket>,
    purpose: Purpose,
    /// The first error.
    error: Option<FileError>,
}

#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    CommitBatch(CommitBatch),
    /// A commit batch that the next [`Purpose::CommitBatch`] will sync.
    UnsyncedBatch(CommitBatch),
    Read(FileNumber, Range<u32>),
    ReadForView(ViewId, FileNumber, Range<u32>),
    Index(FileNumber, Indexing),
    /// Remove these files.
    Remove(Vec<FileNumber>),
    /// Truncate the tail of a closed segment.
    CutOff(FileNumber),
    /// Remove files that are not segments.
    RemoveStrays(Vec<FileNumber>),
    /// Overwrite messages that clients have deleted.
    Erase(Vec<Erasure>),
    /// Compact a segment.
    Copy(Copying),
    /// Compress a closed segment.
    Pack(FileNumber),
    MarkEnd,
    Checkpoint,
    /// Remove all files, and with them the stream.
    RemoveStream,
}

impl Purpose {
    fn batch(&self) -> Option<&CommitBatch> {
        match self {
            Purpose::CommitBatch(batch) | Purpose::UnsyncedBatch(batch) => Some(batch),
            _ => None,
        }
    }
}

impl FileOpQueue {
    pub(crate) fn new(directory: Arc<StreamDirectory>) -> FileOpQueue {
        FileOpQueue {
            directory,
            next_ticket: 1,
            due: Vec::new(),
            jobs: Vec::new(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Releases the lists' memory, for a log that rarely does I/O.
    pub(crate) fn shrink(&mut self) {
        self.due.shrink_to_fit();
        self.jobs.shrink_to_fit();
    }

    /// Returns a commit batch that is in flight. If there are two, they are in the same file.
    pub(crate) fn batch(&self) -> Option<&CommitBatch> {
        self.purposes().find_map(Purpose::batch)
    }

    /// Returns the in-flight batch whose next operation to complete is `ticket`.
    pub(super) fn batch_with(&self, ticket: Ticket) -> Option<&CommitBatch> {
        let mut jobs = self.jobs.iter();
        let job = jobs.find(|job| *job.tickets.start() == ticket)?;
        job.purpose.batch()
    }

    pub(super) fn add_index(&mut self, file: FileNumber, purpose: Indexing, work: Work) {
        let purpose = Purpose::Index(file, purpose);
        self.add(purpose, vec![(file, work)]);
    }

    /// Continues after the tickets that recovery used.
    pub(crate) fn set_next_ticket(&mut self, ticket: u64) {
        assert!(self.next_ticket <= ticket, "tickets ascend");
        self.next_ticket = ticket;
    }

    /// Queues a chain of linked operations.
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
        let is_append = purpose.batch().is_some();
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
                is_early: false,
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

    /// Forgets the chain that starts at `first`, which was never submitted.
    pub(crate) fn cancel(&mut self, first: Ticket) {
        self.jobs.retain(|job| *job.tickets.start() != first);
    }

    /// The purposes of all chains in flight.
    pub(super) fn purposes(&self) -> impl Iterator<Item = &Purpose> {
        self.jobs.iter().map(|job| &job.purpose)
    }

    /// Records a result. If it completes its chain, returns the chain's purpose and first error.
    pub(crate) fn completed(
        &mut self,
        ticket: Ticket,
        result: &FileResult,
    ) -> Option<(Purpose, Option<FileError>)> {
        let mut jobs = self.jobs.iter();
        let index = jobs.position(|job| *job.tickets.start() == ticket);
        let index = index.expect("each operation has one result, and linked operations complete in order");
        let job = &mut self.jobs[index];
        job.error = job.error.or_else(|| result.as_ref().err().copied());
        if ticket != *job.tickets.end() {
            job.tickets = Ticket(ticket.0 + 1)..=*job.tickets.end();
            return None;
        }
        let Job { purpose, error, .. } = self.jobs.swap_remove(index);
        Some((purpose, error))
    }

    /// The records that are being overwritten.
    pub(crate) fn erasures(&self) -> impl Iterator<Item = &Erasure> {
        self.purposes().flat_map(|purpose| match purpose {
            Purpose::Erase(erasures) => &erasures[..],
            _ => &[],
        })
    }
}
