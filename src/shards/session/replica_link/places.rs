//! Which shard has the replica of which stream. *Hot path: the look-ups.*
//!
//! Each shard knows all streams of its own server. Of other servers it assumes that they have a
//! stream on the shard with its own number, unless they have said otherwise.
//!
//! Invariant: all that is known of other servers is about streams of this shard.

use std::collections::BTreeMap;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_consensus::link::Address;
use trunkline_consensus::{Frame, Peer};

/// A host message between the replica links of two shards. It comes with the stream's account.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are frames")]
pub(crate) enum ShardNews {
    /// A frame has come to a shard that does not have its stream.
    Frame(Address, Frame),
    Placed {
        stream: u64,
        shard: ShardId,
        is_there: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Places {
    own: BTreeMap<u64, (AccountId, ShardId)>,
    /// By stream and server: the shard that it has named.
    named: BTreeMap<(u64, Peer), ShardId>,
    /// By stream and server: the number of the last copy, and its link. `None` is the route.
    copies: BTreeMap<(u64, Peer), (u64, Option<ConnectionId>)>,
}

impl Places {
    #[inline]
    pub(super) fn of(&self, stream: u64) -> Option<(AccountId, ShardId)> {
        self.own.get(&stream).copied()
    }

    /// A stream has come to a shard of this server, or has left it. After a move, the news that
    /// it has come may arrive first.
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

    /// Another server has a stream on shard `theirs`. This shard is `here`.
    pub(super) fn hear(&mut self, peer: Peer, stream: u64, theirs: ShardId, here: ShardId) {
        if self.of(stream).is_some_and(|(_, shard)| shard == here) {
            self.named.insert((stream, peer), theirs);
        }
    }

    /// The server may start again, with its streams on other shards.
    pub(super) fn forget_server(&mut self, peer: Peer) {
        self.named.retain(|(_, other), _| *other != peer);
    }

    /// The way of a copy, which is that of its first piece. Pieces must keep their order.
    pub(super) fn way_of_copy(
        &mut self,
        (stream, peer): (u64, Peer),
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
