//! The work on files that is out, and what each piece of it is for. *Hot path.*
//!
//! Invariants
//! - Tickets ascend.
//! - Each order has one result, and the results of linked orders come in turn.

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
    CommitBatch(CommitBatch),
    /// A commit batch that the next [`Purpose::CommitBatch`] will sync.
    UnsyncedBatch(CommitBatch),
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

impl Purpose {
    fn batch(&self) -> Option<&CommitBatch> {
        match self {
            Purpose::CommitBatch(batch) | Purpose::UnsyncedBatch(batch) => Some(batch),
            _ => None,
        }
    }
}

impl Orders {
    pub(crate) fn new(directory: Arc<StreamDirectory>) -> Orders {
        Orders {
            directory,
            next_ticket: 1,
            due: Vec::new(),
            jobs: Vec::new(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Gives back the memory of its lists, for a log that seldom has orders.
    pub(crate) fn shrink(&mut self) {
        self.due.shrink_to_fit();
        self.jobs.shrink_to_fit();
    }

    /// A batch in flight. If there are two, they are in the same file.
    pub(crate) fn batch(&self) -> Option<&CommitBatch> {
        self.purposes().find_map(Purpose::batch)
    }

    /// The batch in flight whose next result is that of this ticket.
    pub(super) fn batch_with(&self, ticket: Ticket) -> Option<&CommitBatch> {
        let mut jobs = self.jobs.iter();
        let job = jobs.find(|job| *job.tickets.start() == ticket)?;
        job.purpose.batch()
    }

    pub(super) fn add_index(&mut self, file: FileNumber, purpose: Indexing, work: Work) {
        let purpose = Purpose::Index(file, purpose);
        self.add(purpose, vec![(file, work)]);
    }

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

    /// Forgets the linked orders from this one on, which were never given out.
    pub(crate) fn cancel(&mut self, first: Ticket) {
        self.jobs.retain(|job| *job.tickets.start() != first);
    }

    /// What the work that is out is for.
    pub(super) fn purposes(&self) -> impl Iterator<Item = &Purpose> {
        self.jobs.iter().map(|job| &job.purpose)
    }

    /// Notes a result. Returns what the work was for, and its first error, if this was the last
    /// order of it.
    pub(crate) fn completed(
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

    /// The records that are being overwritten.
    pub(crate) fn erasures(&self) -> impl Iterator<Item = &Erasure> {
        self.purposes().flat_map(|purpose| match purpose {
            Purpose::Erase(erasures) => &erasures[..],
            _ => &[],
        })
    }
}
