//! Jobs: work that may take several slices (bounded amounts of work) and span commit batches (group
//! commits), such as requests and bulk changes. Each job gets only the parts of the stream that it
//! needs.

use super::consumer_api::ConsumerJob;
use super::core::{Core, Purge};
use super::intake::Intake;
use super::readers::{Digest, DirectGet, MessageGet, Reader, StreamInfoJob};
use super::recovery::Recovery;
use super::request::NO_RESPONDERS;
use super::retention::{DeleteJob, DryRun, TrimSubjects};
use super::scan::LoopBudget;
use super::{SliceStatus, Stream};
use crate::api::{DRY_RUN_RESPONSE_TYPE, FILL_RESPONSE_TYPE};
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_base::budget::cost;
use trunkline_log::DroppedIndex;
use trunkline_log::buffers::shrink;

#[derive(Debug)]
pub(super) enum Job {
    Purge(Box<Purge>),
    Delete(Box<DeleteJob>),
    /// Removes the oldest messages beyond the limits.
    Trim,
    TrimSubjects(TrimSubjects),
    DryRun(Box<DryRun>),
    /// Frees the memory of dropped messages.
    Free(Box<DroppedIndex>),
    Get(Box<MessageGet>),
    DirectGet(Box<DirectGet>),
    Digest(Box<Digest>),
    Info(Box<StreamInfoJob>),
    Consumer(ConsumerJob),
    Recover(Recovery),
}

/// A stream's unfinished jobs, except for the atomic ones. Those must commit together with their
/// cause, and are in `Core`.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// Responses with long lists. Only the first one runs.
    listings: VecDeque<StreamInfoJob>,
    /// All other jobs, which run round-robin.
    round_robin: VecDeque<Job>,
}

/// Maximum number of long jobs run in one slice. Each takes at most about 100 µs.
const JOBS_PER_SLICE: usize = 2;

/// Maximum number of jobs run in one slice, counting those that finish or wait for a read, which
/// take far less time. This many reads can be in flight at once.
const SHORT_JOBS_PER_SLICE: usize = 64;

