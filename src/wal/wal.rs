//! The WAL of one shard. *Hot path.*

use crate::member::Update;
use crate::orders::{ChoreId, Note, Output, Write};
use crate::replay::Inheritance;
use crate::settings::{Figures, Settings};
use trunkline_base::clock::Now;
use trunkline_log::{FileError, FileOp, FileResult, Ticket};

/// Takes the Raft updates and all file orders of a shard. `O` names who gets results and news.
///
/// No call but [`Wal::take_outputs`] gives anything out. Call that at the end of each turn, so
/// that all updates of the turn share a write.
#[derive(Debug)]
pub struct Wal<O> {
    owner: Option<O>,
}

impl<O: Copy + Ord> Wal<O> {
    /// Shard 0 gets [`crate::Replay::inheritance`], and all others the default.
    pub fn new(settings: Settings, inheritance: Inheritance) -> Wal<O> {
        todo!()
    }

    /// Takes an update of a member, whose news go to `owner` from now on. All shards have one
    /// clock.
    pub fn update(&mut self, owner: O, update: Update, now: Now) {
        todo!()
    }

    /// Takes a file order of any log. Linked orders follow each other. `may_defer`: the stream has
    /// no replicas, so a small commit batch may be done when the WAL has it.
    pub fn submit(&mut self, owner: O, order: FileOp, may_defer: bool, now: Now) {
        todo!()
    }

    /// Shows it the result of an [`Output::File`], before the owner gets it.
    pub fn file_done(&mut self, owner: O, ticket: Ticket, result: &FileResult, now: Now) {
        todo!()
    }

    pub fn written(&mut self, write: Write, result: Result<(), FileError>, now: Now) {
        todo!()
    }

    pub fn chore_done(&mut self, id: ChoreId, result: Result<(), FileError>, now: Now) {
        todo!()
    }

    pub fn hear(&mut self, note: Note, now: Now) {
        todo!()
    }

    /// A stream with no order out wants to move to another shard. Returns `true` if it may do so
    /// at once. Otherwise [`Output::Left`] follows when its segments have all its commit batches,
    /// and the WAL has forgotten them. A further commit batch calls that off. A member needs no
    /// such call.
    pub fn leave(&mut self, owner: O, stream: u64, now: Now) -> bool {
        todo!()
    }

    /// Memory is short: commit batches go to their segments, and owners get [`crate::News::Store`].
    pub fn free_memory(&mut self, now: Now) {
        todo!()
    }

    /// The server stops. The WAL still takes everything, but defers no commit batch. It brings
    /// the segments up to date and marks its end. If it has no member, it removes its files.
    /// Call it when the owners have given their last orders, and go on until [`Wal::is_stopped`].
    pub fn stop(&mut self, now: Now) {
        todo!()
    }

    /// Whether a stop is complete, or has been given up after a failure. It waits for no timer and
    /// for no other shard.
    pub fn is_stopped(&self) -> bool {
        todo!()
    }

    /// Does what is due, and appends all that the shard has to do. It is cheap if that is nothing.
    pub fn take_outputs(&mut self, now: Now, outputs: &mut Vec<Output<O>>) {
        todo!()
    }

    /// When [`Wal::take_outputs`] has something to do. It is [`Now::ZERO`] after a call that has
    /// left work, and [`Now::NEVER`] for an idle WAL.
    pub fn next_time(&self) -> Now {
        todo!()
    }

    /// Why it cannot write at present.
    pub fn fault(&self) -> Option<FileError> {
        todo!()
    }

    /// Since when the write that is out has been out.
    pub fn writing_since(&self) -> Option<Now> {
        todo!()
    }

    pub fn figures(&self) -> Figures {
        todo!()
    }
}
