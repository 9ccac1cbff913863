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
//!   while it returns [`SliceStatus::More`], and at [`Stream::next_deadline`].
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
//! | `inquiries` | responds to the publishes that a former leader has lost |
//! | `recovery` | rebuilds the IDs and timers after a restart |
//! | `sourcing`, `readers` | copies other streams; serves gets and stream info |
//! | `consumer_api`, `dispatcher` | creates, updates and reports consumers; runs them |
//! | `republishing` | moves a dead letter back into this stream |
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
mod inquiries;
mod intake;
mod jobs;
mod messages;
mod offline;
mod outgoing;
mod outlet;
mod pending_responses;
mod readers;
mod recovery;
mod replica;
mod replies;
mod republishing;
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
mod update;

use self::core::Core;
use crate::api::{Cluster, Server};
use crate::capacity::Allowance;
use crate::capacity::Shortages;
use crate::config::extensions::STREAM_EXTENSIONS;
use crate::config::{AccountLimits, PersistMode, StreamConfig};
use crate::consumer::{Consumer, Moment, Output, ReplySubject};
use crate::json::Time;
use crate::responses::ResponseQueue;
use admission::Admission;
use backup::TransferState;
use consumer_api::DefinitionWatch;
use dispatcher::DeadLetterInbox;
use follower::Activity;
use jobs::Jobs;
use republishing::Republishing;
use retention::AgeExpiry;
use service::{Service, ServiceRunner, Services};
use sourcing::{NoticeSender, Sourcing};
use std::fmt::Debug;
use std::sync::Arc;
use timers::Schedules;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::Log;

pub use self::core::Role;
pub(crate) use admission::publish_error_ack;
pub use admission::{BATCHES_BYTES_MAX, Quota};
pub use backup::{Transfers, mark_restored};
pub use consumer_api::Definitions;
pub use consumers::Consumers;
pub(crate) use disk::write_failure_error;
pub use dispatcher::Dispatcher;
pub use effects::{OutboundMessage, StreamEffect, StreamSubscription};
pub(crate) use gets::{GET_WEIGHT, weighted_get_bytes};
pub use headers::idempotency_id;
pub use intake::Intake;
pub use messages::{MessageBatch, Outgoing, Publication};
pub use offline::{
    RepairedStates, States, UnloadedStream, is_identity_of, is_readable, raise_limits,
    read_portable, rewind_consumers, rewind_sources, save_portable,
};
pub use outlet::Outlet;
pub use pending_responses::{PendingResponses, lost_publish_ack};
pub use replica::UnloggedState;
pub(crate) use replies::{MAX_STALL_CHECKS, outcome_unknown, replace_with_error};
pub use request::{NO_RESPONDERS, Request, error_response};
pub use saved::{has_been_in_cluster, has_unresolved_damage, save_for_adoption};
pub(crate) use saved::{listed_consumer_names, save_as_standalone};
pub use sourcing::Feeds;
pub use trunkline_log::SliceStatus;

/// One stream. It is run by its host, the part of an account's JetStream on one shard.
#[derive(Debug)]
pub struct Stream {
    core: Core,
    admission: Admission,
    age_expiry: AgeExpiry,
    jobs: Jobs,
    activity: Activity,
    /// `None` unless the stream serves in a cluster.
    definition_watch: Option<Box<DefinitionWatch>>,
    /// `None` if the stream has never had an origin.
    sourcing: Option<Box<Sourcing>>,
    /// `None` unless the stream notifies its mirrors about consistent reads.
    mirror_notices: Option<Box<NoticeSender>>,
    backups: Option<Box<TransferState>>,
    /// `None` until the first dead letter.
    dead_letter_inbox: Option<Box<DeadLetterInbox>>,
    /// `None` unless dead letters are being moved back into this stream.
    republishing: Option<Box<Republishing>>,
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
        let warning = STREAM_EXTENSIONS.warning(&stream.core.config.metadata);
        stream.core.warnings.extend(warning);