impl Jobs {
    /// Queues jobs to free the messages that the core has dropped, ahead of any later job.
    #[inline]
    fn adopt_dropped(&mut self, core: &mut Core) {
        for dropped in core.take_dropped() {
            self.round_robin.push_back(Job::Free(Box::new(dropped)));
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.listings.len() + self.round_robin.len()
    }

    pub(super) fn dry_run_count(&self) -> usize {
        let jobs = self.round_robin.iter();
        jobs.filter(|job| matches!(job, Job::DryRun(_))).count()
    }

    #[inline]
    pub(super) fn dry_run_bytes(&self) -> usize {
        let sizes = self.round_robin.iter().map(|job| match job {
            Job::DryRun(job) => job.bytes(),
            _ => 0,
        });
        sizes.sum()
    }

    /// Whether a job may still be enforcing a new configuration. Responses with the stream's info
    /// wait for it.
    fn is_applying_config(&self, core: &Core) -> bool {
        let is_trim = |job: &Job| matches!(job, Job::Trim | Job::TrimSubjects(_));
        core.atomic.has_release() || self.round_robin.iter().any(is_trim)
    }

    /// Aborts all jobs and notifies their clients, because the stream has lost leadership or is
    /// deleted.
    pub(super) fn abort_all(&mut self, core: &mut Core) {
        for info_job in std::mem::take(&mut self.listings) {
            info_job.abort(core);
        }
        for job in &std::mem::take(&mut self.round_robin) {
            match job {
                Job::Purge(job) => job.abort(core),
                Job::Delete(job) => job.abort(core),
                Job::Get(job) => core.abort_query(&job.reply, job.response_type),
                Job::DirectGet(job) => core.respond_informational(&job.reply, NO_RESPONDERS, b""),
                Job::Digest(job) => core.abort_query(&job.reply, FILL_RESPONSE_TYPE),
                Job::DryRun(job) => core.abort_query(&job.reply, DRY_RUN_RESPONSE_TYPE),
                Job::Info(job) => job.abort(core),
                Job::Consumer(job) => job.abort(core),
                Job::Trim | Job::TrimSubjects(_) | Job::Free(_) | Job::Recover(_) => {}
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.listings);
        shrink(&mut self.round_robin);
    }
}

impl Stream {
    /// Queues a job for later slices.
    pub(super) fn queue_job(&mut self, job: Job) {
        self.jobs.adopt_dropped(&mut self.core);
        self.jobs.round_robin.push_back(job);
    }

    /// Runs the first slice of a job immediately. Most jobs need no more.
    pub(super) fn start_job(&mut self, mut job: Job) {
        if self.run_job(&mut job) != SliceStatus::Idle {
            self.queue_job(job);
        }
    }

    /// Starts a response with the stream's info. One that includes a list queues behind earlier
    /// such responses.
    pub(super) fn start_info_response(&mut self, mut info_job: StreamInfoJob) {
        if !info_job.has_list() {
            self.start_job(Job::Info(Box::new(info_job)));
        } else if !self.jobs.listings.is_empty()
            || self.run_info_job(&mut info_job) != SliceStatus::Idle
        {
            self.jobs.listings.push_back(info_job);
        }
    }

    /// Whether a change is in progress that a crash must not leave half done. The log must not
    /// start a commit batch in the meantime. If a change is stuck because its disk reads fail, it
    /// does not count: its remaining work is saved in the same commit batch.
    pub fn has_change_in_progress(&self) -> bool {
        self.core.has_change_in_progress()
    }

    /// Whether the change in progress can continue without waiting for a file read.
    pub fn can_continue_change(&self) -> bool {
        self.core.can_continue_change()
    }

    /// Finishes the changes in progress at shutdown, and stores the messages that wait for them. If
    /// that needs a read, call again when it completes.
    pub fn finish_changes(&mut self) {
        let quota = self.admission.backlog.quota;
        let bytes_before = self.core.log.bytes();
        loop {
            let changes_status = self.core.run_atomic_jobs();
            let quota = quota.after_growth(bytes_before, self.core.log.bytes());
            let backlog_status = self.intake().publish_backlog(&quota);
            if changes_status.or(backlog_status) != SliceStatus::More
                && !self.core.can_continue_change()
            {
                return;
            }
        }
    }

    /// Runs one slice of some of the jobs.
    pub(super) fn run_jobs(&mut self) -> SliceStatus {
        self.jobs.adopt_dropped(&mut self.core);

        if let Some(mut info_job) = self.jobs.listings.pop_front()
            && self.run_info_job(&mut info_job) != SliceStatus::Idle
        {
            self.jobs.listings.push_front(info_job);
        }
        let mut status = if self.jobs.listings.is_empty() {
            SliceStatus::Idle
        } else {
            SliceStatus::More
        };

        let mut unvisited = self.jobs.round_robin.len();
        let mut budget = LoopBudget::new(&self.core.log, unvisited.min(SHORT_JOBS_PER_SLICE));
        let mut long_jobs = 0;
        let mut any_finished = false;
        while long_jobs < JOBS_PER_SLICE && budget.try_continue(&self.core.log) {
            let mut job = self
                .jobs
                .round_robin
                .pop_front()
                .expect("the budget does not exceed the number of queued jobs");
            let job_status = self.run_job(&mut job);
            self.jobs.adopt_dropped(&mut self.core);
            self.core.log.meter.count(cost::LOOKUP);
            if job_status != SliceStatus::Idle {
                self.jobs.round_robin.push_back(job);
            }

            unvisited -= 1;
            long_jobs += usize::from(job_status == SliceStatus::More);
            any_finished |= job_status == SliceStatus::Idle;
            status = status.or(job_status);
        }

        // After a job has finished, ask for another slice if other jobs have not run yet. If all
        // the jobs that ran are waiting for reads, the others run when one of those reads
        // completes.
        if any_finished
            && !self.jobs.round_robin.is_empty()
            && (unvisited > 0 || status == SliceStatus::Idle)
        {
            SliceStatus::More
        } else {
            status
        }
    }

    fn run_job(&mut self, job: &mut Job) -> SliceStatus {
        let core = &mut self.core;
        let result = match job {
            Job::Purge(job) => job.run(core),
            Job::Delete(job) => job.run(core),
            Job::Trim => Ok(self.trim()),
            Job::TrimSubjects(job) => job.run(core),
            Job::DryRun(job) => job.run(core),
            Job::Free(dropped) => {
                if dropped.free_some() {
                    return SliceStatus::Idle;
                }
                Ok(SliceStatus::More)
            }
            Job::Get(job) => Ok(job.run(&mut Reader::new(core))),
            Job::DirectGet(job) => Ok(job.run(&mut Reader::new(core))),
            Job::Digest(job) => Ok(job.run(&mut Reader::new(core))),
            Job::Info(job) => Ok(self.run_info_job(job)),
            Job::Consumer(job) => Ok(job.run(core, self.definition_watch.as_deref())),
            Job::Recover(job) => Ok(job.run(core, &mut self.admission)),
        };
        result.unwrap_or(SliceStatus::Reading)
    }

    fn run_info_job(&mut self, info_job: &mut StreamInfoJob) -> SliceStatus {
        let is_applying_config = |core: &Core| self.jobs.is_applying_config(core);
        info_job.run(&mut self.core, self.sourcing.as_deref(), is_applying_config)
    }

    /// Does one slice of removing the messages that exceed the count, size or age limits.
    pub(super) fn trim(&mut self) -> SliceStatus {
        if self.core.is_releasing_for_update() {
            return SliceStatus::Idle;
        }

        let intake = &mut Intake::new(&mut self.core, &mut self.admission, self.jobs.len());
        self.age_expiry.trim(intake)
    }
}
