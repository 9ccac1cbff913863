//! Work that may take several slices: requests, and changes of many messages.

use super::Stream;
use super::consumer_requests::Introduce;
use super::direct::DirectGet;
use super::get::Get;
use super::info::Show;
use super::purge::{Purge, Release, TrimSubjects};
use super::saved::Remember;
use crate::store::Log;
use trunkline_configuration::base::budget::Mark;

/// Why a slice of work has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Rest {
    /// There is more to do: call again in a later turn.
    More,
    /// A message is being read from a file, or written to one: call again when that is done.
    Reading,
    /// Nothing to do before the next event, or [`Stream::next_time`].
    Idle,
}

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
    /// Removes the oldest messages beyond the limits.
    Trim,
    TrimSubjects(TrimSubjects),
    Release(Release),
    Get(Box<Get>),
    DirectGet(Box<DirectGet>),
    Show(Box<Show>),
    Introduce(Box<Introduce>),
    Remember(Remember),
}

impl Job {
    fn run(&mut self, stream: &mut Stream) -> Rest {
        match self {
            Job::Purge(job) => job.run(stream),
            Job::Trim => stream.apply_limits(),
            Job::TrimSubjects(job) => job.run(stream),
            Job::Release(job) => job.run(stream),
            Job::Get(job) => job.run(stream),
            Job::DirectGet(job) => job.run(stream),
            Job::Show(job) => job.run(stream),
            Job::Introduce(job) => job.run(stream),
            Job::Remember(job) => job.run(stream),
        }
    }

    /// Whether it removes messages as a part of another change: a rollup, an ack, or the deletion
    /// of a consumer. No restart would take it up again, so all of it must be in one wave.
    fn is_atomic(&self) -> bool {
        match self {
            Job::Purge(purge) => purge.is_rollup(),
            Job::Release(_) => true,
            _ => false,
        }
    }

    /// Whether it enforces a new configuration. Answers that show the stream wait for it.
    pub(super) fn is_change(&self) -> bool {
        matches!(self, Job::Trim | Job::TrimSubjects(_) | Job::Release(_))
    }
}

impl Stream {
    /// Does the first slice of a job at once. Most need no other.
    pub(super) fn begin(&mut self, mut job: Job) {
        if job.run(self) != Rest::Idle {
            self.jobs.push_back(job);
        }
    }

    /// The same for an answer that shows the stream. One with a list waits for those before it.
    pub(super) fn begin_showing(&mut self, mut show: Show) {
        if !show.has_list() {
            self.begin(Job::Show(Box::new(show)));
        } else if !self.listings.is_empty() || show.run(self) != Rest::Idle {
            self.listings.push_back(show);
        }
    }

    /// Whether a change has begun that a crash must not find half done. The log must begin no wave
    /// meanwhile.
    pub fn is_amid_change(&self) -> bool {
        self.jobs.iter().any(Job::is_atomic)
    }

    /// The server stops: does the rest of such changes at once.
    pub fn finish_changes(&mut self) {
        while let Some(index) = self.jobs.iter().position(Job::is_atomic)
            && let Some(mut job) = self.jobs.remove(index)
        {
            while job.run(self) != Rest::Idle {}
        }
    }

    /// Whether so many jobs wait that a request of this size is refused.
    pub(super) fn is_too_busy_for(&self, request_bytes: usize) -> bool {
        let waiting = self.jobs.len() + self.listings.len();
        waiting * (JOB_BYTES + request_bytes) >= JOBS_BYTES_MAX
    }

    /// Does one slice of each job.
    pub(super) fn run_jobs(&mut self) -> Rest {
        if let Some(mut show) = self.listings.pop_front()
            && show.run(self) != Rest::Idle
        {
            self.listings.push_front(show);
        }
        let mut rest = if self.listings.is_empty() {
            Rest::Idle
        } else {
            Rest::More
        };
        for _ in 0..self.jobs.len().min(JOBS_A_SLICE) {
            let Some(mut job) = self.jobs.pop_front() else {
                break;
            };
            match job.run(self) {
                Rest::Idle => continue,
                Rest::Reading if rest == Rest::Idle => rest = Rest::Reading,
                Rest::Reading => {}
                Rest::More => rest = Rest::More,
            }
            self.jobs.push_back(job);
        }
        match rest {
            Rest::Idle if !self.jobs.is_empty() => Rest::More,
            rest => rest,
        }
    }
}

/// Each takes some 100 µs at most.
const JOBS_A_SLICE: usize = 2;

/// A request is refused if as many of its size as there are jobs would take so many bytes. That
/// leaves room for 8,192 small ones. Each counts [`JOB_BYTES`] beside its own.
const JOBS_BYTES_MAX: usize = 8 << 20;
const JOB_BYTES: usize = 1024;
