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
use crate::heartbeat::Position;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Peer};
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::Applied;

#[derive(Debug, Default)]
pub(super) struct Rescue {
    request: Option<Request>,
    /// The group to start once the catalog's log has persisted that number.
    next_group: Option<u64>,
    /// The replica is applying its entries, and will then leave its group.
    is_leaving_group: bool,
    /// When the catalog was last rescued from this server.
    pub(super) rescued_at: Option<MonoTime>,
}

/// An operator's request for a rescue.
#[derive(Clone, Copy, Debug)]
struct Request {
    expires_at: MonoTime,
    /// The number of servers that must take part.
    needed: usize,
}

const REQUEST_TTL: Duration = Duration::from_secs(300);

impl Rescue {
    pub(super) fn request(&mut self, needed: usize, now: MonoTime) {
        let expires_at = now.after(REQUEST_TTL);
        self.request = Some(Request { expires_at, needed });
    }

    pub(super) fn is_requested(&self, now: MonoTime) -> bool {
        self.request.is_some_and(|request| request.expires_at > now)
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
        position: Position,
        detector: &FailureDetector,
        context: &Context,
    ) -> bool {
        let Some(request) = self.request else {
            return false;
        };
        let mut others = detector.up_in(context.known_peers.cluster);
        if request.expires_at <= context.time.now || others.clone().count() + 1 < request.needed {
            return false;
        }

        others.all(|(peer, heartbeat)| {
            // A server without a catalog rejects the rescue request, so it counts as taking part
            // without it.
            let takes_part =
                heartbeat.is_rescuing || heartbeat.cluster == 0 && heartbeat.log.group == 0;
            takes_part && (heartbeat.log, peer) < (position, context.known_peers.me)
        })
    }

    /// Whether as many servers support this one as the operator required.
    pub(super) fn is_won_by(&self, supporters: &[Peer]) -> bool {
        self.request
            .is_some_and(|request| supporters.len() >= request.needed)
    }

    /// Writes the next group's number to the catalog's log.
    fn leave_group(&mut self, catalog_replica: &mut CatalogReplica) {
        let group = catalog_replica.position().group + 1;
        let first_entry = Applied {
            group,
            index: 1,
            erased_at: 0,
        };
        let log = &mut catalog_replica.catalog.log;
        log.start_replication(first_entry, None);
        log.persist_applied();
        self.set_next_group(Some(group));
    }

    /// Takes the next step towards the new group, after [`Rescue::start`].
    pub(super) fn run(&mut self, catalog_replica: &mut CatalogReplica, context: &mut Context) {
        if catalog_replica.group().leader().is_some() {
            self.request = None;
        }

        // Apply every entry, whether it is committed or not, before leaving the old group.
        if self.is_leaving_group {
            context.has_work = true;
            let CatalogReplica { catalog, replica } = catalog_replica;
            let (last_index, _) = replica.group.last();
            if replica.apply_up_to(last_index, catalog) == SliceStatus::Idle {
                self.leave_group(catalog_replica);
            }
        }

        let stored_group = catalog_replica.catalog.log.stored().group;
        if self.next_group == Some(stored_group) {
            self.next_group = None;
            self.start_group(stored_group, &mut catalog_replica.replica, context);
        }
    }

    /// Replaces the replica's group with a new one, in which this server is the only member.
    fn start_group(&mut self, number: u64, replica: &mut Replica, context: &mut Context) {
        debug_assert!(number > replica.group.identity().group);
        let peer = context.known_peers.me;
        let id = context.rng.next_u64() | 1;
        let identity = Identity {
            group: number,
            member: id,
            ..replica.group.identity()
        };
        let members = Members(vec![Member {
            id,
            peer,
            is_voter: true,
        }]);
        let raft_log = replica.group.raft_log.take();
        let group = Group::new(identity, peer, members, raft_log, context.rng.next_u64());
        *replica = Replica::new(group, context.rng.next_u64());

        self.request = None;
        self.rescued_at = Some(context.time.now);
        context.heartbeat_timer.send_soon();
        let text = "JetStream cluster rescued: continuing from this server's metadata";
        context.outbox.log(Level::Warn, text.to_owned());
    }
}
