//! A stream: what happens to a publish, and to requests about messages. *Hot path.*
//!
//! It is pure: messages, requests and the time come in as values, and what it says to clients goes
//! out as [`Answers`]. Rules, their order and all texts are nats-server's (`stream.go`).
//!
//! How to use a [`Stream`]
//! - [`Intake::publish`] checks a message and stores it.
//! - [`Stream::request`] takes a request. Its answer may need several slices.
//! - [`Stream::run`] does one slice of all work that is left. It is called after both, again while
//!   it returns [`Rest::More`], and at [`Stream::next_time`].
//! - [`Stream::drain`] gives what may leave to an [`Outlet`].
//!
//! Its parts, from the bottom. None of them knows [`Stream`].
//!
//! | module | what it does |
//! |---|---|
//! | `messages`, `request`, `effects`, `headers`, `outlet` | the values that come and go |
//! | `scan`, `saved` | walks over the log in slices; the states beside its messages |
//! | `replies`, `timers`, `consumers` | answers that wait; lifetimes and schedules; [`Consumers`] |
//! | `core` | keeps the log, the consumers and the timers consistent |
//! | `admission` | decides whether a message is taken: checks, ids, batches, counters |
//! | `intake`, `follower` | stores publishes; applies the changes of a leader |
//! | `recovery` | learns the ids and timers again after a restart |
//! | `sourcing`, `readers` | copies other streams; answers gets and shows the stream |
//! | `consumer_api`, `dispatcher` | creates, changes and shows consumers; runs them |
//! | `retention`, `backup` | removes by age and by request; backups and live migrations |
//! | [`service`], `offline` | the interface for other crates; a stream that does not run |
//!
//! [`Stream`] owns the parts, and does the work that spans them in `api`, `gets`, `jobs`,
//! `update`, `outgoing`, `history`, `disk`, `replica`, `unanswered`, `restart`, `tapping` and
//! `transfers`.
//!
//! Invariants
//! - Nothing is said to a client before the log is durable up to what it states. Only while the
//!   disk takes nothing, refusals and reports show what is in memory.
//! - One call does a limited amount of work. Removing many messages goes on in the next slices.

mod admission;
mod api;
mod backup;
mod consumer_api;
mod consumers;
mod core;
mod disk;
mod dispatcher;
mod effects;
mod follower;
mod gets;
mod headers;
mod history;
mod intake;
mod jobs;
mod messages;
mod offline;
mod outgoing;
mod outlet;
mod readers;
mod recovery;
mod replica;
mod replies;
mod request;
mod restart;
mod retention;
mod saved;
mod scan;
pub mod service;
mod sourcing;
mod tapping;
mod timers;
mod transfers;
mod unanswered;
mod update;

use self::core::Core;
use crate::answers::Answers;
use crate::api::{Cluster, Server};
use crate::capacity::Allowance;
use crate::capacity::Shortages;
use crate::config::extensions::OF_STREAMS;
use crate::config::{AccountLimits, PersistMode, StreamConfig};
use crate::consumer::{Consumer, Moment, Output, ReplySubject};
use crate::json::Time;
use admission::Admission;
use backup::Backups;
use consumer_api::Watch;
use dispatcher::LetterInbox;
use follower::Activity;
use jobs::Jobs;
use retention::Ageing;
use service::{Service, ServiceRunner, Services};
use sourcing::{Notices, Sourcing};
use std::fmt::Debug;
use std::sync::Arc;
use timers::Schedules;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::Log;

