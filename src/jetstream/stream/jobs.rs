//! Work that may take several slices: requests, and changes of many messages.

use super::Rest;
use super::Stream;
use super::consumers::{Confirmation, ListConsumers, ResetConsumer, ShowConsumer};
use super::readers::{DirectGet, Get, Show};
use super::recovery::Recovery;
use super::retention::{Delete, Purge, Release, TrimSubjects};
use std::collections::VecDeque;
use trunkline_base::budget::{Mark, price};
use trunkline_log::buffers::shrink;
use trunkline_log::{Dropped, Log};

/// Ends a loop after some rounds, or earlier if they have been expensive.
#[derive(Debug)]
pub(super) struct Slice {
    rounds_left: usize,
    end: Mark,
}

impl Slice {
    #[inline]
    pub(super) fn new(log: &Log, rounds_max: usize) -> Slice {
        Slice {
            rounds_left: rounds_max,
            end: log.slice(),
        }
    }

    /// Whether another round may begin. Counts it.
    #[inline]
    pub(super) fn goes_on(&mut self, log: &Log) -> bool {
        let has_round = self.rounds_left > 0;
        self.rounds_left -= usize::from(has_round);
        has_round && !log.meter.has_reached(self.end)
    }
}

#[derive(Debug)]
pub(super) enum Job {
    Purge(Box<Purge>),
    Delete(Box<Delete>),
    /// Removes what a message of this subject has displaced.
    Displace(Box<[u8]>),
    /// Removes the oldest messages beyond the limits.
    Trim,
    TrimSubjects(TrimSubjects),
    Release(Release),
    /// Frees the memory of messages that are gone.
    Free(Box<Dropped>),
    Get(Box<Get>),
    DirectGet(Box<DirectGet>),
    Show(Box<Show>),
    ShowConsumer(Box<ShowConsumer>),
    ListConsumers(Box<ListConsumers>),
    ResetConsumer(Box<ResetConsumer>),
    Confirm(Box<Confirmation>),
    Recover(Recovery),
}

/// The jobs of a stream that are not done.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// The [atomic](Job::is_atomic) ones. Only the first one is worked on.
    atomic: VecDeque<Job>,
    /// Whether one of these has had to wait for a read since there was none.
    awaits_read: bool,
    /// Answers with long lists. Only the first one is worked on.
    listings: VecDeque<Show>,
    /// The rest. They take turns.
    others: VecDeque<Job>,
}

/// Each takes some 100 µs at most.
const JOBS_A_SLICE: usize = 2;

/// Those that end or wait for a read take far less. So many reads can be on their way at once.
const SHORT_JOBS_A_SLICE: usize = 64;

/// Most atomic jobs remove a single message.
const ATOMIC_JOBS_A_SLICE: usize = 256;

/// A request is refused if as many of its size as there are jobs would take so many bytes. That
/// leaves room for 8,192 small ones. Each counts [`JOB_BYTES`] beside its own.
const JOBS_BYTES_MAX: usize = 8 << 20;
const JOB_BYTES: usize = 1024;

impl Job {
    fn run(&mut self, stream: &mut Stream) -> Rest {
        let rest = match self {
            Job::Purge(job) => job.run(stream),
            Job::Delete(job) => job.run(stream),
            Job::Displace(subject) => {
                let subject = stream.log.subject(subject).map(|(id, _)| id);
                stream.displace(subject).map(|()| Rest::Idle)
            }
            Job::Trim => Ok(stream.trim()),
            Job::TrimSubjects(job) => job.run(stream),
            Job::Release(job) => job.run(stream),
            Job::Free(dropped) => Ok(match dropped.free_some() {
                true => Rest::Idle,
                false => Rest::More,
            }),
            Job::Get(job) => Ok(job.run(&mut stream.reader())),
            Job::DirectGet(job) => Ok(job.run(&mut stream.reader())),
            Job::Show(job) => Ok(job.run(stream)),
            Job::ShowConsumer(job) => Ok(job.run(stream)),
            Job::ListConsumers(job) => Ok(job.run(stream)),
            Job::ResetConsumer(job) => Ok(job.run(stream)),
            Job::Confirm(job) => Ok(job.run(stream)),
            Job::Recover(job) => Ok(job.run(stream)),
        };
        rest.unwrap_or(Rest::Reading)
    }

    /// Whether it removes messages as a part of another change: a publish, an ack, or the deletion
    /// of a consumer. No restart would take it up again, so all of it must be in one wave.
    fn is_atomic(&self) -> bool {
        match self {
            Job::Purge(purge) => purge.is_rollup(),
            Job::Displace(_) | Job::Release(_) => true,
            _ => false,
        }
    }
}

impl Jobs {
    /// Adds a job for later slices.
    pub(super) fn push(&mut self, job: Job) {
        match job.is_atomic() {
            true => self.atomic.push_back(job),
            false => self.others.push_back(job),
        }
    }

    /// The same for one that waits for a read.
    pub(super) fn push_unread(&mut self, job: Job) {
        self.awaits_read |= job.is_atomic();
        self.push(job);
    }

