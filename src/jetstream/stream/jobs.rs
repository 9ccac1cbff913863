//! Jobs: work that may take several slices (bounded amounts of work) and span commit batches (group
//! commits), such as requests and bulk changes. Each job gets only the parts of the stream that it
//! needs.

use super::consumer_api::ConsumerJob;
use super::core::{Core, Purge};
use super::intake::Intake;
use super::readers::{Digest, DirectGet, Get, Reader, Show};
use super::recovery::Recovery;
use super::request::NO_RESPONDERS;
use super::retention::{Delete, TrimSubjects};
use super::scan::Slice;
use super::{Rest, Stream};
use crate::api::FILL_RESPONSE_TYPE;
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_base::budget::price;
use trunkline_log::Dropped;
use trunkline_log::buffers::shrink;

#[derive(Debug)]
pub(super) enum Job {
    Purge(Box<Purge>),
    Delete(Box<Delete>),
    /// Removes the oldest messages beyond the limits.
    Trim,
    TrimSubjects(TrimSubjects),
    /// Frees the memory of dropped messages.
    Free(Box<Dropped>),
    Get(Box<Get>),
    DirectGet(Box<DirectGet>),
    Digest(Box<Digest>),
    Show(Box<Show>),
    Consumer(ConsumerJob),
    Recover(Recovery),
}

/// A stream's unfinished jobs, except for the atomic ones. Those must commit together with their
/// cause, and are in `Core`.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// Responses with long lists. Only the first one runs.
    listings: VecDeque<Show>,
    /// All other jobs, which run round-robin.
    others: VecDeque<Job>,
}

/// Maximum number of long jobs run in one slice. Each takes at most about 100 µs.
const JOBS_PER_SLICE: usize = 2;

/// Maximum number of jobs run in one slice, counting those that finish or wait for a read, which
/// take far less time. This many reads can be in flight at once.
const SHORT_JOBS_PER_SLICE: usize = 64;

impl Jobs {
    /// Queues a job for later slices.
    pub(super) fn push(&mut self, core: &mut Core, job: Job) {
        self.adopt_dropped(core);
        self.others.push_back(job);
    }

