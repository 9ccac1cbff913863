//! The core of a stream: its log, consumers and timers, the configuration that governs them, and
//! the replies that wait for the log. The stream's other parts operate on it from outside. *Hot
//! path.*
//!
//! Timestamps strictly increase, so that a client can resume by time.
//!
//! | file | purpose |
//! |---|---|
//! | `observed` | appends or removes one message, for the stream and for its service |
//! | `removals` | removes messages, and makes space for new ones |
//! | `ledger` | counts added and removed messages, by cause |
//! | `history` | produces the events of the stream's history |
//! | `losses` | maintains the list of lost messages |
//! | `republished` | records the dead letters that were stored again |
//! | `limits` | interprets the configured limits |
//! | `ceiling` | how far a batch may exceed them before the excess is removed |
//! | `purge` | removes many messages in slices (bounded amounts of work) |
//! | `atomic` | removals that must be in the same commit batch as their cause |
//! | `consuming` | calls into consumers |
//! | `saving` | writes configurations and progress to the log |
//! | `disk` | disk backpressure |
//! | `durability` | whether responses wait for the fsync, and the consequences if not |
//!
//! Invariants
//! - Timers and consumers are notified of each append and removal within the same call. A leader
//!   therefore appends with [`Core::append`], and removes with [`Core::remove`],
//!   [`Core::drop_segments`] and [`Core::drop_all`]. A service uses a `ServiceLog` for this, and a
//!   batch of publishes uses `Arrivals`. Only a message that no consumer wants may be appended and
//!   removed within one call without notification. Consumers are also not notified of the removal
//!   of a released message that no consumer still needs.
//! - When a call into a consumer returns, the messages that it released are removed, or have a job
//!   queued.

mod atomic;
mod ceiling;
mod consuming;
mod disk;
mod durability;
mod history;
mod ledger;
mod limits;
mod losses;
mod observed;
mod purge;
mod removals;
mod republished;
mod saving;

use super::consumers::Consumers;
use super::replies::{Replies, confirms_request, outcome_unknown};
use super::saved::Damage;
use super::timers::{Lifetime, Timers};
use crate::api::{self, Cluster, Server, Success};
use crate::capacity::{Shortage, Shortages};
use crate::config::extensions::{KEEP_LAST_KEY, RENEW_TTL_KEY, is_enabled};
use crate::config::{AccountLimits, Retention, StreamConfig, consistent_reads, estimate_memory};
use crate::consumer::Moment;
use crate::errors::{self, ApiError, INSUFFICIENT_RESOURCES};
use crate::failures;
use crate::json::Time;
use atomic::AtomicJobs;
use history::PendingEvents;
use std::fmt::Debug;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::Outcome;
use trunkline_base::secrets::Secrets;
use trunkline_log::{DroppedIndex, Log, LogState, NewMessage, Sequence};

pub(super) use atomic::AtomicJob;
pub(super) use history::{RemovalEvent, backlog};
pub(super) use ledger::{LOST_WORK_STATE, Ledger};
pub(super) use limits::Limits;
pub(super) use observed::ObservedLog;
pub(super) use purge::Purge;
pub(super) use republished::LetterId;

/// A stream's role among its replicas. An unreplicated stream always leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leading,
    /// Stepping down: the stream starts nothing new, and waits for its changes to commit.
    SteppingDown,
    Following,
}

