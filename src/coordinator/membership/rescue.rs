//! Begins a new group for a catalog that has lost its majority for good. *Control path.*
//!
//! An operator asks all servers that are left, or `lost_majority` decides. The server with the
//! newest log then needs the promises of the others. It applies all of its log, and goes on alone.
//! The others join its group.
//!
//! Invariant: the new group begins only when the catalog's log has stored the group's number.

use crate::beat::Beat;
use crate::catalog_replica::CatalogReplica;
use crate::context::Context;
use crate::detector::FailureDetector;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Peer};
use trunkline_jetstream::stream::Rest;
use trunkline_log::Applied;

#[derive(Debug, Default)]
pub(super) struct Rescue {
    /// Until when a rescue may begin a group, and the servers that it needs.
    request: Option<(Now, usize)>,
    /// The group that begins when the catalog's log has stored its mark.
    next_group: Option<u64>,
    /// The replica applies its entries, and then leaves its group.
    is_leaving: bool,
    /// When the catalog has last gone on from this server.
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

    /// Whether the replica has left its old group, and must rest until the new one begins.
    pub(super) fn is_between_groups(&self) -> bool {
        self.next_group.is_some() || self.is_leaving
    }

    /// The catalog goes on from this server.
    pub(super) fn begin(&mut self) {
        self.is_leaving = self.next_group.is_none();
    }

    /// Sets the group that a restart has kept from beginning, or clears it with its replica.
    pub(super) fn set_next_group(&mut self, group: Option<u64>) {
        self.next_group = group;
        self.is_leaving = false;
    }

    /// Whether a rescue was asked for, enough servers take part, and this one has the newest log.
    pub(super) fn is_due(
        &self,
        position: (u64, u64, u64),
        detector: &FailureDetector,
        context: &Context,
    ) -> bool {
        let rescue = self.request.filter(|(until, _)| *until > context.time.now);
        let others = || detector.up_in(context.known_peers.cluster);
        let is_behind = |(peer, beat): (Peer, &Beat)| {
            // A server without a catalog refuses the request.
            let takes_part = beat.is_rescuing || beat.cluster == 0 && beat.log.0 == 0;
            takes_part && (beat.log, peer) < (position, context.known_peers.me)
        };
        rescue.is_some_and(|(_, needed)| others().count() + 1 >= needed) && others().all(is_behind)
    }

    /// Whether as many servers as the operator has named back this one. A release that does not
    /// vote counts once it has got the request.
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

    /// Lets the catalog's log store the number of the next group.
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
            "JetStream cluster rescued: the catalog goes on from this server".to_owned(),
        );
    }
}
