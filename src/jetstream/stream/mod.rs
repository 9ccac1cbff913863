//! A stream: what happens to a publish, and to requests about messages. *Hot path.*
//!
//! It is pure: messages, requests and the time come in as values, and what it says to clients goes
//! out as [`Answers`]. Rules, their order and all texts are nats-server's (`stream.go`).
//!
//! How to use a [`Stream`]
//! - [`Stream::publish`] checks a message and stores it.
//! - [`Stream::request`] takes a request. Its answer may need several slices.
//! - [`Stream::run`] does one slice of all work that is left. It is called after both, again while
//!   it returns [`Rest::More`], and at [`Stream::next_time`].
//! - [`Stream::next_message`] has what may leave.
//!
//! Its parts
//! - `admission` decides whether a message is taken: checks, ids, batches, counters.
//! - The [`Log`] has the messages, and `retention` removes them.
//! - `timers` know which messages end or publish at a time of their own.
//! - [`Consumers`] deliver messages, and `readers` answer gets.
//! - `sourcing` copies the messages of other streams, and `backup` sends and takes archives.
//! - A [`service`] of another crate may keep its data in the stream, and run with it.
//! - `following` makes it one of several replicas, and `recollection` outlasts a rollback.
//!   `copied_ids` go with a copy.
//! - `replies` wait for the log, and `job`s for further slices.
//!
//! Invariants
//! - Nothing is said to a client before the log is durable up to what it states. Only while the
//!   disk takes nothing, refusals and reports show what is in memory.
//! - One call does a limited amount of work. Removing many messages goes on in the next slices.

mod admission;
mod backup;
mod consumers;
mod disk;
mod effects;
mod follower;
mod headers;
mod intake;
mod jobs;
mod offline;
mod outgoing;
mod readers;
mod recovery;
mod replica;
mod replies;
mod request;
mod retention;
mod saved;
mod scan;
pub mod service;
mod sourcing;
mod timers;
mod update;

use super::answers::Answers;
use super::api::{Cluster, Server};
use super::capacity::{Shortage, Shortages};
use super::config::{AccountLimits, StreamConfig, memory_of};
use super::consumer::{Moment, ReplySubject};
use super::errors::{ApiError, INSUFFICIENT_RESOURCES, STREAM_TOO_MANY_REQUESTS};
use super::json::Time;
use admission::Admission;
use backup::Backups;
use jobs::Jobs;
use readers::Reader;
use replies::Replies;
use retention::Ageing;
use saved::Damage;
use service::Service;
use sourcing::Sourcing;
use std::sync::Arc;
use timers::{Schedules, Timers};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::Subject;
use trunkline_log::{Log, LogState};

#[doc(hidden)]
pub use crate::portable::{PortableConsumer, PortableStream, SourcePositions};
pub use admission::{BATCHES_BYTES_MAX, Quota};
pub use consumers::Consumers;
pub use effects::{OutboundMessage, StreamEffect, StreamSubscription};
pub use replica::Role;

pub use follower::Recollection;
pub use offline::{Mended, Resting, States};
pub use outgoing::Outgoing;
pub use request::{Request, refusal};

pub(crate) use saved::save_as_single;
pub use saved::{has_been_in_cluster, has_open_damage, is_readable};
pub use trunkline_log::Rest;

/// A message for a stream. Without a reply subject nothing is ever answered.
#[derive(Clone, Copy, Debug)]
pub struct Publication<'a> {
    pub subject: Subject<'a>,
    /// Empty: none.
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