#[doc(hidden)]
pub use self::core::Role;
#[doc(hidden)]
pub use crate::portable::{PortableConsumer, PortableStream, SourcePositions};
pub(crate) use admission::publish_refusal;
pub use admission::{BATCHES_BYTES_MAX, Quota};
pub use backup::Transfers;
pub use consumer_api::Definitions;
pub use consumers::Consumers;
pub(crate) use disk::error_of_unwritten;
pub use dispatcher::Dispatcher;
pub use effects::{OutboundMessage, StreamEffect, StreamSubscription};
pub(crate) use gets::{GET_WEIGHT, read_bytes_of_gets};
pub use intake::Intake;
pub use messages::{MessageBatch, Outgoing, Publication};
pub use offline::{
    RepairedStates, States, UnloadedStream, is_identity_of, is_readable, make_room, read_portable,
    rewind_consumers, rewind_sources, save_portable,
};
pub use outlet::Outlet;
pub use replica::UnloggedState;
pub(crate) use replies::{REVIEWS_MAX, error_in_place_of, outcome_unknown};
pub use request::{NO_RESPONDERS, Request, refusal};
pub(crate) use saved::save_as_single;
pub use saved::{has_been_in_cluster, has_open_damage, save_for_adoption};
pub use sourcing::Feeds;
pub use trunkline_log::Rest;
pub use unanswered::{Unanswered, answer_to_lost_publish};

