//! Groups linked file operations into chains, each of which runs as one job. An operation with
//! `is_linked` set belongs to the same chain as the next operation.

use trunkline_log::FileOp;

/// A chain whose last operation has not arrived yet.
#[derive(Clone, Debug, Default)]
pub(super) struct ChainBuilder(Vec<FileOp>);

impl ChainBuilder {
    /// Adds an operation. Returns the chain if this operation completes it.
    pub(super) fn add(&mut self, op: FileOp) -> Option<Vec<FileOp>> {
        let is_last = !op.is_linked;
        self.0.push(op);
        is_last.then(|| std::mem::take(&mut self.0))
    }
}

/// Splits a batch of operations from one log into chains.
pub(super) fn chains(ops: Vec<FileOp>) -> impl Iterator<Item = Vec<FileOp>> {
    let mut builder = ChainBuilder::default();
    ops.into_iter().filter_map(move |op| builder.add(op))
}
