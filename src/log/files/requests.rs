//! Tracks a log's in-flight file operations, and the purpose of each. *Hot path.*
//!
//! Invariants:
//!
//! - Tickets (the IDs of operations) increase monotonically.
//! - Each operation has exactly one result, and linked operations complete in order.

use super::compaction::CompactionOp;
use super::erasing::Erasure;
use super::indexing::IndexOp;
use super::views::ViewId;
use super::writer::CommitBatch;
use crate::format::file_op::{
    FileError, FileNumber, FileOp, FileOpKind, FileResult, StreamDirectory, Ticket,
};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

/// The file operations that are queued or in flight.
#[derive(Debug)]
pub(crate) struct FileOpQueue {
    pub(crate) directory: Arc<StreamDirectory>,
    next_ticket: u64,
    unsubmitted: Vec<FileOp>,
    chains: Vec<Chain>,
}

/// A chain of linked operations in flight.
#[derive(Debug)]
struct Chain {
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
    Index(FileNumber, IndexOp),
    /// Remove these files.
    Remove(Vec<FileNumber>),
    /// Truncate the tail of a closed segment.
    TruncateTail(FileNumber),
    /// Remove files that are not segments.
    RemoveStrays(Vec<FileNumber>),
    /// Overwrite messages that clients have deleted.
    Erase(Vec<Erasure>),
    /// Compact a segment.
    Compact(CompactionOp),
    /// Compress a closed segment.
    Compress(FileNumber),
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
            unsubmitted: Vec::new(),
            chains: Vec::new(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.chains.is_empty()
    }

    /// Releases the lists' memory, for a log that rarely does I/O.
    pub(crate) fn shrink(&mut self) {
        self.unsubmitted.shrink_to_fit();
        self.chains.shrink_to_fit();
    }

    /// Returns a commit batch that is in flight. If there are two, they are in the same file.
    pub(crate) fn batch(&self) -> Option<&CommitBatch> {
        self.purposes().find_map(Purpose::batch)
    }

    /// Returns the in-flight batch whose next operation to complete is `ticket`.
    pub(super) fn batch_for_ticket(&self, ticket: Ticket) -> Option<&CommitBatch> {
        let mut chains = self.chains.iter();
        let chain = chains.find(|chain| *chain.tickets.start() == ticket)?;
        chain.purpose.batch()
    }

    pub(super) fn add_index_op(&mut self, file: FileNumber, index_op: IndexOp, kind: FileOpKind) {
        self.add(Purpose::Index(file, index_op), vec![(file, kind)]);
    }

    /// Continues after the tickets that recovery used.
    pub(crate) fn set_next_ticket(&mut self, ticket: u64) {
        assert!(self.next_ticket <= ticket, "tickets ascend");
        self.next_ticket = ticket;
    }

    /// Queues a chain of linked operations.
    pub(crate) fn add(&mut self, purpose: Purpose, ops: Vec<(FileNumber, FileOpKind)>) {
        let first = Ticket(self.next_ticket);
        let last = Ticket(self.next_ticket + ops.len() as u64 - 1);
        let is_low_priority = matches!(
            purpose,
            Purpose::Compact(CompactionOp::Slice)
                | Purpose::Compress(_)
                | Purpose::MarkEnd
                | Purpose::Checkpoint
        );
        let is_append = purpose.batch().is_some();

        for (file, kind) in ops {
            let ticket = Ticket(self.next_ticket);
            self.next_ticket += 1;
            self.unsubmitted.push(FileOp {
                ticket,
                directory: Arc::clone(&self.directory),
                file,
                kind,
                is_linked: ticket != last,
                is_low_priority,
                is_append,
                reports_early: false,
                marks_progress: false,
            });
        }

        self.chains.push(Chain {
            tickets: first..=last,
            purpose,
            error: None,
        });
    }

    pub(crate) fn take_unsubmitted(&mut self, out: &mut Vec<FileOp>) {
        out.append(&mut self.unsubmitted);
    }

    /// Forgets the chain that starts at `first`, which was never submitted.
    pub(crate) fn cancel(&mut self, first: Ticket) {
        self.chains.retain(|chain| *chain.tickets.start() != first);
    }

    /// The purposes of all chains in flight.
    pub(super) fn purposes(&self) -> impl Iterator<Item = &Purpose> {
        self.chains.iter().map(|chain| &chain.purpose)
    }

    /// Whether the purpose of any chain in flight satisfies `predicate`.
    pub(super) fn has_any(&self, predicate: impl Fn(&Purpose) -> bool) -> bool {
        self.purposes().any(predicate)
    }

    /// Whether a read of records from `file` is in flight.
    pub(super) fn has_read_of(&self, file: FileNumber) -> bool {
        self.has_any(|purpose| matches!(purpose, Purpose::Read(number, _) if *number == file))
    }

    /// Records a result. If it completes its chain, returns the chain's purpose and first error.
    pub(crate) fn handle_completion(
        &mut self,
        ticket: Ticket,
        result: &FileResult,
    ) -> Option<(Purpose, Option<FileError>)> {
        let index = self
            .chains
            .iter()
            .position(|chain| *chain.tickets.start() == ticket)
            .expect("each operation has one result, and linked operations complete in order");

        let chain = &mut self.chains[index];
        chain.error = chain.error.or_else(|| result.as_ref().err().copied());
        if ticket != *chain.tickets.end() {
            chain.tickets = Ticket(ticket.0 + 1)..=*chain.tickets.end();
            return None;
        }

        let Chain { purpose, error, .. } = self.chains.swap_remove(index);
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