/// The state that all parts of a stream share.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) server: Arc<Server>,
    /// The limits of the stream's account.
    pub(super) account: AccountLimits,
    /// Randomness for subject transforms and for generated consumer names.
    pub(super) random: Secrets,
    pub(super) config: StreamConfig,
    /// The effective setting for direct gets, from the configuration, the account and the server.
    pub(super) has_consistent_reads: bool,
    /// Whether `persist_mode: async` selects the durability `written`. This is `false` for a stream
    /// created by a release that ignored the option.
    pub(super) is_async: bool,
    /// Whether a service, such as the MQTT session store, keeps its data in this stream's log.
    pub(super) has_service: bool,
    /// The losses not yet reported in an advisory.
    pub(super) unreported_losses: Option<Box<trunkline_log::Losses>>,
    /// Whether `max_age` spares the last message of each subject.
    pub(super) keeps_last: bool,
    /// The messages before this sequence are older than `max_age`. Zero unless `keeps_last` has
    /// spared such a message.
    pub(super) spared_before: Sequence,
    /// Whether a message without a TTL inherits the TTL of the previous message on its subject.
    pub(super) renews_ttl: bool,
    /// Warnings for the server's log. Each is the rest of a sentence that starts with the stream's
    /// name.
    pub(super) warnings: Vec<String>,
    /// The tokens that identify the stream in ack subjects.
    pub(super) ack_tokens: Box<str>,
    /// The memory used by `config`.
    pub(super) config_bytes: usize,
    /// The additional memory that the stream and its consumers may use.
    pub(super) memory_allowance: u64,
    /// The dead letters that may remain after republishing, if the log keeps no states.
    republished: Box<[republished::Record]>,
    /// See [`Allowance::is_low`](crate::capacity::Allowance::is_low).
    pub(super) is_short_of_memory: bool,
    pub(super) created: Time,
    pub(super) role: Role,
    /// On a follower, the cached number of consumers. Any change clears it.
    pub(super) follower_consumer_count: std::cell::OnceCell<usize>,
    /// The revision of the cluster's catalog that the configuration corresponds to.
    pub(super) revision: u64,
    /// In a cluster, the server information to include in responses.
    pub(super) cluster: Option<Box<Cluster>>,
    pub(super) damage: Damage,
    pub(super) log: Log,
    pub(super) ledger: Ledger,
    pub(super) history: PendingEvents,
    pub(super) timers: Timers,
    pub(super) consumers: Consumers,
    /// Whether the stream is being restored from a backup, and is still incomplete.
    pub(super) is_restoring: bool,
    /// Whether the configuration says that a live migration is filling the stream.
    pub(super) is_filling: bool,
    pub(super) replies: Replies,
    /// Whether a job is still reading the state from before a restart.
    pub(super) is_recovering: bool,
    /// The time of the current call.
    pub(super) time: Moment,
    /// The limits that have caused rejections. The host, which runs the account's streams on this
    /// shard, reports them.
    pub(super) shortages: Shortages,
    pub(super) atomic: AtomicJobs,
    /// Dropped messages, kept until a job takes them over to free their memory.
    dropped: Vec<DroppedIndex>,
}

impl Core {
    pub(super) fn new(
        server: Arc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Core {
        server.capacity.domain.record_stream();

        let mut core = Core {
            ack_tokens: server.ack_format.stream_tokens(&config),
            server,
            account: AccountLimits::default(),
            random: Secrets::from_seed(seed),
            config_bytes: estimate_memory(&config),
            memory_allowance: u64::MAX,
            republished: Box::default(),
            is_short_of_memory: false,
            config,
            has_consistent_reads: false,
            is_async: false,
            has_service: false,
            unreported_losses: None,
            keeps_last: false,
            spared_before: 0,
            renews_ttl: false,
            warnings: Vec::new(),
            created,
            log,
            ledger: Ledger::default(),
            history: PendingEvents::default(),
            role: Role::Leading,
            follower_consumer_count: Default::default(),
            revision: 0,
            cluster: None,
            timers: Timers::default(),
            replies: Replies::default(),
            atomic: AtomicJobs::default(),
            dropped: Vec::new(),
            is_recovering: false,
            consumers: Consumers::default(),
            is_restoring: false,
            is_filling: false,
            damage: Damage::default(),
            time: Moment {
                now: MonoTime::ZERO,
                wall: 0,
            },
            shortages: Shortages::default(),
        };

        core.open_ledger(None, created.nanos().try_into().unwrap_or(0));
        core.update_settings();
        core.pin_index();
        core
    }

    /// Recomputes the derived settings after a change to the configuration, or to the account's or
    /// server's defaults.
    pub(super) fn update_settings(&mut self) {
        let configured = consistent_reads(&self.config).or(self.account.consistent_reads);
        self.has_consistent_reads = configured.unwrap_or(self.server.limits.consistent_reads);
        self.is_filling = self.config.is_filling();
        self.ledger.is_work_queue = self.config.retention == Retention::WorkQueue;
        self.update_durability();
        self.keeps_last = is_enabled(&self.config.metadata, KEEP_LAST_KEY);
        self.renews_ttl =
            is_enabled(&self.config.metadata, RENEW_TTL_KEY) && self.config.allow_msg_ttl;
    }

    /// Stores a message, and notifies timers and consumers. The caller must then call
    /// [`Core::enforce_limits`].
    #[inline]
    pub(super) fn append(
        &mut self,
        message: &NewMessage<'_>,
        lifetime: Option<Lifetime>,
    ) -> Sequence {
        let sequence = self.observed_log().append(message);
        if let Some(lifetime) = lifetime {
            self.timers
                .lifetimes
                .insert(sequence, message.time, lifetime);
        }
        sequence
    }

    #[inline(always)]
    fn observed_log(&mut self) -> ObservedLog<'_> {
        ObservedLog {
            log: &mut self.log,
            consumers: &mut self.consumers,
            timers: &mut self.timers,
            ledger: &mut self.ledger,
        }
    }

