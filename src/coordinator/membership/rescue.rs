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
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Peer};
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::Applied;

#[derive(Debug, Default)]
pub(super) struct Rescue {
    /// An operator's request: when it expires, and how many servers it requires.
    request: Option<(MonoTime, usize)>,
    /// The group to start once the catalog's log has persisted that number.
    next_group: Option<u64>,
    /// The replica is applying its entries, and will then leave its group.
    is_leaving_group: bool,
    /// When the catalog was last rescued from this server.
    pub(super) rescued_at: Option<MonoTime>,
}

const REQUEST_TTL: Duration = Duration::from_secs(300);

impl Rescue {
    pub(super) fn request(&mut self, needed: usize, now: MonoTime) {
        self.request = Some((now.after(REQUEST_TTL), needed));
    }

    pub(super) fn is_requested(&self, now: MonoTime) -> bool {
        self.request.is_some_and(|(expires_at, _)| expires_at > now)
    }

    /// Ends an operator's request, and returns whether there was one.
    pub(super) fn take_request(&mut self, now: MonoTime) -> bool {
        let is_requested = self.is_requested(now);
        self.request = None;
        is_requested
    }

    /// Whether the replica has left its old group, and must stay idle until the new one starts.
    pub(super) fn is_between_groups(&self) -> bool {
        self.next_group.is_some() || self.is_leaving_group
    }

    /// Starts the rescue, with this server's catalog as the basis of the new group.
    pub(super) fn start(&mut self) {
        self.is_leaving_group = self.next_group.is_none();
    }

    /// Sets the group whose start was interrupted by a restart, or clears it when the replica is
    /// removed.
    pub(super) fn set_next_group(&mut self, group: Option<u64>) {
        self.next_group = group;
        self.is_leaving_group = false;
    }

    /// Whether a rescue was requested, enough servers take part, and this server has the newest
    /// log.
    pub(super) fn is_due(
        &self,
        position: (u64, u64, u64),
        detector: &FailureDetector,
        context: &Context,
    ) -> bool {
        let rescue = self
            .request
            .filter(|(expires_at, _)| *expires_at > context.time.now);
        let others = || detector.up_in(context.known_peers.cluster);
        let is_behind = |(peer, heartbeat): (Peer, &Heartbeat)| {
            // A server without a catalog rejects the rescue request, so it counts as taking part
            // without it.
            let takes_part =
                heartbeat.is_rescuing || heartbeat.cluster == 0 && heartbeat.log.0 == 0;
            takes_part && (heartbeat.log, peer) < (position, context.known_peers.me)
        };
        rescue.is_some_and(|(_, needed)| others().count() + 1 >= needed) && others().all(is_behind)
    }

    /// Whether as many servers support this one as the operator required.
    pub(super) fn is_won_by(&self, supporters: &[Peer]) -> bool {
        self.request
            .is_some_and(|(_, needed)| supporters.len() >= needed)
    }

    /// Writes the next group's number to the catalog's log.
    fn leave_group(&mut self, catalog_replica: &mut CatalogReplica) {
        let group = catalog_replica.position().0 + 1;
        let first_entry = Applied {
            group,
            index: 1,
            erased_at: 0,
        };
        catalog_replica
            .catalog
            .log
            .start_replication(first_entry, None);
        catalog_replica.catalog.log.persist_applied();
        self.set_next_group(Some(group));
    }

    /// Takes the next step towards the new group, after [`Rescue::start`].
    pub(super) fn run(&mut self, catalog_replica: &mut CatalogReplica, context: &mut Context) {
        let local_peer = context.known_peers.me;
        if catalog_replica.replica.group.leader().is_some() {
            self.request = None;
        }
        if self.is_leaving_group {
            context.has_work = true;
            if catalog_replica.replica.apply_up_to(
                catalog_replica.replica.group.last().0,
                &mut catalog_replica.catalog,
            ) == SliceStatus::Idle
            {
                self.leave_group(catalog_replica);
            }
        }
        let Some(group) = self
            .next_group
            .take_if(|group| catalog_replica.catalog.log.stored().group == *group)
        else {
            return;
        };
        debug_assert!(group > catalog_replica.group().identity().group);
        let member_id = context.rng.next_u64() | 1;
        let identity = Identity {
            group,
            member: member_id,
            ..catalog_replica.replica.group.identity()
        };
        let members = Members(vec![Member {
            id: member_id,
            peer: local_peer,
            is_voter: true,
        }]);
        let raft_log = catalog_replica.replica.group.raft_log.take();
        let group = Group::new(
            identity,
            local_peer,
            members,
            raft_log,
            context.rng.next_u64(),
        );
        catalog_replica.replica = Replica::new(group, context.rng.next_u64());
        self.request = None;
        self.rescued_at = Some(context.time.now);
        context.heartbeat_timer.send_soon();
        context.outbox.log(
            Level::Warn,
            "JetStream cluster rescued: continuing from this server's metadata".to_owned(),
        );
    }
}
