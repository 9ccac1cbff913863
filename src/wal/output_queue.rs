//! The outputs that are queued for the shard, and the background jobs in flight.

use crate::early_log::EarlyJob;
use crate::file_name::FileName;
use crate::outputs::{Output, WalJob, WalJobId};
use std::collections::BTreeMap;

/// The purpose of a background job in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) enum JobPurpose {
    Create(FileName),
    Zero(FileName),
    Remove(FileName),
    /// The removal of the WAL files of earlier server runs.
    RemoveEarlier,
    /// A job on the files of the early log.
    Early(EarlyJob),
    /// The write of this stream's deferred bytes from the WAL to its segment.
    Append(u64),
}

#[derive(Debug)]
pub(crate) struct OutputQueue<O> {
    pub(crate) outputs: Vec<Output<O>>,
    pub(crate) jobs: BTreeMap<WalJobId, JobPurpose>,
    last_job_id: u64,
}

impl<O> OutputQueue<O> {
    pub(crate) fn new() -> OutputQueue<O> {
        OutputQueue {
            outputs: Vec::new(),
            jobs: BTreeMap::new(),
            last_job_id: 0,
        }
    }

    pub(crate) fn push(&mut self, output: Output<O>) {
        self.outputs.push(output);
    }

    pub(crate) fn push_job(&mut self, purpose: JobPurpose, job: WalJob) {
        self.last_job_id += 1;
        let id = WalJobId(self.last_job_id);
        self.jobs.insert(id, purpose);
        self.push(Output::Job(id, job));
    }
}
