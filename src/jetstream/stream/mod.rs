//! A stream: handles publishes, and requests about messages. *Hot path.*
//!
//! It is sans-IO: messages, requests and the time are passed in as values, and responses to clients
//! are returned as [`ResponseQueue`]. The rules, their order and all texts match nats-server's
//! (`stream.go`).
//!
//! How to use a [`Stream`]
//! - [`Intake::publish`] checks a message and stores it.
//! - [`Stream::handle_request`] handles a request. Its response may need several slices (bounded
//!   amounts of work).
//! - [`Stream::run`] does one slice of all remaining work. Call it after either of the above, again
//!   while it returns [`SliceStatus::MoreWork`], and at [`Stream::next_deadline`].
//! - [`Stream::drain`] passes everything that may be sent to an [`Outlet`].
//!
//! Its components, from the lowest layer up. None of them depends on [`Stream`].
//!
//! | module | purpose |
//! |---|---|
//! | `messages`, `request`, `effects`, `headers`, `outlet` | input and output types |
//! | `scan`, `saved` | sliced scans of the log; the states stored with its messages |
//! | `replies`, `timers`, `consumers` | queued responses; TTLs and schedules; [`Consumers`] |
//! | `core` | keeps the log, the consumers and the timers consistent |
//! | `admission` | decides whether to accept a message: checks, IDs, batches, counters |
//! | `intake`, `follower` | stores publishes; applies a leader's changes |
//! | `recovery` | rebuilds the IDs and timers after a restart |
//! | `sourcing`, `readers` | copies other streams; serves gets and stream info |
//! | `consumer_api`, `dispatcher` | creates, updates and reports consumers; runs them |
//! | `retention`, `backup` | removes by age and by request; backups and live migrations |
//! | [`service`], `offline` | the interface for other crates; a stream that is not running |
//!
//! [`Stream`] owns the components. The work that spans them is in `api`, `gets`, `jobs`, `update`,
//! `outgoing`, `history`, `disk`, `replica`, `pending_responses`, `restart`, `tapping` and
//! `transfers`.
//!
//! Invariants
//! - No response is sent before the log is durable up to the state that it reports. The exception
//!   is a disk that accepts no writes: rejections and reports then reflect the state in memory.
//! - Each call does a bounded amount of work. Bulk removals continue in later slices.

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
pub(crate) use admission::publish_error_ack;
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

/// One stream. It is run by its host, the part of an account's JetStream on one shard.
#[derive(Debug)]
pub struct Stream {
    core: Core,
    admission: Admission,
    ageing: Ageing,
    jobs: Jobs,
    activity: Activity,
    /// `None` unless the stream serves in a cluster.
    watch: Option<Box<Watch>>,
    /// `None` if the stream has never had an origin.
    sourcing: Option<Box<Sourcing>>,
    /// `None` unless the stream notifies its mirrors about consistent reads.
    notices: Option<Box<Notices>>,
    backups: Option<Box<Backups>>,
    /// `None` until the first dead letter.
    letter_inbox: Option<Box<LetterInbox>>,
    /// `None` unless a registered service claims the stream.
    service: Option<Box<dyn Service>>,
}

impl Stream {
    /// Creates a stream from a validated configuration and its log. `seed` must be secret.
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

