//! Keeps a replica within its server's memory budget and storage limit. *Hot path.*
//!
//! A message needs space on the leader and on a majority, or gets error 10023
//! (docs/decisions/0037). Elections, acks, purges and deletions continue when a majority is full,
//! so consumers can drain a work queue. At `max_file_store` or `max_memory_store`, a stream still
//! accepts a message that displaces old ones. A full disk accepts none.
//!
//! - A server near its limit transfers the leadership of its streams, if most servers have much
//!   more space.
//! - At its limit, if a majority has more space, its replicas stop storing and serving direct gets.
//!   `/healthz` reports that, and the stream raises `replica_behind`.
//! - If another server of the majority then fails, it catches up if that exceeds its limit by at
//!   most an eighth, or by 4 MiB. Otherwise the stream commits nothing. Only a file stream goes
//!   further, in the cases that the decision lists.

use super::StreamReplica;
use crate::cluster::messages::HostEvent;
use crate::cluster::storage_index;
use crate::config::Storage;
use crate::free_space::SpaceClaim;
use crate::host::slot::SlotState;
use crate::host::view::StreamView;
use trunkline_consensus::{Group, Members};

impl StreamReplica {
    /// The size of the stored messages that a follower still lacks. These bytes count towards
    /// backpressure on publishers.
    #[inline]
    pub(in crate::host) fn backpressure_bytes(&self) -> u64 {
        self.group().map_or(0, Group::awaited_bytes)
    }

    /// Updates the stream's claim (its share of the free space on its servers), and sets how many
    /// more bytes its Raft member may accept.
    pub(super) fn enforce_capacity(&mut self, view: &mut StreamView<'_>) {
        let me = view.context.known_peers().me;
        let capacity = &view.context.responder.server.capacity;
        let mut group = self.member.as_mut().map(|member| &mut member.group);
        if let Some(group) = &mut group {
            group.join_budget(&capacity.replication);
        }
        let SlotState::Open(open) = &mut view.slot.state else {
            return;
        };

        let storage = open.stream.config().storage;
        let log = open.stream.log_mut();
        let number = self.assignment.number;
        let claim = open.claim.get_or_insert_with(|| {
            let free_space = &capacity.peer_free_space;
            Box::new(SpaceClaim::new(
                free_space,
                number,
                storage_index(storage),
                log.bytes(),
            ))
        });
        let is_quiescent = group.as_ref().is_some_and(|group| group.is_quiescent());
        let mut has_changed = claim.resize(log.bytes(), is_quiescent || claim.is_short());
        if storage == Storage::File && claim.is_short() {
            has_changed |=
                (capacity.peer_free_space).record_disk_space(capacity.disk.available_for_entries());
        }

        if let Some(group) = group {
            claim.set_group(me, group.leader(), group.members());
            group.set_full_peers(claim.full_peers());
            let is_lost_voter = |peer| group.has_lost_voter(peer);

            // Limit what the member stores.
            let must_enforce_limit =
                claim.must_enforce_limit(me, &self.assignment.wanted, is_lost_voter);
            let free_bytes = must_enforce_limit.then(|| match storage {
                Storage::Memory => capacity.memory.free(),
                Storage::File => capacity.storage.free().min(capacity.disk.available()),
            });
            group.set_store_capacity(free_bytes, log.applied().index);

            let had_stopped = std::mem::replace(&mut claim.has_stopped, group.is_full());
            if claim.has_stopped && !had_stopped {
                let is_disk_full = capacity.disk.available() < capacity.storage.free();
                view.context.log_stopped_replica(storage, is_disk_full);
            }

            let has_files = storage == Storage::File && log.is_replicated();
            if has_files && log.write_error().is_none() && group.wants_flush(log.pending_bytes()) {
                log.persist_applied();
            }
        } else {
            claim.set_group(me, None, &Members::default());
        }

        if has_changed {
            view.context.send_event(HostEvent::Resized);
        }
    }
}