    /// Whether the atomic jobs have had to wait for a read.
    #[inline]
    pub(super) fn awaits_read(&self) -> bool {
        self.awaits_read
    }

    pub(super) fn has_atomic(&self) -> bool {
        !self.atomic.is_empty()
    }

    /// Whether a message has yet to displace older ones of its subject.
    #[inline]
    pub(super) fn has_displacement(&self) -> bool {
        let is_it = |job: &Job| matches!(job, Job::Displace(_));
        self.awaits_read && self.atomic.iter().any(is_it)
    }

    /// Whether one may enforce a new configuration. Answers that show the stream wait for it.
    pub(super) fn has_change(&self) -> bool {
        let is_change =
            |job: &Job| matches!(job, Job::Trim | Job::TrimSubjects(_) | Job::Release(_));
        self.atomic.iter().chain(&self.others).any(is_change)
    }

    /// Whether so many wait that a request of this size is refused.
    pub(super) fn is_too_busy_for(&self, request_bytes: usize) -> bool {
        let waiting = self.atomic.len() + self.listings.len() + self.others.len();
        waiting * (JOB_BYTES + request_bytes) >= JOBS_BYTES_MAX
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.atomic);
        shrink(&mut self.listings);
        shrink(&mut self.others);
    }
}

impl Stream {
    /// Does the first slice of a job at once. Most need no other.
    pub(super) fn begin(&mut self, mut job: Job) {
        match job.run(self) {
            Rest::Idle => {}
            Rest::More => self.jobs.push(job),
            Rest::Reading => self.jobs.push_unread(job),
        }
    }

    /// The same for an answer that shows the stream. One with a list waits for those before it.
    pub(super) fn begin_showing(&mut self, mut show: Show) {
        if !show.has_list() {
            self.begin(Job::Show(Box::new(show)));
        } else if !self.jobs.listings.is_empty() || show.run(self) != Rest::Idle {
            self.jobs.listings.push_back(show);
        }
    }

    /// Whether a change has begun that a crash must not find half done. The log must begin no wave
    /// meanwhile. A change whose reads fail holds up nothing: a crash then leaves messages that
    /// should have gone, and loses none.
    pub fn is_amid_change(&self) -> bool {
        self.jobs.has_atomic() && !(self.jobs.awaits_read && self.log.files().index_has_failed())
    }

    /// Whether such a change can go on without a result from the files.
    pub fn can_go_on_with_change(&self) -> bool {
        self.jobs.has_atomic() && !self.jobs.awaits_read
    }

    /// The server stops: does the rest of such changes, and stores the messages that wait for them.
    /// Where that needs a read, call again when it is done.
    pub fn finish_changes(&mut self) {
        let quota = self.admission.backlog.quota;
        let bytes = self.log.bytes();
        loop {
            let changes = self.run_atomic_jobs();
            let backlog = self.publish_backlog(&quota.after(bytes, self.log.bytes()));
            if changes.or(backlog) != Rest::More && !self.can_go_on_with_change() {
                return;
            }
        }
    }

    /// Does one slice of the atomic jobs.
    pub(super) fn run_atomic_jobs(&mut self) -> Rest {
        let mut slice = Slice::new(&self.log, ATOMIC_JOBS_A_SLICE);
        while let Some(mut job) = self.jobs.atomic.pop_front() {
            let rest = match slice.goes_on(&self.log) {
                true => job.run(self),
                false => Rest::More,
            };
            if rest != Rest::Idle {
                self.jobs.awaits_read |= rest == Rest::Reading;
                self.jobs.atomic.push_front(job);
                return rest;
            }
        }
        self.jobs.awaits_read = false;
        Rest::Idle
    }

    /// Does one slice of some of the other jobs.
    pub(super) fn run_jobs(&mut self) -> Rest {
        if let Some(mut show) = self.jobs.listings.pop_front()
            && show.run(self) != Rest::Idle
        {
            self.jobs.listings.push_front(show);
        }
        let mut rest = match self.jobs.listings.is_empty() {
            true => Rest::Idle,
            false => Rest::More,
        };
        let mut unseen = self.jobs.others.len();
        let mut slice = Slice::new(&self.log, unseen.min(SHORT_JOBS_A_SLICE));
        let (mut long, mut has_ended) = (0, false);
        while long < JOBS_A_SLICE && slice.goes_on(&self.log) {
            let mut job = self.jobs.others.pop_front().expect("they were counted");
            let own = job.run(self);
            self.log.meter.count(price::LOOK_UP);
            if own != Rest::Idle {
                self.jobs.others.push_back(job);
            }
            unseen -= 1;
            long += usize::from(own == Rest::More);
            has_ended |= own == Rest::Idle;
            rest = rest.or(own);
        }
        // If all that were run wait for reads, the others get their turn when one of these is done.
        match has_ended && !self.jobs.others.is_empty() && (unseen > 0 || rest == Rest::Idle) {
            true => Rest::More,
            false => rest,
        }
    }
}
