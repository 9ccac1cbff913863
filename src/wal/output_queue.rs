//! The outputs that are queued for the shard, and the background jobs in flight.

use crate::early_log::EarlyChore;
use crate::file_name::FileName;
use crate::outputs::{Chore, ChoreId, Output};
use std::collections::BTreeMap;

/// The purpose of a background job in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChorePurpose {
    Make(FileName),
    Zero(FileName),
    Remove(FileName),
    /// The removal of the WAL files of earlier server runs.
    RemoveEarlier,
    /// A job on the files of the early log.
    Early(EarlyChore),
    /// The write of this stream's deferred bytes from the WAL to its segment.
    Append(u64),
}

#[derive(Debug)]
pub(crate) struct OutputQueue<O> {
    pub(crate) due: Vec<Output<O>>,
    pub(crate) chores: BTreeMap<ChoreId, ChorePurpose>,
    last_chore: u64,
}

impl<O> OutputQueue<O> {
    pub(crate) fn new() -> OutputQueue<O> {
        OutputQueue {
            due: Vec::new(),
            chores: BTreeMap::new(),
            last_chore: 0,
        }
    }

    pub(crate) fn push(&mut self, output: Output<O>) {
        self.due.push(output);
    }

    pub(crate) fn chore(&mut self, purpose: ChorePurpose, chore: Chore) {
        self.last_chore += 1;
        let id = ChoreId(self.last_chore);
        self.chores.insert(id, purpose);
        self.push(Output::Chore(id, chore));
    }
}