    /// Returns the interface for publishing messages.
    #[inline]
    pub fn intake(&mut self) -> Intake<'_> {
        Intake::new(&mut self.core, &mut self.admission, self.jobs.len())
    }

    /// Returns the interface for running consumers and passing them pull requests and acks.
    #[inline]
    pub fn dispatcher(&mut self) -> Dispatcher<'_> {
        Dispatcher::new(&mut self.core, &mut self.watch, &mut self.letter_inbox)
    }

    /// Returns the interface for managing consumer definitions.
    #[inline]
    pub fn definitions(&mut self) -> Definitions<'_> {
        Definitions::new(&mut self.core, &mut self.watch)
    }

    /// Returns the interface for copying messages from the stream's origins.
    #[inline]
    pub fn feeds(&mut self) -> Feeds<'_> {
        Feeds::new(
            &mut self.sourcing,
            Intake::new(&mut self.core, &mut self.admission, self.jobs.len()),
        )
    }

    /// Returns the interface for backups and restores.
    #[inline]
    pub fn transfers(&mut self) -> Transfers<'_> {
        Transfers::new(&mut self.core, &mut self.backups)
    }

    /// Returns the interface for running the stream's service.
    #[inline]
    pub fn service_runner(&mut self) -> ServiceRunner<'_> {
        ServiceRunner::new(&mut self.core, &mut self.service)
    }

    /// Attaches a service to a newly opened stream, if one claims it.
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

    /// Sets the limits of the stream's account and of the server. Until then, the account is
    /// unlimited. Returns whether [`Stream::run`] must be called to apply them. That is the case if
    /// consumers must recheck their owners, if the stream has a service, or if its consistent reads
    /// setting has changed.
    pub fn set_limits(&mut self, limits: AccountLimits, server: Arc<Server>) -> bool {
        let was_consistent = self.core.has_consistent_reads;
        self.core.account = limits;
        self.core.server = server;
        self.core.review_settings();
        self.core.consumers.forget_owner_verdicts()
            || self.service().is_some()
            || self.core.has_consistent_reads != was_consistent
    }

    /// Whether a direct get must reflect every message that was acknowledged before it started.
    #[inline]
    pub fn has_consistent_reads(&self) -> bool {
        self.core.has_consistent_reads
    }

    /// Returns a consumer's cluster info, if nats-server would replicate that consumer.
    pub fn replicas_of_consumer(&self, name: &str) -> Option<Cluster> {
        let info = self.core.consumer_info(name)?;
        let is_replicated = info.config.is_durable() || info.config.num_replicas > 1;
        (info.cluster).filter(|it| is_replicated && !it.replicas.is_empty())
    }

    /// Whether the stream enforces its limits, and runs its timers and consumers.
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

    /// Returns the number of rejected requests.
    pub fn refusals(&self) -> u64 {
        self.core.replies.refusals
    }

    pub fn consumers(&self) -> &Consumers {
        &self.core.consumers
    }

    /// Calls `call` with a consumer, to pass it a request, an ack or a change of interest. Returns
    /// whether the consumer exists.
    #[inline]
    pub fn with_consumer(
        &mut self,
        name: &str,
        time: Moment,
        tell: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        self.core.with_consumer(name, time, tell)
    }

    /// Returns the limits that have caused rejections. The host reports them.
    #[inline]
    pub fn shortages(&self) -> &Shortages {
        &self.core.shortages
    }

    /// Dismantles a deleted stream. Returns its log and consumers, its unsent responses, and the
    /// reply subjects of the waiting pull requests.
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

    /// Gives access to the log for file requests, their results, and the store's background work.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.core.log
    }

    /// Returns the approximate memory used for metadata about messages. The stream's limits do not
    /// bound this: it may be many times the messages' size, and IDs outlive their messages.
    pub fn index_bytes(&self) -> u64 {
        let queued = self.sourcing.as_ref().map_or(0, |own| own.bytes());
        let of_service = self.service().map_or(0, Service::index_bytes);
        of_service
            + self.core.log.memory().index
            + (self.admission.ids_bytes() + self.core.timers.bytes() + queued) as u64
    }

    /// Returns the approximate memory used by the stream itself and its consumers. A follower
    /// counts the consumers that it would run as leader, so that a failover has space for them.
    pub fn asset_bytes(&self) -> u64 {
        /// Maximum number of states that belong to the stream itself. Each consumer has two.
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

    /// Returns the total size of the messages in open atomic batches.
    pub fn batches_bytes(&self) -> usize {
        self.admission.atomic.bytes()
    }

    /// Sets how much more memory the stream and its consumers may use.
    pub fn allow_memory(&mut self, allowance: impl Into<Allowance>) {
        let Allowance { bytes, is_short } = allowance.into();
        self.core.allowance = bytes;
        self.core.is_short_of_memory = is_short;
    }

    /// Does one slice of the remaining work. `quota` applies to the messages that it stores.
    pub fn run(&mut self, quota: &Quota, time: Moment) -> Rest {
        self.core.time = time;
        if self.core.consumers.outputs.has_deliveries() {
            // Deliveries must be sent first, because this work may remove their messages.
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

    /// Handles a step of the wall clock. The caller must then call [`Stream::run`].
    pub fn follow_clock(&mut self, time: Moment) {
        self.core.time = time;
        self.core.consumers.follow_clock(time);
    }

    fn run_slice(&mut self, quota: &Quota) -> Rest {
        self.admission.expire_old(&self.core.config, self.core.time);
        let changes = self.core.run_atomic_jobs();
        if !self.core.is_ready() {
            // Recovery is still running, so it is not yet known which messages never expire, or
            // when the others are due.
            return changes.or(self.run_jobs());
        }
        if !self.core.is_active() {
            // An inactive stream keeps no schedules. It reads them again when it becomes leader.
            self.core.timers.schedules = Schedules::default();
            return changes.or(self.run_jobs());
        }
        let found = self
            .core
            .timers
            .find_unknown(&mut self.core.log, self.core.time.wall);
        let trimmed = self.trim();
        // Schedules may keep firing indefinitely, and each of their messages may add a job.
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
        // The work above may have queued new atomic jobs.
        if changes == Rest::Idle && !self.core.atomic.is_empty() {
            Rest::More
        } else {
            rest
        }
    }

    /// Returns the wall-clock time at which a message or an ID next expires, if any does.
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

    /// Returns when [`Feeds::run_feeds`] next has work to do, unless an event arrives first.
    #[inline]
    pub fn feeds_next_time(&self) -> Now {
        let own = self
            .sourcing
            .as_ref()
            .filter(|_| self.core.role == Role::Leading);
        own.map_or(Now::NEVER, |own| own.next_time())
    }

    /// Panics if the stream's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            core,
            admission,
            sourcing,
            service,
            // No invariants are checked for these.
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
