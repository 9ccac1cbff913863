//! Tracks which shard hosts the replica of each stream. *Hot path: the lookups.*
//!
//! Each shard knows all streams of its own server. For another server, shard N assumes that its
//! streams are on that server's shard N too, unless that server has reported otherwise.
//!
//! Invariant: all entries about other servers concern streams of this shard.

use crate::message::ReplicaPlacement;
use std::collections::BTreeMap;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_consensus::Peer;

#[derive(Debug, Default)]
pub(super) struct Placements {
    /// The account and shard of each stream on this server.
    local: BTreeMap<u64, (AccountId, ShardId)>,
    /// The shard that a remote server has reported, by stream and server.
    remote: BTreeMap<(u64, Peer), ShardId>,
    /// The last Raft snapshot, by stream and server.
    snapshots: BTreeMap<(u64, Peer), SnapshotPath>,
}

#[derive(Clone, Copy, Debug)]
struct SnapshotPath {
    snapshot_id: u64,
    /// `None` means the route.
    link: Option<ConnectionId>,
}

impl Placements {
    #[inline]
    pub(super) fn get(&self, stream: u64) -> Option<(AccountId, ShardId)> {
        self.local.get(&stream).copied()
    }

    /// Records that a stream was added to or removed from a local shard. After a move, the addition
    /// may be reported before the removal.
    pub(super) fn set(&mut self, account: AccountId, placement: ReplicaPlacement) {
        let stream = placement.stream;
        let location = (account, placement.shard);
        if placement.is_hosted {
            self.local.insert(stream, location);
        } else if self.get(stream) == Some(location) {
            self.local.remove(&stream);
        }

        forget_stream(&mut self.remote, stream);
        forget_stream(&mut self.snapshots, stream);
    }

    #[inline]
    pub(super) fn remote_shard(&self, peer: Peer, stream: u64) -> Option<ShardId> {
        self.remote.get(&(stream, peer)).copied()
    }

    /// Records that another server hosts a stream on `remote_shard`. `local_shard` is this shard.
    pub(super) fn record_remote(
        &mut self,
        peer: Peer,
        stream: u64,
        remote_shard: ShardId,
        local_shard: ShardId,
    ) {
        if self
            .get(stream)
            .is_some_and(|(_, shard)| shard == local_shard)
        {
            self.remote.insert((stream, peer), remote_shard);
        }
    }

    /// Forgets a server's placements, since it may restart with its streams on other shards.
    pub(super) fn forget_server(&mut self, peer: Peer) {
        self.remote.retain(|(_, other), _| *other != peer);
    }

    /// The link for a chunk of a Raft snapshot. All chunks take the link of the first one, because
    /// they must stay in order.
    pub(super) fn link_for_snapshot(
        &mut self,
        stream: u64,
        peer: Peer,
        snapshot_id: u64,
        preferred: Option<ConnectionId>,
    ) -> Option<ConnectionId> {
        let new_path = SnapshotPath {
            snapshot_id,
            link: preferred,
        };
        let path = self.snapshots.entry((stream, peer)).or_insert(new_path);
        if path.snapshot_id != snapshot_id {
            *path = new_path;
        }
        path.link
    }
}

fn forget_stream<T>(map: &mut BTreeMap<(u64, Peer), T>, stream: u64) {
    let stream_keys = (stream, Peer(0))..=(stream, Peer(u64::MAX));
    map.extract_if(stream_keys, |_, _| true).for_each(drop);
}
