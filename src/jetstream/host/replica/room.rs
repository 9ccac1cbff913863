//! Keeps a replica within its server's memory budget and storage limit. *Hot path.*

use super::StreamReplica;
use crate::cluster::messages::HostEvent;
use crate::cluster::storage_index;
use crate::config::Storage;
use crate::host::slot::State;
use crate::host::view::StreamView;
use crate::room::Claim;
use trunkline_consensus::Members;

impl StreamReplica {
    /// The size of the stored messages that a follower still lacks. These bytes count towards
    /// backpressure on publishers.
    #[inline]
    pub(in crate::host) fn awaited_bytes(&self) -> u64 {
        self.member
            .as_ref()
            .map_or(0, |it| it.group.awaited_bytes())
    }

    /// Updates the stream's claim (its share of the free space on its servers), and sets how many
    /// more bytes its Raft member may accept.
    pub(super) fn enforce_capacity(&mut self, view: &mut StreamView<'_>) {
        let me = view.context.known_peers().me;
        let capacity = &view.context.responder.server.capacity;
        let mut group = self.member.as_mut().map(|it| &mut it.group);
        if let Some(group) = &mut group {
            group.join_budget(&capacity.replication);
        }
        let State::Open(open) = &mut view.slot.state else {
            return;
        };
        let storage = open.stream.config().storage;
        let log = open.stream.log_mut();
        let number = self.assignment.number;
        let claim = open.claim.get_or_insert_with(|| {
            let kind = storage_index(storage);
            Box::new(Claim::new(&capacity.rooms, number, kind, log.bytes()))
        });
        let is_quiescent = group.as_ref().is_some_and(|it| it.is_quiescent());
        let mut is_news = claim.resize(log.bytes(), is_quiescent || claim.is_short());
        if storage == Storage::File && claim.is_short() {
            is_news |= (capacity.rooms).note_disk_room(capacity.disk.room_for_entries());
        }
        if let Some(group) = group {
            claim.set_group(me, group.leader(), group.members());
            group.set_full_peers(claim.full_peers());
            let is_lost = |peer| group.has_lost_voter(peer);
            let must_keep = claim.must_keep_to_limit(me, &self.assignment.wanted, is_lost);
            let room = must_keep.then(|| match storage {
                Storage::Memory => capacity.memory.free(),
                Storage::File => capacity.storage.free().min(capacity.disk.room()),
            });
            group.set_room(room, log.applied().index);
            let had_stopped = std::mem::replace(&mut claim.has_stopped, group.is_full());
            if claim.has_stopped && !had_stopped {
                let is_disk = capacity.disk.room() < capacity.storage.free();
                view.context.note_stopped_replica(storage, is_disk);
            }
            let has_files = storage == Storage::File && log.is_replicated();
            if has_files && log.fault().is_none() && group.wants_flush(log.waiting_bytes()) {
                log.store_applied();
            }
        } else {
            claim.set_group(me, None, &Members::default());
        }
        if is_news {
            view.context
                .cluster_mut()
                .news
                .push_back(HostEvent::Resized);
        }
    }
}
