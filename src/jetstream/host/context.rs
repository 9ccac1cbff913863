//! The parts of a host that all its streams share. *Hot path.*
//!
//! Invariant: `cluster` is set before the first stream comes, or never. A cluster counts the limits
//! of an account across its servers, and its hosts have no front to report to.

use super::FIRST_OF_HOST;
use super::commit_delay::CommitDelay;
use super::deletions::Deletions;
use super::interests::{Interests, Role};
use super::messages::ToFront;
use super::open_stream::OpenStream;
use super::refusals::Refusals;
use super::replica::ClusterContext;
use super::responder::Responder;
use super::scheduler::Scheduler;
use super::slot::StreamSlot;
use super::survey::Survey;
use super::usage::Usage;
use crate::api::Server;
use crate::config::AccountLimits;
use crate::ids::StreamId;
use crate::stream::service::Services;
use crate::stream::{OutboundMessage, Publication, Quota};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use trunkline_base::rng::Rng;
use trunkline_log::tap::TappedStream;

#[derive(Debug)]
pub(super) struct HostContext {
    pub(super) responder: Responder,
    pub(super) interests: Interests<(u32, Role)>,
    /// For the front.
    pub(super) outbox: VecDeque<ToFront>,
    /// Of feeds and transfers.
    pub(super) outbound: VecDeque<OutboundMessage>,
    pub(super) services: Services,
    pub(super) limits: AccountLimits,
    /// For keys that no client sees.
    pub(super) rng: Rng,
    pub(super) usage: Usage,
    pub(super) refusals: Refusals,
    pub(super) scheduler: Scheduler,
    pub(super) commit_delay: CommitDelay,
    pub(super) start: Start,
    pub(super) deletions: Deletions,
    /// The deleted streams that the archive has not listed yet.
    pub(super) deleted_for_archive: Vec<TappedStream>,
    /// The streams that came up with damage about which a user must decide.
    pub(super) damaged: BTreeSet<String>,
    /// `None` on a single server.
    pub(super) cluster: Option<Box<ClusterContext>>,
}

/// The streams that load because the server starts.
#[derive(Debug, Default)]
pub(super) struct Start {
    /// Those that wait for their turn.
    pub(super) waiting: VecDeque<StreamId>,
    /// Those that have begun, and are not open yet.
    pub(super) loading: usize,
    /// Lists that wait for these streams.
    pub(super) surveys: Vec<Survey>,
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
            interests: Interests::new(FIRST_OF_HOST, rng.next_u64()),
            outbox: VecDeque::new(),
            outbound: VecDeque::new(),
            services: Services::NONE,
            limits,
            rng,
            refusals: Refusals::default(),
            scheduler: Scheduler::default(),
            commit_delay: CommitDelay::default(),
            start: Start::default(),
            deletions: Deletions::default(),
            deleted_for_archive: Vec::new(),
            damaged: BTreeSet::new(),
            cluster: None,
        }
    }

    pub(super) fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.limits = limits;
        self.responder.set_server(server);
        if self.cluster.is_none() {
            self.usage.set_limits(&limits);
        }
    }

    /// Frees the spare room of its queues.
    pub(super) fn shrink(&mut self) {
        self.responder.shrink();
        self.interests.shrink();
        self.outbox.shrink_to_fit();
        self.outbound.shrink_to_fit();
        self.scheduler.orders.shrink_to_fit();
        self.scheduler.wal_requests.shrink_to_fit();
        self.deletions.logs.shrink_to_fit();
        self.deletions.consumers.shrink_to_fit();
        if let Some(cluster) = &mut self.cluster {
            cluster.shrink();
        }
    }

    /// The room for a message to a stream, or without one for those that the stream makes.
    #[inline]
    pub(super) fn room(&mut self, open: &OpenStream, message: Option<&Publication<'_>>) -> Quota {
        let mut room = self.usage.room(open, message);
        if let Some(cluster) = &self.cluster {
            room.account = cluster.room(&self.limits, open.stream.config());
        }
        if let Some(claim) = &open.claim {
            let majority = claim.majority_room(open.stream.log().bytes());
            room.server = room.server.min(majority.store);
            room.disks = majority.disk;
        }
        room
    }

    /// Counts what a stream holds for the limits of its account in a cluster.
    #[inline]
    pub(super) fn recount(&mut self, slot: &mut StreamSlot) {
        if let Some(cluster) = &mut self.cluster {
            cluster.recount(slot, self.responder.time.now);
        }
    }

    /// The catalog of a cluster needs none of these messages, so they are dropped there.
    pub(super) fn send_to_front(&mut self, message: ToFront) {
        if self.cluster.is_none() {
            self.outbox.push_back(message);
        }
    }
}
