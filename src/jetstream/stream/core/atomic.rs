//! Removals that are part of another change: a publish, an ack, or the deletion of a consumer. *Hot
//! path.*
//!
//! Each such removal is an *atomic job*: it is written in the same commit batch (group commit) as
//! its change. The exception is a removal that needs an index which cannot be read. That job is
//! saved in the log instead, and resumed by the next leader or after a restart. A displacement is
//! not saved, because a new leader applies the per-subject limit anyway.

use super::{Core, Purge};
use crate::config::Retention;
use crate::json::Base64Bytes;
use crate::stream::SliceStatus;
use crate::stream::consumers::ReleaseJob;
use crate::stream::saved::work;
use crate::stream::scan::LoopBudget;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_base::subject::Pattern;
use trunkline_log::buffers::shrink;
use trunkline_log::{Filter, Sequence};

#[derive(Debug)]
pub(in crate::stream) enum AtomicJob {
    Rollup(Box<Purge>),
    /// Removes the messages that a new message on this subject has displaced.
    Displace(Box<[u8]>),
    Release(ReleaseJob),
}

/// The queue of unfinished atomic jobs. Only the first one runs.
#[derive(Debug, Default)]
pub(in crate::stream) struct AtomicJobs {
    queue: VecDeque<AtomicJob>,
    /// Whether any job has had to wait for a read since the queue was last empty.
    awaits_read: bool,
    /// Whether the log has the saved state [`work::REMOVALS`]. `has_unsaved` says whether a queued
    /// job is missing from that state.
    is_saved: bool,
    has_unsaved: bool,
}

/// A job as saved in [`work::REMOVALS`]. Displacements are not saved, because a new leader applies
/// the per-subject limit anyway.
#[derive(Serialize, Deserialize)]
struct SavedJob {
    is_rollup: bool,
    patterns: Vec<Base64Bytes>,
    is_literal: bool,
    first: Sequence,
    last: Sequence,
    is_of_worker: bool,
    cause: Cause,
}

/// Maximum number of atomic jobs per slice (bounded unit of work). Most remove a single message.
const ATOMIC_JOBS_PER_SLICE: usize = 256;

/// A request is rejected if its size, multiplied by the number of waiting jobs, reaches this limit.
/// The request's size includes [`JOB_OVERHEAD_BYTES`], so about 8,192 jobs may wait for small
/// requests.
const JOBS_BYTES_MAX: usize = crate::admission::STREAM_QUEUE_BYTES;
const JOB_OVERHEAD_BYTES: usize = 1024;

impl AtomicJob {
    fn run(&mut self, core: &mut Core) -> SliceStatus {
        let result = match self {
            AtomicJob::Rollup(job) => job.run(core),
            AtomicJob::Displace(subject) => {
                let subject = core.log.subject(subject).map(|(id, _)| id);
                core.displace(subject).map(|()| SliceStatus::Idle)
            }
            AtomicJob::Release(job) => job.run(core),
        };
        result.unwrap_or(SliceStatus::Reading)
    }

    fn to_saved(&self) -> Option<SavedJob> {
        let rollup;
        let job = match self {
            AtomicJob::Displace(_) => return None,
            AtomicJob::Release(job) => job,
            AtomicJob::Rollup(job) => {
                rollup = job.remainder();
                &rollup
            }
        };

        let patterns = job.filter.patterns().map(<[u8]>::to_vec);
        Some(SavedJob {
            is_rollup: matches!(self, AtomicJob::Rollup(_)),
            patterns: patterns.map(Base64Bytes).collect(),
            is_literal: job.filter.literal().is_some(),
            first: job.next,
            last: job.last,
            is_of_worker: job.is_from_worker,
            cause: job.cause,
        })
    }

    fn from_saved(saved: &SavedJob) -> Option<AtomicJob> {
        let filter = if saved.is_literal {
            Filter::exact(&saved.patterns.first()?.0)
        } else {
            let patterns = saved
                .patterns
                .iter()
                .map(|pattern| Pattern::new(&pattern.0));
            Filter::new(patterns.collect::<Option<Vec<_>>>()?)
        };

        if saved.is_rollup {
            let rollup = Purge::matching_in_range(saved.first, saved.last, filter, saved.cause);
            return Some(AtomicJob::Rollup(Box::new(rollup)));
        }
        Some(AtomicJob::Release(ReleaseJob {
            is_from_worker: saved.is_of_worker,
            cause: saved.cause,
            ..ReleaseJob::new(filter, saved.first, saved.last)
        }))
    }
}

impl AtomicJobs {
    /// Queues a job for later slices.
    pub(in crate::stream) fn push(&mut self, job: AtomicJob) {
        self.queue.push_back(job);
        self.has_unsaved = true;
    }

    /// Queues a job that is waiting for a read.
    pub(super) fn push_awaiting_read(&mut self, job: AtomicJob) {
        self.awaits_read = true;
        self.push(job);
    }

    /// Whether the jobs have had to wait for a read.
    #[inline]
    pub(in crate::stream) fn awaits_read(&self) -> bool {
        self.awaits_read
    }

