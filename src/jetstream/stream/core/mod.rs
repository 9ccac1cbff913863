//! The core of a stream: its log, its consumers and its timers, with the configuration that rules
//! them and the replies that wait for the log. The other parts of a stream work on it from outside.
//! *Hot path.*
//!
//! | file | what it does |
//! |---|---|
//! | `observed` | adds or removes one message, for the stream and for its service |
//! | `removals` | removes messages, and makes room for a new one |
//! | `ledger` | counts the messages that come and go, by cause |
//! | `history` | produces the events of the stream's history |
//! | `limits` | what the limits of the configuration allow |
//! | `ceiling` | how far a run may go beyond them before room is made |
//! | `purge` | removes many messages in slices |
//! | `atomic` | the removals that must be in the commit batch of their cause |
//! | `consuming` | calls into consumers |
//! | `saving` | writes configurations and progress to the log |
//! | `disk` | whether the disk takes more |
//! | `durability` | whether answers wait for the flush, and what follows if they did not |
//!
//! Invariants
//! - Timers and consumers hear of each message that comes or goes in the same call. So a leader
//!   adds messages with [`Core::append`], and removes them with [`Core::remove`],
//!   [`Core::drop_segments`] and [`Core::drop_all`]. A service has a `ServiceLog` for that, and a
//!   run of publishes has `Arrivals`. Only a message that no consumer wants may come and go within
//!   one call, unheard. A released one on which no consumer has a claim goes unheard by them.
//! - The messages that a consumer releases are removed, or have their job, when its call returns.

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
mod saving;

use super::consumers::Consumers;
use super::replies::{Replies, confirms_request, outcome_unknown};
use super::saved::Damage;
use super::timers::{Lifetime, Timers};
use crate::api::{self, Cluster, Server};
use crate::capacity::{Shortage, Shortages};
use crate::config::Retention;
use crate::config::extensions::{KEEP_LAST_KEY, RENEW_TTL_KEY, is_on};
use crate::config::{AccountLimits, StreamConfig, consistent_reads, memory_of};
use crate::consumer::Moment;
use crate::errors::{self, ApiError, INSUFFICIENT_RESOURCES};
use crate::failures;
use crate::json::Time;
use atomic::AtomicJobs;
use history::PendingEvents;
use std::fmt::Debug;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::failures::Outcome;
use trunkline_base::secrets::Secrets;
use trunkline_log::{Dropped, Log, LogState, NewMessage, Sequence};

pub(super) use atomic::AtomicJob;
pub(super) use history::{Removal as RemovalEvent, backlog};
pub(super) use ledger::{LOST_WORK, Ledger};
pub(super) use limits::Limits;
pub(super) use observed::ObservedLog;
pub(super) use purge::Purge;

/// What a stream does among its replicas. Without any it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leading,
    /// It begins nothing new, and waits for the commit of what it has done.
    Leaving,
    Following,
}

/// The state of a stream that all its parts share.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) server: Arc<Server>,
    /// The limits of its account.
    pub(super) account: AccountLimits,
    /// For transforms, and for consumers without a name.
    pub(super) random: Secrets,
    pub(super) config: StreamConfig,
    /// What the configuration, the account and the server say together about direct gets.
    pub(super) has_consistent_reads: bool,
    /// `persist_mode: async` selects `written`. It does not for a stream of a release that ignored
    /// it.
    pub(super) is_async: bool,
    pub(super) has_service: bool,
    /// The losses of which no advisory has told yet.
    pub(super) untold_losses: Option<Box<trunkline_log::Losses>>,
    /// Whether `max_age` spares the last message of each subject.
    pub(super) keeps_last: bool,
    /// Messages before this one are older than `max_age`. 0 unless it has spared one.
    pub(super) spared_before: Sequence,
    /// Whether a message without a TTL gets that of its predecessor.
    pub(super) renews_ttl: bool,
    /// The rests of sentences about the stream, for the log.
    pub(super) warnings: Vec<String>,
    /// What stands for it in the subjects of acks.
    pub(super) ack_tokens: Box<str>,
    /// The memory that it takes.
    pub(super) config_bytes: usize,
    /// What it and its consumers may take in addition.
    pub(super) allowance: u64,
    /// See [`Allowance::is_short`](crate::capacity::Allowance::is_short).
    pub(super) is_short_of_memory: bool,
    pub(super) created: Time,
    pub(super) role: Role,
    /// While it follows: the number of its consumers, if they were counted since the last change.
    pub(super) followed: std::cell::OnceCell<usize>,
    /// The revision of the cluster's catalog that its configuration has.
    pub(super) revision: u64,
    /// In a cluster: what answers show of its servers.
    pub(super) cluster: Option<Box<Cluster>>,
    pub(super) damage: Damage,
    pub(super) log: Log,
    pub(super) ledger: Ledger,
    pub(super) history: PendingEvents,
    pub(super) timers: Timers,
    pub(super) consumers: Consumers,
    /// It is filled from a snapshot, and not whole yet.
    pub(super) is_restoring: bool,
    /// The configuration says that a live migration fills it.
    pub(super) is_filling: bool,
    pub(super) replies: Replies,
    /// Whether a job still reads what was there before a restart.
    pub(super) is_recovering: bool,
    /// Of the present call.
    pub(super) time: Moment,
    /// The limits that have made it refuse something. The host reports them.
    pub(super) shortages: Shortages,
    pub(super) atomic: AtomicJobs,
    /// Messages that are gone, until a job takes them over to free their memory.
    dropped: Vec<Dropped>,
}

