//! Work that may take several slices, and may be spread over commit batches: requests, and changes
//! of many messages. Each job gets only the parts of the stream that it needs.

use super::consumer_api::ConsumerJob;
use super::core::{Core, Purge};
use super::intake::Intake;
use super::readers::{Digest, DirectGet, Get, Reader, Show};
use super::recovery::Recovery;
use super::request::NO_RESPONDERS;
use super::retention::{Delete, TrimSubjects};
use super::scan::Slice;
use super::{Rest, Stream};
use crate::api::FILL_ANSWER;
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
    /// Frees the memory of messages that are gone.
    Free(Box<Dropped>),
    Get(Box<Get>),
    DirectGet(Box<DirectGet>),
    Digest(Box<Digest>),
    Show(Box<Show>),
    Consumer(ConsumerJob),
    Recover(Recovery),
}

/// The jobs of a stream that are not done, but for the atomic ones, which its core has.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// Answers with long lists. Only the first one is worked on.
    listings: VecDeque<Show>,
    /// The rest. They take turns.
    others: VecDeque<Job>,
}

/// Each takes some 100 µs at most.
const JOBS_A_SLICE: usize = 2;

/// Those that end or wait for a read take far less. So many reads can be on their way at once.
const SHORT_JOBS_A_SLICE: usize = 64;

impl Jobs {
    /// Adds a job for later slices.
    pub(super) fn push(&mut self, core: &mut Core, job: Job) {
        self.adopt_dropped(core);
        self.others.push_back(job);
    }

    /// Adds the jobs for the messages that the core has dropped. They come before any later job.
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

    /// Whether one may enforce a new configuration. Answers that show the stream wait for it.
    fn has_change(&self, core: &Core) -> bool {
        let is_change = |job: &Job| matches!(job, Job::Trim | Job::TrimSubjects(_));
        core.atomic.has_release() || self.others.iter().any(is_change)
    }

    /// Ends all jobs, and tells their clients: the stream has ceased to lead, or is deleted.
    pub(super) fn give_up(&mut self, core: &mut Core) {
        let Jobs { listings, others } = std::mem::take(self);
        listings.iter().for_each(|show| show.give_up(core));
        for job in &others {
            match job {
                Job::Purge(job) => job.give_up(core),
                Job::Delete(job) => job.give_up(core),
                Job::Get(job) => core.give_up(&job.to, job.answer, false),
                Job::DirectGet(job) => core.inform(&job.to, NO_RESPONDERS, b""),
                Job::Digest(job) => core.give_up(&job.to, FILL_ANSWER, false),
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
    /// Does the first slice of a job at once. Most need no other.
    pub(super) fn begin(&mut self, mut job: Job) {
        if self.run_job(&mut job) != Rest::Idle {
            self.jobs.push(&mut self.core, job);
        }
    }

    /// Begins an answer that shows the stream. One with a list waits for those before it.
    pub(super) fn begin_showing(&mut self, mut show: Show) {
        if !show.has_list() {
            self.begin(Job::Show(Box::new(show)));
        } else if !self.jobs.listings.is_empty() || self.show(&mut show) != Rest::Idle {
            self.jobs.listings.push_back(show);
        }
    }

    /// Whether a change has begun that a crash must not find half done. The log must begin no
    /// commit batch meanwhile. A change whose reads fail holds up nothing: a crash then leaves
    /// messages that should have gone, and loses none.
    pub fn is_amid_change(&self) -> bool {
        self.core.is_amid_change()
    }

    /// Whether such a change can go on without a result from the files.
    pub fn can_go_on_with_change(&self) -> bool {
        self.core.can_go_on_with_change()
    }

    /// The server stops: does the rest of such changes, and stores the messages that wait for them.
    /// Where that needs a read, call again when it is done.
    pub fn finish_changes(&mut self) {
        let quota = self.admission.backlog.quota;
        let bytes = self.core.log.bytes();
        loop {
            let changes = self.core.run_atomic_jobs();
            let quota = quota.after(bytes, self.core.log.bytes());
            let backlog = self.intake().publish_backlog(&quota);
            if changes.or(backlog) != Rest::More && !self.core.can_go_on_with_change() {
                return;
            }
        }
    }

    /// Does one slice of some of the jobs.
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
        let mut slice = Slice::new(&self.core.log, unseen.min(SHORT_JOBS_A_SLICE));
        let mut long = 0;
        let mut has_ended = false;
        while long < JOBS_A_SLICE && slice.goes_on(&self.core.log) {
            let mut job = self.jobs.others.pop_front().expect("they were counted");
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
        // If all that were run wait for reads, the others get their turn when one of these is done.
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

    /// Does one slice of removing the messages that are too many, too large or too old.
    pub(super) fn trim(&mut self) -> Rest {
        let intake = &mut Intake::new(&mut self.core, &mut self.admission, self.jobs.len());
        self.ageing.trim(intake)
    }
}