    /// Queues jobs to free the messages that the core has dropped, ahead of any later job.
    #[inline]
    fn adopt_dropped(&mut self, core: &mut Core) {
        for dropped in core.take_dropped() {
            self.others.push_back(Job::Free(Box::new(dropped)));
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.listings.len() + self.others.len()
    }

    /// Whether a job may still be enforcing a new configuration. Responses with the stream's info
    /// wait for it.
    fn has_change(&self, core: &Core) -> bool {
        let is_change = |job: &Job| matches!(job, Job::Trim | Job::TrimSubjects(_));
        core.atomic.has_release() || self.others.iter().any(is_change)
    }

    /// Aborts all jobs and notifies their clients, because the stream has lost leadership or is
    /// deleted.
    pub(super) fn give_up(&mut self, core: &mut Core) {
        let Jobs { listings, others } = std::mem::take(self);
        listings.iter().for_each(|show| show.give_up(core));
        for job in &others {
            match job {
                Job::Purge(job) => job.give_up(core),
                Job::Delete(job) => job.give_up(core),
                // `false`: a read changes nothing, so its client can simply retry.
                Job::Get(job) => core.give_up(&job.to, job.answer, false),
                Job::DirectGet(job) => core.inform(&job.to, NO_RESPONDERS, b""),
                Job::Digest(job) => core.give_up(&job.to, FILL_RESPONSE_TYPE, false),
                Job::Show(job) => job.give_up(core),
                Job::Consumer(job) => job.give_up(core),
                Job::Trim | Job::TrimSubjects(_) | Job::Free(_) | Job::Recover(_) => {}
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.listings);
        shrink(&mut self.others);
    }
}

impl Stream {
    /// Runs the first slice of a job immediately. Most jobs need no more.
    pub(super) fn begin(&mut self, mut job: Job) {
        if self.run_job(&mut job) != Rest::Idle {
            self.jobs.push(&mut self.core, job);
        }
    }

    /// Starts a response with the stream's info. One that includes a list queues behind earlier
    /// such responses.
    pub(super) fn begin_info_response(&mut self, mut show: Show) {
        if !show.has_list() {
            self.begin(Job::Show(Box::new(show)));
        } else if !self.jobs.listings.is_empty() || self.show(&mut show) != Rest::Idle {
            self.jobs.listings.push_back(show);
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
        let bytes = self.core.log.bytes();
        loop {
            let changes = self.core.run_atomic_jobs();
            let quota = quota.after(bytes, self.core.log.bytes());
            let backlog = self.intake().publish_backlog(&quota);
            if changes.or(backlog) != Rest::More && !self.core.can_continue_change() {
                return;
            }
        }
    }

    /// Runs one slice of some of the jobs.
    pub(super) fn run_jobs(&mut self) -> Rest {
        self.jobs.adopt_dropped(&mut self.core);
        if let Some(mut show) = self.jobs.listings.pop_front()
            && self.show(&mut show) != Rest::Idle
        {
            self.jobs.listings.push_front(show);
        }
        let mut rest = if self.jobs.listings.is_empty() {
            Rest::Idle
        } else {
            Rest::More
        };
        let mut unseen = self.jobs.others.len();
        let mut slice = Slice::new(&self.core.log, unseen.min(SHORT_JOBS_PER_SLICE));
        let mut long = 0;
        let mut has_ended = false;
        while long < JOBS_PER_SLICE && slice.goes_on(&self.core.log) {
            let mut job = self.jobs.others.pop_front().expect("the budget does not exceed the number of queued jobs");
            let own = self.run_job(&mut job);
            self.jobs.adopt_dropped(&mut self.core);
            self.core.log.meter.count(price::LOOK_UP);
            if own != Rest::Idle {
                self.jobs.others.push_back(job);
            }
            unseen -= 1;
            long += usize::from(own == Rest::More);
            has_ended |= own == Rest::Idle;
            rest = rest.or(own);
        }
        // After a job has finished, ask for another slice if other jobs have not run yet. If all
        // the jobs that ran are waiting for reads, the others run when one of those reads
        // completes.
        if has_ended && !self.jobs.others.is_empty() && (unseen > 0 || rest == Rest::Idle) {
            Rest::More
        } else {
            rest
        }
    }

    fn run_job(&mut self, job: &mut Job) -> Rest {
        let core = &mut self.core;
        let rest = match job {
            Job::Purge(job) => job.run(core),
            Job::Delete(job) => job.run(core),
            Job::Trim => Ok(self.trim()),
            Job::TrimSubjects(job) => job.run(core),
            Job::Free(dropped) => Ok(if dropped.free_some() {
                Rest::Idle
            } else {
                Rest::More
            }),
            Job::Get(job) => Ok(job.run(&mut Reader::of(core))),
            Job::DirectGet(job) => Ok(job.run(&mut Reader::of(core))),
            Job::Digest(job) => Ok(job.run(&mut Reader::of(core))),
            Job::Show(job) => Ok(self.show(job)),
            Job::Consumer(job) => Ok(job.run(core, self.watch.as_deref())),
            Job::Recover(job) => Ok(job.run(core, &mut self.admission)),
        };
        rest.unwrap_or(Rest::Reading)
    }

    fn show(&mut self, show: &mut Show) -> Rest {
        let has_change = |core: &Core| self.jobs.has_change(core);
        show.run(&mut self.core, self.sourcing.as_deref(), has_change)
    }

    /// Does one slice of removing the messages that exceed the count, size or age limits.
    pub(super) fn trim(&mut self) -> Rest {
        let intake = &mut Intake::new(&mut self.core, &mut self.admission, self.jobs.len());
        self.ageing.trim(intake)
    }
}