        stream.core.is_async = stream.core.config.persist_mode == PersistMode::Async;
        stream.core.update_settings();
        stream.save(saved::STREAM);
        stream.feeds().sync_with_config();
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
            age_expiry: AgeExpiry::default(),
            jobs: Jobs::default(),
            activity: Activity::default(),
            definition_watch: None,
            sourcing: None,
            mirror_notices: None,
            backups: None,
            dead_letter_inbox: None,
            republishing: None,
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
        Dispatcher::new(
            &mut self.core,
            &mut self.definition_watch,
            &mut self.dead_letter_inbox,
        )
    }

    /// Returns the interface for managing consumer definitions.
    #[inline]
    pub fn definitions(&mut self) -> Definitions<'_> {
        Definitions::new(&mut self.core, &mut self.definition_watch)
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
        self.service = services
            .for_stream(name)
            .map(|factory| factory.create(name));
        self.core.has_service = self.service.is_some();
        self.core.update_settings();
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
        self.core.update_settings();

        self.core.consumers.invalidate_owner_checks()
            || self.service().is_some()
            || self.core.has_consistent_reads != was_consistent
    }

    /// Whether a direct get must reflect every message that was acknowledged before it started.
    #[inline]
    pub fn has_consistent_reads(&self) -> bool {
        self.core.has_consistent_reads
    }

    /// Returns a consumer's cluster info, if nats-server would replicate that consumer.
    pub fn consumer_cluster_info(&self, name: &str) -> Option<Cluster> {
        let info = self.core.consumer_info(name)?;
        let is_replicated = info.config.is_durable() || info.config.num_replicas > 1;
        info.cluster
            .filter(|cluster| is_replicated && !cluster.replicas.is_empty())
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
    pub fn rejected_requests(&self) -> u64 {
        self.core.replies.rejected_requests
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
        call: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        self.core.with_consumer(name, time, call)
    }

    /// Returns the limits that have caused rejections. The host reports them.
    #[inline]
    pub fn shortages(&self) -> &Shortages {
        &self.core.shortages
    }

    /// Dismantles a deleted stream. Returns its log and consumers, its unsent responses, and the
    /// reply subjects of the waiting pull requests.
    pub fn into_parts(mut self) -> (Log, Consumers, [ResponseQueue; 2], Vec<ReplySubject>) {
        let waiting_pulls = self.core.consumers.end_requests();
        self.core.log.views().close_selections();
        (
            self.core.log,
            self.core.consumers,
            self.core.replies.into_queues(),
            waiting_pulls,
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
        let sourcing_bytes = self.sourcing.as_deref().map_or(0, Sourcing::bytes);
        let service_bytes = self.service().map_or(0, Service::index_bytes);
        let (_, removed_ids_bytes) = self.core.log.files().removed_ids();

        service_bytes
            + removed_ids_bytes
            + self.core.log.memory().index
            + (self.admission.ids_bytes() + self.core.timers.bytes() + sourcing_bytes) as u64
    }

    /// Returns the approximate memory used by the stream itself and its consumers. A follower
    /// counts the consumers that it would run as leader, so that a failover has space for them.
    pub fn asset_bytes(&self) -> u64 {
        /// Maximum number of states that belong to the stream itself. Each consumer has two.
        const OWN_STATES: usize = 6;
        let core = &self.core;
        let (id_states, id_states_bytes) = core.log.files().removed_ids();

        let mut consumer_bytes = core.consumers.bytes();
        if core.role == Role::Following && !core.has_service {
            let states = core.log.states().len();
            let standby_consumers = states.saturating_sub(OWN_STATES + id_states) / 2;
            consumer_bytes += standby_consumers * crate::consumer::TYPICAL_BYTES;
        }

        (core.config_bytes + consumer_bytes) as u64
            + core.log.memory().removed_states
            + (core.log.files().states_bytes() - id_states_bytes)
            + self.service().map_or(0, Service::asset_bytes)
            + self
                .backups
                .as_deref()
                .map_or(0, TransferState::asset_bytes)
            + self.republishing.as_deref().map_or(0, Republishing::bytes) as u64
            + self.jobs.dry_run_bytes() as u64
    }

    /// Returns the total size of the messages in open atomic batches.
    pub fn batches_bytes(&self) -> usize {
        self.admission.atomic.bytes()
    }

    /// Sets how much more memory the stream and its consumers may use.
    pub fn set_memory_allowance(&mut self, allowance: impl Into<Allowance>) {
        let Allowance { bytes, is_low } = allowance.into();
        self.core.memory_allowance = bytes;
        self.core.is_short_of_memory = is_low;
    }

    /// Does one slice of the remaining work. `quota` applies to the messages that it stores.
    pub fn run(&mut self, quota: &Quota, time: Moment) -> SliceStatus {
        self.core.time = time;
        if self.core.consumers.outputs.has_deliveries() {
            // Deliveries must be sent first, because this work may remove their messages.
            return SliceStatus::More;
        }

        let mut status = self.run_slice(quota).or(self.core.count_removals());
        if self.core.is_ready() {
            let removed_ids = &mut self.admission.removed_ids;
            if removed_ids.is_behind() {
                status = status.or(removed_ids.save(&self.admission.ids, &mut self.core));
            }
            status = status.or(removed_ids.expire(&mut self.core));
        }

        if status == SliceStatus::More {
            self.core.log.meter.count(cost::SLICE);
        } else if status == SliceStatus::Idle {
            self.core.finish_trim();
        }
        status
    }

    /// Handles a step of the wall clock. The caller must then call [`Stream::run`].
    pub fn handle_clock_step(&mut self, time: Moment) {
        self.core.time = time;
        self.core.consumers.handle_clock_step(time);
    }

    fn run_slice(&mut self, quota: &Quota) -> SliceStatus {
        self.admission.expire_old(&self.core.config, self.core.time);
        let atomic_status = self.core.run_atomic_jobs();
        if !self.core.is_ready() {
            // Recovery is still running, so it is not yet known which messages never expire, or
            // when the others are due.
            return atomic_status.or(self.run_jobs());
        }
        if !self.core.is_active() {
            // An inactive stream keeps no schedules. It reads them again when it becomes leader.
            self.core.timers.schedules = Schedules::default();
            return atomic_status.or(self.run_jobs());
        }

        let core = &mut self.core;
        let scan_status = core.timers.scan_slice(&mut core.log, core.time.wall);
        let trim_status = self.trim();

        // Schedules may keep firing indefinitely, and each of their messages may add a job.
        let mut status = atomic_status
            .or(trim_status)
            .or(self.intake().publish_scheduled(quota))
            .or(scan_status)
            .or(self.intake().publish_backlog(quota));
        if self.core.has_consistent_reads || self.mirror_notices.is_some() {
            status = status.or(NoticeSender::run(&mut self.mirror_notices, &mut self.core));
        }
        if self.republishing.is_some() {
            self.run_republishing(quota);
        }

        if trim_status != SliceStatus::More {
            status = status.or(self.run_jobs());
        }

        // The work above may have queued new atomic jobs.
        if atomic_status == SliceStatus::Idle && !self.core.atomic.is_empty() {
            SliceStatus::More
        } else {
            status
        }
    }

    /// Returns the wall-clock time at which a message or an ID next expires, if any does.
    pub fn next_deadline(&self) -> Option<u64> {
        if !self.core.is_ready() {
            return None;
        }

        let core = &self.core;
        let admission_deadline = self.admission.next_deadline(&core.config, core.time);
        if !core.is_active() {
            return admission_deadline;
        }

        let times = [
            self.age_expiry.next_expiry(core),
            core.timers.schedules.next_time(),
            self.republishing
                .as_deref()
                .and_then(Republishing::next_deadline),
            admission_deadline,
        ];
        times.into_iter().flatten().min()
    }

    /// Returns when [`Feeds::run_feeds`] next has work to do, unless an event arrives first.
    #[inline]
    pub fn feeds_deadline(&self) -> MonoTime {
        match &self.sourcing {
            Some(sourcing) if self.core.role == Role::Leading => sourcing.next_deadline(),
            _ => MonoTime::NEVER,
        }
    }

    /// Panics if the stream's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            core,
            admission,
            sourcing,
            service,
            // No invariants are checked for these.
            age_expiry: _,
            jobs: _,
            activity: _,
            definition_watch: _,
            mirror_notices: _,
            backups: _,
            dead_letter_inbox: _,
            republishing: _,
        } = self;

        if core.role == Role::Following
            && let Some(count) = core.follower_consumer_count.get()
        {
            assert_eq!(*count, saved::listed_consumers(core.log.states()));
        }

        core.log.check_invariants();
        if core.keeps_ledger() {
            core.ledger.check_invariants(&core.log);
        }
        core.consumers.check_invariants();
        core.timers.check_invariants();
        admission.check_invariants(&core.config);
        if let Some(sourcing) = sourcing {
            sourcing.check_invariants();
        }
        if let Some(service) = service {
            service.check_invariants();
        }
    }
}

#[cfg(test)]
mod tests;