    #[inline]
    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a message has yet to displace older ones on its subject.
    #[inline]
    pub(super) fn has_displacement(&self) -> bool {
        let is_displacement = |job: &AtomicJob| matches!(job, AtomicJob::Displace(_));
        self.awaits_read && self.queue.iter().any(is_displacement)
    }

    pub(in crate::stream) fn has_release(&self) -> bool {
        self.queue
            .iter()
            .any(|job| matches!(job, AtomicJob::Release(_)))
    }

    pub(in crate::stream) fn shrink(&mut self) {
        shrink(&mut self.queue);
    }
}

impl Core {
    /// Runs the first slice of a job immediately. Most jobs need no more.
    pub(in crate::stream) fn start_job(&mut self, mut job: AtomicJob) {
        match job.run(self) {
            SliceStatus::Idle => {}
            SliceStatus::More => self.atomic.push(job),
            SliceStatus::Reading => self.atomic.push_awaiting_read(job),
        }
    }

    /// Whether a request of this size must be rejected because too many jobs are waiting.
    /// `other_jobs` counts the jobs outside the core.
    pub(in crate::stream) fn is_too_busy_for(
        &self,
        other_jobs: usize,
        request_bytes: usize,
    ) -> bool {
        let job_count = self.atomic.queue.len() + self.dropped.len() + other_jobs;
        job_count * (JOB_OVERHEAD_BYTES + request_bytes) >= JOBS_BYTES_MAX
    }

    /// Does one slice of the atomic jobs.
    pub(in crate::stream) fn run_atomic_jobs(&mut self) -> SliceStatus {
        let mut budget = LoopBudget::new(&self.log, ATOMIC_JOBS_PER_SLICE);
        while let Some(mut job) = self.atomic.queue.pop_front() {
            let status = if budget.try_continue(&self.log) {
                job.run(self)
            } else {
                SliceStatus::More
            };
            if status != SliceStatus::Idle {
                self.atomic.awaits_read |= status == SliceStatus::Reading;
                self.atomic.queue.push_front(job);
                return status;
            }
        }

        self.atomic.awaits_read = false;
        SliceStatus::Idle
    }

    /// Whether a change is in progress that a crash must not leave half done. The log must not
    /// start a commit batch in the meantime. A change whose reads fail blocks nothing, because
    /// [`Core::save_stuck_removals`] saves its remainder in the same batch.
    pub(in crate::stream) fn has_change_in_progress(&self) -> bool {
        !self.atomic.is_empty()
            && !(self.atomic.awaits_read && self.log.files().has_unreadable_index())
    }

    /// Saves the stuck jobs, which the next commit batch will not wait for, and deletes the saved
    /// state once they are done.
    #[inline]
    pub(in crate::stream) fn save_stuck_removals(&mut self) {
        if self.atomic.is_saved || !self.atomic.is_empty() {
            self.update_saved_removals();
        }
    }

    #[cold]
    fn update_saved_removals(&mut self) {
        if self.atomic.is_empty() {
            self.atomic.is_saved = false;
            work::remove(&mut self.log, work::REMOVALS);
        } else if self.atomic.has_unsaved && !self.has_change_in_progress() {
            let jobs = Vec::from_iter(self.atomic.queue.iter().filter_map(AtomicJob::to_saved));
            work::put(&mut self.log, work::REMOVALS, &jobs);
            self.atomic.is_saved = true;
            self.atomic.has_unsaved = false;
        }
    }

    /// Queues the jobs that were saved by the previous leader or before a restart.
    pub(in crate::stream) fn resume_removals(&mut self) {
        if let Some(saved) = work::get::<Vec<SavedJob>>(&self.log, work::REMOVALS) {
            let jobs = saved.iter().filter_map(AtomicJob::from_saved);
            self.atomic.queue.extend(jobs);
            self.atomic.is_saved = true;
        }
    }

    /// Whether the change in progress can continue without waiting for a file read.
    pub(in crate::stream) fn can_continue_change(&self) -> bool {
        !self.atomic.is_empty() && !self.atomic.awaits_read
    }

    /// Whether a change is waiting for a read. Publish checks must not observe it half done.
    #[inline]
    pub(in crate::stream) fn awaits_removals(&self) -> bool {
        self.atomic.awaits_read() && self.has_change_in_progress()
    }

    /// Handles a consumer that may have lost interest in messages matching `filter`. An interest
    /// stream removes those that no other consumer needs. A work queue keeps them.
    pub(in crate::stream) fn handle_interest_ended(&mut self, filter: Filter, cause: Cause) {
        if self.config.retention == Retention::Interest {
            let state = self.state();
            let release = ReleaseJob::new(filter, state.first, state.last);
            self.start_job(AtomicJob::Release(ReleaseJob { cause, ..release }));
        }
    }

    /// Removes the matching messages in a range that no consumer needs.
    pub(in crate::stream) fn release(&mut self, filter: Filter, first: Sequence, last: Sequence) {
        self.start_job(AtomicJob::Release(ReleaseJob::new(filter, first, last)));
    }

    #[inline]
    pub(in crate::stream) fn start_releases(&mut self) {
        while let Some(release) = self.consumers.releases.pop_front() {
            self.start_job(AtomicJob::Release(release));
        }
    }
}
