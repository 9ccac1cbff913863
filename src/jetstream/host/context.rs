//! The state shared by all streams of a host (the part that runs an account's streams on one
//! shard). *Hot path.*
//!
//! Invariant: `rules` and `cluster` change together, before the first stream arrives, or never.

use super::FIRST_HOST_INTEREST;
use super::commit_delay::CommitDelay;
use super::deletions::Deletions;
use super::interests::{Interests, SubscriptionRole};
use super::messages::ToFrontend;
use super::mode_rules::ModeRules;
use super::open_stream::OpenStream;
use super::rejections::Rejections;
use super::replica::ClusterContext;
use super::responder::Responder;
use super::scheduler::Scheduler;
use super::slot::StreamSlot;
use super::stats::StatsRequest;
use super::usage::Usage;
use crate::api::Server;
use crate::config::AccountLimits;
use crate::ids::StreamId;
use crate::stream::service::Services;
use crate::stream::{OutboundMessage, Publication, Quota, Stream};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use trunkline_base::rng::Rng;
use trunkline_log::tap::TappedStream;

#[derive(Debug)]
pub(super) struct HostContext {
    pub(super) responder: Responder,
    pub(super) interests: Interests<(u32, SubscriptionRole)>,
    /// Messages for the frontend.
    pub(super) outbox: VecDeque<ToFrontend>,
    /// Outgoing messages of feeds (mirrors and sources) and transfers (backups and restores).
    pub(super) outbound: VecDeque<OutboundMessage>,
    pub(super) services: Services,
    pub(super) limits: AccountLimits,
    /// Generates keys that are never visible to clients.
    pub(super) rng: Rng,
    pub(super) usage: Usage,
    pub(super) rejections: Rejections,
    pub(super) scheduler: Scheduler,
    pub(super) commit_delay: CommitDelay,
    pub(super) startup: StartupLoads,
    pub(super) deletions: Deletions,
    /// The deleted streams that the archive has not listed yet.
    pub(super) deleted_for_archive: Vec<TappedStream>,
    /// The streams that were opened with damage on which a user must decide.
    pub(super) damaged: BTreeSet<String>,
    pub(super) rules: ModeRules,
    /// `None` on a standalone server.
    pub(super) cluster: Option<Box<ClusterContext>>,
}

/// The streams that are loaded at server startup.
#[derive(Debug, Default)]
pub(super) struct StartupLoads {
    /// The streams waiting for their turn to load.
    pub(super) waiting: VecDeque<StreamId>,
    /// The number of streams that are loading and not open yet.
    pub(super) loading_count: usize,
    /// List requests that are waiting for these streams.
    pub(super) list_requests: Vec<StatsRequest>,
}

impl HostContext {
    pub(super) fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        seed: u64,
    ) -> HostContext {
        let mut rng = Rng::from_seed(seed);
        HostContext {
            usage: Usage::new(&limits, Arc::default(), Arc::clone(&server.capacity)),
            responder: Responder::new(account, server, rng.next_u64()),
            interests: Interests::new(FIRST_HOST_INTEREST, rng.next_u64()),
            outbox: VecDeque::new(),
            outbound: VecDeque::new(),
            services: Services::NONE,
            limits,
            rng,
            rejections: Rejections::default(),
            scheduler: Scheduler::default(),
            commit_delay: CommitDelay::default(),
            startup: StartupLoads::default(),
            deletions: Deletions::default(),
            deleted_for_archive: Vec::new(),
            damaged: BTreeSet::new(),
            rules: ModeRules::STANDALONE,
            cluster: None,
        }
    }

    pub(super) fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.limits = limits;
        self.responder.set_server(server);
        if self.rules.limits_local_usage {
            self.usage.set_limits(&limits);
        }
    }

    /// Gives a stream the limits of its tier, which has `replicas` replicas. Returns whether the
    /// stream has work as a result.
    pub(super) fn apply_limits(&self, stream: &mut Stream, replicas: i64) -> bool {
        let limits = self.limits.for_replicas(replicas).unwrap_or(self.limits);
        stream.set_limits(limits, Arc::clone(&self.responder.server))
    }

    /// Releases the unused capacity of the queues.
    pub(super) fn shrink(&mut self) {
        self.responder.shrink();
        self.interests.shrink();
        self.outbox.shrink_to_fit();
        self.outbound.shrink_to_fit();
        self.scheduler.file_ops.shrink_to_fit();
        self.scheduler.wal_requests.shrink_to_fit();
        self.deletions.logs.shrink_to_fit();
        self.deletions.consumers.shrink_to_fit();
        if let Some(cluster) = &mut self.cluster {
            cluster.shrink();
        }
    }

    /// The quota for `message`, or, if `message` is `None`, for messages that the stream generates
    /// itself.
    #[inline]
    pub(super) fn quota(&mut self, open: &OpenStream, message: Option<&Publication<'_>>) -> Quota {
        let mut quota = self.usage.quota(open, message);
        if let Some(cluster) = &self.cluster {
            quota.account = cluster.available_bytes(&self.limits, open.stream.config());
        }
        if let Some(claim) = &open.claim {
            let majority_quota = claim.majority_free_space(open.stream.log().bytes());
            quota.server = quota.server.min(majority_quota.store);
            quota.disks = majority_quota.disk;
        }
        quota
    }

    /// Recounts a stream's usage against its account's cluster-wide limits.
    #[inline]
    pub(super) fn recount(&mut self, slot: &mut StreamSlot) {
        if let Some(cluster) = &mut self.cluster {
            cluster.recount(slot, self.responder.time.now);
        }
    }

    /// Replaces the patterns that the owner of `key` subscribes to for one role.
    pub(super) fn subscribe(&mut self, key: u32, role: SubscriptionRole, patterns: &[String]) {
        self.interests
            .set_with_kind(role.kind(), (key, role), patterns);
    }

    /// Charges work to the shard's budget.
    #[inline]
    pub(super) fn charge(&mut self, steps: usize) {
        self.responder.meter.count(steps);
    }

    /// Queues a message for the frontend. In a cluster, the catalog needs none of these messages,
    /// so they are dropped.
    pub(super) fn send_to_frontend(&mut self, message: ToFrontend) {
        if self.rules.reports_to_frontend {
            self.outbox.push_back(message);
        }
    }
}