/// One stream, on its home shard.
#[derive(Debug)]
pub struct Stream {
    server: Arc<Server>,
    /// The limits of its account.
    account: AccountLimits,
    /// For transforms, and for consumers without a name.
    random: Secrets,
    config: StreamConfig,
    /// What stands for it in the subjects of acks.
    ack_tokens: Box<str>,
    /// The memory that it takes.
    config_bytes: usize,
    /// What it and its consumers may take in addition.
    allowance: u64,
    created: Time,
    role: Role,
    /// See [`Stream::revision`].
    revision: u64,
    /// In a cluster: what answers show of its servers.
    cluster: Option<Box<Cluster>>,
    damage: Damage,
    admission: Admission,
    log: Log,
    ageing: Ageing,
    timers: Timers,
    consumers: Consumers,
    activity: follower::Activity,
    /// `None` if it has never had an origin.
    sourcing: Option<Box<Sourcing>>,
    backups: Option<Box<Backups>>,
    /// `None` before its first dead letter.
    letter_inbox: Option<Box<consumers::LetterInbox>>,
    /// `None` unless a registered service claims the stream.
    service: Option<Box<dyn Service>>,
    /// It is filled from an archive, and not whole yet.
    is_restoring: bool,
    replies: Replies,
    jobs: Jobs,
    /// Whether a job still reads what was there before a restart.
    is_recovering: bool,
    /// Of the present call.
    time: Moment,
    /// Messages refused as too busy, of which the home has not heard.
    busy_refusals: u64,
    /// The limits that have made it refuse something. The home reports them.
    pub shortages: Shortages,
}

