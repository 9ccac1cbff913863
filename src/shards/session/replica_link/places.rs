//! Tracks which shard hosts the replica of each stream. *Hot path: the lookups.*
//!
//! Each shard knows all streams of its own server. For another server, shard N assumes that its
//! streams are on that server's shard N too, unless that server has reported otherwise.
//!
//! Invariant: all entries about other servers concern streams of this shard.

use std::collections::BTreeMap;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_consensus::link::Address;
use trunkline_consensus::{Frame, Peer};

/// A message between the replica link tables of two shards of this server. It is sent together with
/// the stream's account.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are frames")]
pub(crate) enum ReplicaLinkMessage {
    /// A frame that arrived on a shard that does not host its stream.
    Frame(Address, Frame),
    Placed {
        stream: u64,
        shard: ShardId,
        is_there: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Places {
    /// The account and shard of each stream on this server.
    own: BTreeMap<u64, (AccountId, ShardId)>,
    /// The shard that a remote server has reported, by stream and server.
    named: BTreeMap<(u64, Peer), ShardId>,
    /// The ID and link of the last Raft snapshot, by stream and server. `None` means the route.
    copies: BTreeMap<(u64, Peer), (u64, Option<ConnectionId>)>,
}

impl Places {
    #[inline]
    pub(super) fn of(&self, stream: u64) -> Option<(AccountId, ShardId)> {
        self.own.get(&stream).copied()
    }

    /// Records that a stream was added to or removed from a local shard. After a move, the addition
    /// may be reported before the removal.
    pub(super) fn set(&mut self, stream: u64, place: (AccountId, ShardId), is_there: bool) {
        if is_there {
            self.own.insert(stream, place);
        } else if self.of(stream) == Some(place) {
            self.own.remove(&stream);
        }
        forget_stream(&mut self.named, stream);
        forget_stream(&mut self.copies, stream);
    }

    #[inline]
    pub(super) fn named_by(&self, peer: Peer, stream: u64) -> Option<ShardId> {
        self.named.get(&(stream, peer)).copied()
    }

    /// Records that another server hosts a stream on `remote_shard`. `local_shard` is this shard.
    pub(super) fn hear(&mut self, peer: Peer, stream: u64, theirs: ShardId, here: ShardId) {
        if self.of(stream).is_some_and(|(_, shard)| shard == here) {
            self.named.insert((stream, peer), theirs);
        }
    }

    /// Forgets a server's placements, since it may restart with its streams on other shards.
    pub(super) fn forget_server(&mut self, peer: Peer) {
        self.named.retain(|(_, other), _| *other != peer);
    }

    /// The link for a chunk of a Raft snapshot. All chunks take the link of the first one, because
    /// they must stay in order.
    pub(super) fn link_for_snapshot(
        &mut self,
        stream: u64,
        peer: Peer,
        copy: u64,
        best: Option<ConnectionId>,
    ) -> Option<ConnectionId> {
        let known = self.copies.entry((stream, peer)).or_insert((copy, best));
        if known.0 != copy {
            *known = (copy, best);
        }
        known.1
    }
}

fn forget_stream<T>(all: &mut BTreeMap<(u64, Peer), T>, stream: u64) {
    let of_stream = (stream, Peer(0))..=(stream, Peer(u64::MAX));
    while let Some(key) = all.range(of_stream.clone()).next().map(|(key, _)| *key) {
        all.remove(&key);
    }
}