    /// Takes the dropped messages whose memory is not yet freed.
    #[inline]
    pub(super) fn take_dropped(&mut self) -> Vec<DroppedIndex> {
        std::mem::take(&mut self.dropped)
    }

    /// Discards the unfinished removals and the unsent replies.
    pub(super) fn abandon_work(&mut self) {
        (self.atomic, self.dropped, self.replies) = Default::default();
        self.abandon_events();
    }

    #[inline]
    pub(super) fn state(&self) -> LogState {
        self.log.state()
    }

    /// Whether the stream acts on its own: enforces its limits, and runs its timers and consumers.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.role == Role::Leading && !self.is_restoring && !self.is_filling
    }

    /// Whether the stream has recovered its message IDs, TTLs and schedules.
    pub(super) fn is_ready(&self) -> bool {
        !self.is_recovering
    }

    /// Fails if there is not enough memory to grow from `old_bytes` to `new_bytes`.
    pub(super) fn check_growth(&self, old_bytes: usize, new_bytes: usize) -> Result<(), ApiError> {
        if new_bytes.saturating_sub(old_bytes) as u64 > self.memory_allowance {
            self.shortages.record(Shortage::Assets);
            Err(INSUFFICIENT_RESOURCES)
        } else {
            Ok(())
        }
    }

    /// See [`Replies::respond`].
    pub(super) fn respond(&mut self, reply: &[u8], headers: &[u8], payload: &[u8]) {
        if confirms_request(payload) {
            self.log.require_sync();
        }
        self.replies.respond(&self.log, reply, headers, payload);
    }

    /// See [`Replies::respond_informational`].
    pub(super) fn respond_informational(&mut self, reply: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies
            .respond_informational(&self.log, reply, headers, payload);
    }

    /// Fails a change that is unfinished when the stream loses leadership. It may still take
    /// effect, so its outcome is reported as unknown.
    pub(super) fn abort_change(&mut self, reply: &[u8], response_type: &'static str) {
        let failure = failures::from_error(Outcome::RejectedRequest, &outcome_unknown());
        self.replies.failures.add(failure.with_message(b"", reply));

        let payload = api::serialize_response::<Success>(response_type, Err(outcome_unknown()));
        self.respond(reply, b"", &payload);
    }

    /// Like [`Core::abort_change`], for a request that its client can simply retry.
    pub(super) fn abort_query(&mut self, reply: &[u8], response_type: &'static str) {
        let error = errors::CLUSTER_NOT_AVAILABLE;
        let payload = api::serialize_response::<Success>(response_type, Err(error));
        self.respond_informational(reply, b"", &payload);
    }

    /// Rejects a request with the payload that `write` builds.
    pub(super) fn reject(
        &mut self,
        reply: &[u8],
        error: ApiError,
        write: impl FnOnce(ApiError) -> Vec<u8>,
    ) {
        // nats-server does not count this error.
        if error.err_code != errors::SEQUENCE_NOT_FOUND.err_code {
            self.replies.rejected_requests += 1;
        }
        self.respond_informational(reply, b"", &write(error));
    }
}