impl Stream {
    /// A new stream with its log. The configuration is checked. `seed` is a secret.
    pub fn new(
        server: Arc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Stream {
        let mut stream = Stream::with_log(server, config, created, log, seed);
        stream.save(saved::STREAM);
        stream.follow_origins();
        stream
    }

    fn with_log(
        server: Arc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Stream {
        let mut stream = Stream {
            admission: Admission::new(&config, &server, seed),
            service: None,
            ack_tokens: server.ack_form.stream_tokens(&config.name),
            server,
            account: AccountLimits::default(),
            random: Secrets::from_seed(seed),
            config_bytes: memory_of(&config),
            allowance: u64::MAX,
            config,
            created,
            log,
            role: Role::Leading,
            revision: 0,
            cluster: None,
            ageing: Ageing::default(),
            timers: Timers::default(),
            replies: Replies::default(),
            jobs: Jobs::default(),
            is_recovering: false,
            consumers: Consumers::default(),
            activity: follower::Activity::new(),
            sourcing: None,
            backups: None,
            letter_inbox: None,
            is_restoring: false,
            damage: Damage::default(),
            time: Moment {
                now: Now::ZERO,
                wall: 0,
            },
            busy_refusals: 0,
            shortages: Shortages::default(),
        };
        stream.pin_index();
        stream
    }

    /// Sets the limits of the stream's account, and of the server. Without this, the account has
    /// none.
    pub fn set_limits(&mut self, limits: AccountLimits, server: Arc<Server>) {
        self.account = limits;
        self.server = server;
    }

    pub fn config(&self) -> &StreamConfig {
        &self.config
    }

    pub fn created(&self) -> Time {
        self.created
    }

    /// How many requests it has refused.
    pub fn refusals(&self) -> u64 {
        self.replies.refusals
    }

    /// The stream is deleted. Returns what is left of it, its answers that have not left yet, and
    /// the reply subjects of the pull requests that wait.
    pub fn end(mut self) -> (Log, Consumers, [Answers; 2], Vec<ReplySubject>) {
        let waiting = self.consumers.end();
        (
            self.log,
            self.consumers,
            self.replies.into_queues(),
            waiting,
        )
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// For file orders, their results, and the store's own work.
    pub fn log_mut(&mut self) -> &mut Log {
        self.consumers.outputs.unprepare();
        &mut self.log
    }

    /// About the memory for what it knows of its messages. The limits of a stream do not bound
    /// that: it may be many times their bytes, and ids outlive their messages.
    pub fn index_bytes(&self) -> u64 {
        let queued = self.sourcing.as_ref().map_or(0, |own| own.bytes());
        let of_service = self.service().map_or(0, Service::index_bytes);
        of_service
            + self.log.memory().index
            + (self.admission.ids_bytes() + self.timers.bytes() + queued) as u64
    }

    /// About the memory for the stream itself and its consumers.
    pub fn asset_bytes(&self) -> u64 {
        (self.config_bytes + self.consumers.bytes()) as u64
            + self.log.memory().removed_states
            + self.log.files().states_bytes()
            + self.service().map_or(0, Service::asset_bytes)
    }

    /// Says how much more memory the stream and its consumers may take. Without any, consumers go
    /// on with little.
    pub fn allow_memory(&mut self, bytes: u64) {
        self.allowance = bytes;
    }

    /// Refuses to go from `before` to `after` bytes, if there is no memory for it.
    fn check_growth(&self, before: usize, after: usize) -> Result<(), ApiError> {
        match after.saturating_sub(before) as u64 > self.allowance {
            true => {
                self.shortages.note(Shortage::Assets);
                Err(INSUFFICIENT_RESOURCES)
            }
            false => Ok(()),
        }
    }

    /// Replaces the configuration. The new one is checked, and `config::update` allows it. It holds
    /// for all messages as soon as [`Stream::announce`] has answered.
    ///
    /// # Errors
    /// If existing consumers ask for more than it allows them, too much waits for the disk, or
    /// there is no memory for it. Then nothing has changed.
    pub fn update(&mut self, config: StreamConfig) -> Result<(), ApiError> {
        if self.is_disk_behind(false) {
            return Err(STREAM_TOO_MANY_REQUESTS);
        }
        let (old, new) = (&self.config.consumer_limits, &config.consumer_limits);
        self.consumers.check_limits(old, new)?;
        let config_bytes = memory_of(&config);
        self.check_growth(self.config_bytes, config_bytes)?;
        self.config_bytes = config_bytes;
        let old = std::mem::replace(&mut self.config, config);
        self.confirm_config();
        self.save(saved::STREAM);
        self.follow_update(&old);
        Ok(())
    }

    /// Does one slice of the work that is left. `quota` is for the messages that it stores.
    pub fn run(&mut self, quota: &Quota, time: Moment) -> Rest {
        self.time = time;
        if self.consumers.outputs.has_deliveries() {
            // They leave first: this work may remove their messages.
            return Rest::More;
        }
        let rest = self.run_slice(quota);
        if rest == Rest::More {
            self.log.meter.count(price::SLICE);
        }
        rest
    }

    fn run_slice(&mut self, quota: &Quota) -> Rest {
        self.admission.forget_old(&self.config, self.time.wall);
        let changes = self.run_atomic_jobs();
        if !self.is_ready() {
            // Which messages never end, and when others are due, is not known yet.
            return changes.or(self.run_jobs());
        }
        if self.role != Role::Leading || self.is_restoring {
            // A takeover reads the schedules again.
            self.timers.schedules = Schedules::default();
            return changes.or(self.run_jobs());
        }
        let found = self.find_timers();
        let trimmed = self.trim();
        // Schedules may never be done, and each of their messages may add a job.
        let mut rest = changes.or(trimmed).or(self.publish_scheduled(quota));
        rest = rest.or(found).or(self.publish_backlog(quota));
        if trimmed != Rest::More {
            rest = rest.or(self.run_jobs());
        }
        match changes == Rest::Idle && self.jobs.has_atomic() {
            true => Rest::More,
            false => rest,
        }
    }

    /// When a message or an id grows too old, since the Unix epoch. `None`: never.
    pub fn next_time(&self) -> Option<u64> {
        if !self.is_ready() {
            return None;
        }
        if self.role != Role::Leading || self.is_restoring {
            return self.admission.next_time(&self.config);
        }
        let times = [
            self.next_end(),
            self.timers.schedules.next_time(),
            self.admission.next_time(&self.config),
        ];
        times.into_iter().flatten().min()
    }

    fn state(&self) -> LogState {
        self.log.state()
    }

    fn reader(&mut self) -> Reader<'_> {
        Reader {
            expiry: readers::Expiry::of(self),
            name: &self.config.name,
            log: &mut self.log,
            replies: &mut self.replies,
        }
    }

    /// See [`Replies::answer`].
    fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies.answer(&self.log, to, headers, payload);
    }

    /// See [`Replies::inform`].
    fn inform(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies.inform(&self.log, to, headers, payload);
    }
}

#[cfg(test)]
mod tests;
