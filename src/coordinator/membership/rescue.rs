//! Starts a new meta group after the old one has permanently lost its majority. The *catalog* is
//! the meta group's replicated state. *Control path.*
//!
//! Either an operator sends a request to all remaining servers, or `lost_majority` decides. The
//! server with the newest log then needs promises from the others to leave the old group (see
//! `ballot`). It applies its whole log and continues alone, and the others join its group.
//!
//! Invariant: the new group starts only after the catalog's log has persisted the group's number.

use crate::catalog_replica::CatalogReplica;
use crate::context::Context;
use crate::detector::FailureDetector;
use crate::heartbeat::Heartbeat;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Peer};
use trunkline_jetstream::stream::Rest;
use trunkline_log::Applied;

#[derive(Debug, Default)]
pub(super) struct Rescue {
    /// An operator's request: when it expires, and how many servers it requires.
    request: Option<(Now, usize)>,
    /// The group to start once the catalog's log has persisted that number.
    next_group: Option<u64>,
    /// The replica is applying its entries, and will then leave its group.
    is_leaving: bool,
    /// When the catalog was last rescued from this server.
    pub(super) done_at: Option<Now>,
}

const RESCUE_FOR: Duration = Duration::from_secs(300);

impl Rescue {
    pub(super) fn request(&mut self, needed: usize, now: Now) {
        self.request = Some((now.after(RESCUE_FOR), needed));
    }

    pub(super) fn is_requested(&self, now: Now) -> bool {
        self.request.is_some_and(|(until, _)| until > now)
    }

    /// Whether the replica has left its old group, and must stay idle until the new one starts.
    pub(super) fn is_between_groups(&self) -> bool {
        self.next_group.is_some() || self.is_leaving
    }

    /// Starts the rescue, with this server's catalog as the basis of the new group.
    pub(super) fn begin(&mut self) {
        self.is_leaving = self.next_group.is_none();
    }

    /// Sets the group whose start was interrupted by a restart, or clears it when the replica is
    /// removed.
    pub(super) fn set_next_group(&mut self, group: Option<u64>) {
        self.next_group = group;
        self.is_leaving = false;
    }

    /// Whether a rescue was requested, enough servers take part, and this server has the newest
    /// log.
    pub(super) fn is_due(
        &self,
        position: (u64, u64, u64),
        detector: &FailureDetector,
        context: &Context,
    ) -> bool {
        let rescue = self.request.filter(|(until, _)| *until > context.time.now);
        let others = || detector.up_in(context.known_peers.cluster);
        let is_behind = |(peer, beat): (Peer, &Heartbeat)| {
            // A server without a catalog rejects the rescue request, so it counts as taking part
            // without it.
            let takes_part = beat.is_rescuing || beat.cluster == 0 && beat.log.0 == 0;
            takes_part && (beat.log, peer) < (position, context.known_peers.me)
        };
        rescue.is_some_and(|(_, needed)| others().count() + 1 >= needed) && others().all(is_behind)
    }

    /// Whether as many servers support this one as the operator required. A server of an earlier
    /// release, which does not vote, counts once it has received the request.
    pub(super) fn is_won_by(
        &self,
        backers: &[Peer],
        detector: &FailureDetector,
        cluster: u64,
    ) -> bool {
        let earlier = detector
            .up_in(cluster)
            .filter(|(_, it)| it.ballot.is_none());
        let count = backers.len() + earlier.count();
        !backers.is_empty() && self.request.is_some_and(|(_, needed)| count >= needed)
    }

    /// Writes the next group's number to the catalog's log.
    fn leave_group(&mut self, own: &mut CatalogReplica) {
        let group = own.position().0 + 1;
        let first = Applied {
            group,
            index: 1,
            erased_at: 0,
        };
        own.catalog.log.replicate(first, None);
        own.catalog.log.store_applied();
        self.set_next_group(Some(group));
    }

    /// Takes the next step towards the new group, after [`Rescue::begin`].
    pub(super) fn run(&mut self, own: &mut CatalogReplica, context: &mut Context) {
        let me = context.known_peers.me;
        if own.replica.group.leader().is_some() {
            self.request = None;
        }
        if self.is_leaving {
            context.has_work = true;
            if own
                .replica
                .apply_up_to(own.replica.group.last().0, &mut own.catalog)
                == Rest::Idle
            {
                self.leave_group(own);
            }
        }
        let Some(group) = self
            .next_group
            .take_if(|group| own.catalog.log.stored().group == *group)
        else {
            return;
        };
        debug_assert!(group > own.group().identity().group);
        let id = context.rng.next_u64() | 1;
        let identity = Identity {
            group,
            member: id,
            ..own.replica.group.identity()
        };
        let members = Members(vec![Member {
            id,
            peer: me,
            is_voter: true,
        }]);
        let raft_log = own.replica.group.raft_log.take();
        let group = Group::new(identity, me, members, raft_log, context.rng.next_u64());
        own.replica = Replica::new(group, context.rng.next_u64());
        self.request = None;
        self.done_at = Some(context.time.now);
        context.beat_timer.send_soon();
        context.outbox.log(
            Level::Warn,
            "JetStream cluster rescued: continuing from this server's metadata".to_owned(),
        );
    }
}