impl Core {
    pub(super) fn new(
        server: Arc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Core {
        server.capacity.domain.note_stream();
        let mut core = Core {
            ack_tokens: server.ack_form.stream_tokens(&config.name),
            server,
            account: AccountLimits::default(),
            random: Secrets::from_seed(seed),
            config_bytes: memory_of(&config),
            allowance: u64::MAX,
            is_short_of_memory: false,
            config,
            has_consistent_reads: false,
            is_async: false,
            has_service: false,
            untold_losses: None,
            keeps_last: false,
            spared_before: 0,
            renews_ttl: false,
            warnings: Vec::new(),
            created,
            log,
            ledger: Ledger::default(),
            history: PendingEvents::default(),
            role: Role::Leading,
            followed: Default::default(),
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
                now: Now::ZERO,
                wall: 0,
            },
            shortages: Shortages::default(),
        };
        core.open_ledger(None, created.nanos().try_into().unwrap_or(0));
        core.review_settings();
        core.pin_index();
        core
    }

    /// Follows a change of the configuration, or of the defaults of the account and the server.
    pub(super) fn review_settings(&mut self) {
        let chosen = consistent_reads(&self.config).or(self.account.consistent_reads);
        self.has_consistent_reads = chosen.unwrap_or(self.server.limits.consistent_reads);
        self.is_filling = self.config.is_filling();
        self.ledger.is_work_queue = self.config.retention == Retention::WorkQueue;
        self.review_durability();
        self.keeps_last = is_on(&self.config.metadata, KEEP_LAST_KEY);
        self.renews_ttl = is_on(&self.config.metadata, RENEW_TTL_KEY) && self.config.allow_msg_ttl;
    }

    /// Stores a message, and tells timers and consumers. [`Core::make_room`] must follow.
    #[inline]
    pub(super) fn append(&mut self, new: &NewMessage<'_>, lifetime: Option<Lifetime>) -> Sequence {
        let sequence = self.observed_log().append(new);
        if let Some(lifetime) = lifetime {
            self.timers.lifetimes.insert(sequence, new.time, lifetime);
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

    /// Takes out the messages that are gone and still have their memory.
    #[inline]
    pub(super) fn take_dropped(&mut self) -> Vec<Dropped> {
        std::mem::take(&mut self.dropped)
    }

    /// Drops the removals that are not done, and the replies that have not left.
    pub(super) fn abandon_work(&mut self) {
        (self.atomic, self.dropped, self.replies) = Default::default();
        self.abandon_events();
    }

    #[inline]
    pub(super) fn state(&self) -> LogState {
        self.log.state()
    }

    /// Whether it acts by itself: it applies its limits, and runs its timers and consumers.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.role == Role::Leading && !self.is_restoring && !self.is_filling
    }

    /// Whether it knows its ids, lifetimes and schedules again.
    pub(super) fn is_ready(&self) -> bool {
        !self.is_recovering
    }

    /// Refuses to go from `before` to `after` bytes, if there is no memory for it.
    pub(super) fn check_growth(&self, before: usize, after: usize) -> Result<(), ApiError> {
        if after.saturating_sub(before) as u64 > self.allowance {
            self.shortages.note(Shortage::Assets);
            Err(INSUFFICIENT_RESOURCES)
        } else {
            Ok(())
        }
    }

    /// See [`Replies::answer`].
    pub(super) fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        if confirms_request(payload) {
            self.log.require_flush();
        }
        self.replies.answer(&self.log, to, headers, payload);
    }

    /// See [`Replies::inform`].
    pub(super) fn inform(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies.inform(&self.log, to, headers, payload);
    }

    /// Ends a request whose work is not done when the stream ceases to lead. `kind` is the type of
    /// its answer.
    pub(super) fn give_up(&mut self, to: &[u8], kind: &'static str, is_change: bool) {
        let error = |error| api::answer(kind, Err::<api::Success, _>(error));
        if is_change {
            let failure = failures::of_error(Outcome::RefusedRequest, &outcome_unknown());
            self.replies.failures.add(failure.of_message(b"", to));
            self.answer(to, b"", &error(outcome_unknown()));
        } else {
            self.inform(to, b"", &error(errors::CLUSTER_NOT_AVAILABLE))
        }
    }

    /// Refuses a request with the payload that `write` makes.
    pub(super) fn refuse(
        &mut self,
        to: &[u8],
        error: ApiError,
        write: impl FnOnce(ApiError) -> Vec<u8>,
    ) {
        // nats-server does not count this one.
        self.replies.refusals += u64::from(error.err_code != errors::SEQUENCE_NOT_FOUND.err_code);
        self.inform(to, b"", &write(error));
    }
}