/// One stream, on the shard of its host.
#[derive(Debug)]
pub struct Stream {
    core: Core,
    admission: Admission,
    ageing: Ageing,
    jobs: Jobs,
    activity: Activity,
    /// `None` unless the stream serves in a cluster.
    watch: Option<Box<Watch>>,
    /// `None` if it has never had an origin.
    sourcing: Option<Box<Sourcing>>,
    /// `None` unless it tells its mirrors about consistent reads.
    notices: Option<Box<Notices>>,
    backups: Option<Box<Backups>>,
    /// `None` before its first dead letter.
    letter_inbox: Option<Box<LetterInbox>>,
    /// `None` unless a registered service claims the stream.
    service: Option<Box<dyn Service>>,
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
        let warning = OF_STREAMS.warning(&stream.core.config.metadata);
        stream.core.warnings.extend(warning);
        stream.core.is_async = stream.core.config.persist_mode == PersistMode::Async;
        stream.core.review_settings();
        stream.save(saved::STREAM);
        stream.feeds().follow_origins();
        stream
    }

    fn with_log(
        server: Arc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Stream {
        Stream {
            admission: Admission::new(&config, &server, seed),
            core: Core::new(server, config, created, log, seed),
            ageing: Ageing::default(),
            jobs: Jobs::default(),
            activity: Activity::default(),
            watch: None,
            sourcing: None,
            notices: None,
            backups: None,
            letter_inbox: None,
            service: None,
        }
    }

    /// Takes messages in.
    #[inline]
    pub fn intake(&mut self) -> Intake<'_> {
        Intake::new(&mut self.core, &mut self.admission, self.jobs.len())
    }

    /// Runs its consumers, and takes their pulls and acks.
    #[inline]
    pub fn dispatcher(&mut self) -> Dispatcher<'_> {
        Dispatcher::new(&mut self.core, &mut self.watch, &mut self.letter_inbox)
    }

    /// Keeps the definitions of its consumers.
    #[inline]
    pub fn definitions(&mut self) -> Definitions<'_> {
        Definitions::new(&mut self.core, &mut self.watch)
    }

    /// Copies the messages of its origins.
    #[inline]
    pub fn feeds(&mut self) -> Feeds<'_> {
        Feeds::new(
            &mut self.sourcing,
            Intake::new(&mut self.core, &mut self.admission, self.jobs.len()),
        )
    }

    /// Sends and takes snapshots.
    #[inline]
    pub fn transfers(&mut self) -> Transfers<'_> {
        Transfers::new(&mut self.core, &mut self.backups)
    }

    /// Runs its service.
    #[inline]
    pub fn service_runner(&mut self) -> ServiceRunner<'_> {
        ServiceRunner::new(&mut self.core, &mut self.service)
    }

    /// Gives a stream that has just been opened its service, if one claims it.
    pub fn attach_service(&mut self, services: Services) {
        assert!(self.service.is_none(), "a stream has one service at most");
        let name = &self.core.config.name;
        self.service = services.of_stream(name).map(|factory| factory.create(name));
        self.core.has_service = self.service.is_some();
        self.core.review_settings();
    }

    #[inline]
    pub fn service(&self) -> Option<&dyn Service> {
        self.service.as_deref()
    }

    /// Sets the limits of the stream's account, and of the server. Without this, the account has
    /// none.
    /// Returns whether it must run for them, as services, mirrors and their origins do.
    pub fn set_limits(&mut self, limits: AccountLimits, server: Arc<Server>) -> bool {
        let was_consistent = self.core.has_consistent_reads;
        self.core.account = limits;
        self.core.server = server;
        self.core.review_settings();
        self.core.consumers.forget_owner_verdicts()
            || self.service().is_some()
            || self.core.has_consistent_reads != was_consistent
    }

    /// Whether a direct get must return every message that was acknowledged before it began.
    #[inline]
    pub fn has_consistent_reads(&self) -> bool {
        self.core.has_consistent_reads
    }

    /// The servers of a consumer, if nats-server would give it several.
    pub fn replicas_of_consumer(&self, name: &str) -> Option<Cluster> {
        let info = self.core.consumer_info(name)?;
        let is_replicated = info.config.is_durable() || info.config.num_replicas > 1;
        (info.cluster).filter(|it| is_replicated && !it.replicas.is_empty())
    }

    /// Whether it applies its limits, and runs its timers and consumers.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.core.is_active()
    }

    pub fn config(&self) -> &StreamConfig {
        &self.core.config
    }

    pub fn created(&self) -> Time {
        self.core.created
    }

    /// How many requests it has refused.
    pub fn refusals(&self) -> u64 {
        self.core.replies.refusals
    }

    pub fn consumers(&self) -> &Consumers {
        &self.core.consumers
    }

    /// Lets `tell` give something to a consumer: a request, an ack, news about its subscribers.
    /// Returns whether it is there.
    #[inline]
    pub fn tell_consumer(
        &mut self,
        name: &str,
        time: Moment,
        tell: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        self.core.tell_consumer(name, time, tell)
    }

    /// The limits that have made it refuse something. The host reports them.
    #[inline]
    pub fn shortages(&self) -> &Shortages {
        &self.core.shortages
    }

    /// The stream is deleted. Returns what is left of it, its answers that have not left yet, and
    /// the reply subjects of the pull requests that wait.
    pub fn end(mut self) -> (Log, Consumers, [Answers; 2], Vec<ReplySubject>) {
        let waiting = self.core.consumers.end();
        self.core.log.views().close_chosen();
        (
            self.core.log,
            self.core.consumers,
            self.core.replies.into_queues(),
            waiting,
        )
    }

    pub fn log(&self) -> &Log {
        &self.core.log
    }

    /// For file orders, their results, and the store's own work.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.core.log
    }

    /// About the memory for what it knows of its messages. The limits of a stream do not bound
    /// that: it may be many times their bytes, and ids outlive their messages.
    pub fn index_bytes(&self) -> u64 {
        let queued = self.sourcing.as_ref().map_or(0, |own| own.bytes());
        let of_service = self.service().map_or(0, Service::index_bytes);
        of_service
            + self.core.log.memory().index
            + (self.admission.ids_bytes() + self.core.timers.bytes() + queued) as u64
    }

    /// About the memory for the stream itself and its consumers. A follower counts those that it
    /// would run as the leader, so a failover finds their room.
    pub fn asset_bytes(&self) -> u64 {
        /// The states of the stream itself, at most. A consumer has two.
        const OWN_STATES: usize = 6;
        let followed = if self.core.role == Role::Following && !self.core.has_service {
            self.core.log.states().len().saturating_sub(OWN_STATES) / 2
        } else {
            0
        };
        let consumers = self.core.consumers.bytes() + followed * crate::consumer::USUAL_BYTES;
        (self.core.config_bytes + consumers) as u64
            + self.core.log.memory().removed_states
            + self.core.log.files().states_bytes()
            + self.service().map_or(0, Service::asset_bytes)
            + self.backups.as_ref().map_or(0, |it| it.asset_bytes())
    }

    /// Bytes of the messages that wait for the end of their batch.
    pub fn batches_bytes(&self) -> usize {
        self.admission.atomic.bytes()
    }

    /// Says how much more memory the stream and its consumers may take.
    pub fn allow_memory(&mut self, allowance: impl Into<Allowance>) {
        let Allowance { bytes, is_short } = allowance.into();
        self.core.allowance = bytes;
        self.core.is_short_of_memory = is_short;
    }

    /// Does one slice of the work that is left. `quota` is for the messages that it stores.
    pub fn run(&mut self, quota: &Quota, time: Moment) -> Rest {
        self.core.time = time;
        if self.core.consumers.outputs.has_deliveries() {
            // They leave first: this work may remove their messages.
            return Rest::More;
        }
        let rest = self.run_slice(quota).or(self.core.count_removals());
        if rest == Rest::More {
            self.core.log.meter.count(price::SLICE);
        } else if rest == Rest::Idle {
            self.core.end_trim();
        }
        rest
    }

    /// The clock has stepped. [`Stream::run`] must follow.
    pub fn follow_clock(&mut self, time: Moment) {
        self.core.time = time;
        self.core.consumers.follow_clock(time);
    }

    fn run_slice(&mut self, quota: &Quota) -> Rest {
        self.admission.forget_old(&self.core.config, self.core.time);
        let changes = self.core.run_atomic_jobs();
        if !self.core.is_ready() {
            // Which messages never end, and when others are due, is not known yet.
            return changes.or(self.run_jobs());
        }
        if !self.core.is_active() {
            // A takeover reads the schedules again.
            self.core.timers.schedules = Schedules::default();
            return changes.or(self.run_jobs());
        }
        let found = self
            .core
            .timers
            .find_unknown(&mut self.core.log, self.core.time.wall);
        let trimmed = self.trim();
        // Schedules may never be done, and each of their messages may add a job.
        let mut rest = changes
            .or(trimmed)
            .or(self.intake().publish_scheduled(quota));
        rest = rest.or(found).or(self.intake().publish_backlog(quota));
        if self.core.has_consistent_reads || self.notices.is_some() {
            rest = rest.or(Notices::run(&mut self.notices, &mut self.core));
        }
        if trimmed != Rest::More {
            rest = rest.or(self.run_jobs());
        }
        if changes == Rest::Idle && !self.core.atomic.is_empty() {
            Rest::More
        } else {
            rest
        }
    }

    /// When a message or an id grows too old, since the Unix epoch. `None`: never.
    pub fn next_time(&self) -> Option<u64> {
        if !self.core.is_ready() {
            return None;
        }
        if !self.core.is_active() {
            return self.admission.next_time(&self.core.config, self.core.time);
        }
        let times = [
            self.ageing.next_end(&self.core),
            self.core.timers.schedules.next_time(),
            self.admission.next_time(&self.core.config, self.core.time),
        ];
        times.into_iter().flatten().min()
    }

    /// When [`Feeds::run_feeds`] has something to do, if no event comes first.
    #[inline]
    pub fn feeds_next_time(&self) -> Now {
        let own = self
            .sourcing
            .as_ref()
            .filter(|_| self.core.role == Role::Leading);
        own.map_or(Now::NEVER, |own| own.next_time())
    }

    /// Panics if its parts contradict each other. The simulators call it after each step.
    pub fn check_invariants(&self) {
        let Self {
            core,
            admission,
            sourcing,
            service,
            // These have no rule here.
            ageing: _,
            jobs: _,
            activity: _,
            watch: _,
            notices: _,
            backups: _,
            letter_inbox: _,
        } = self;
        if let Some(count) = core.followed.get().filter(|_| core.role == Role::Following) {
            assert_eq!(*count, saved::listed_consumers(core.log.states()));
        }
        core.log.check_invariants();
        if core.keeps_ledger() {
            core.ledger.check_invariants(&core.log);
        }
        core.consumers.check_invariants();
        core.timers.check_invariants();
        admission.check_invariants(&core.config);
        sourcing.iter().for_each(|it| it.check_invariants());
        service.iter().for_each(|it| it.check_invariants());
    }
}

#[cfg(test)]
mod tests;
