//! The outputs that are queued for the shard, and the chores in flight.

use crate::early_log::EarlyChore;
use crate::file_name::FileName;
use crate::outputs::{Chore, ChoreId, Output};
use std::collections::BTreeMap;

/// The purpose of a chore in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChorePurpose {
    Make(FileName),
    Zero(FileName),
    Remove(FileName),
    RemoveEarlier,
    Early(EarlyChore),
    /// The deferred segment write of this stream.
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
