//! The lanes (queues of message batches, called parcels) between pairs of shards, created lazily
//! when either shard first needs them. *Hot path: indexing.*
//!
//! Gain: the lanes for all pairs of 64 shards take 17 MiB, and an idle server uses only a few of
//! them.
//!
//! Invariant: the second shard of a pair gets the opposite ends of the lanes that the first one
//! created.
#![allow(
    clippy::disallowed_types,
    reason = "a shard takes the lock once for each peer, and holds it for some microseconds"
)]

use super::Parcel;
use super::announcements::SharedAnnouncements;
use super::board::Board;
use super::debt::Debt;
use super::flood::Flood;
use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut};
use std::sync::{Arc, Mutex, PoisonError};
use trunkline_base::ids::ShardId;

/// The other shards, indexed by ID.
#[derive(Debug)]
pub(super) struct Peers {
    local: ShardId,
    connected: Box<[OnceCell<Box<Peer>>]>,
    mesh: Arc<Mesh>,
}

/// The state shared by all shards for creating lanes on demand.
#[derive(Debug)]
pub(super) struct Mesh {
    /// The capacity of a message lane. `announcement_capacity` is that of an announcement lane.
    parcel_capacity: usize,
    announcement_capacity: usize,
    boards: Vec<Arc<Board>>,
    /// Lane ends that their owner has not claimed yet, keyed by owner and peer.
    unclaimed: Mutex<BTreeMap<(ShardId, ShardId), Box<Peer>>>,
}

/// This shard's lane state for one other shard.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) outgoing: Outgoing,
    pub(super) incoming: Incoming,
    /// The parcel that is being filled for the next push.
    pub(super) open_parcel: Parcel,
    /// The work that the open parcel causes on the peer, counting only expensive messages.
    pub(super) open_parcel_steps: usize,
    /// The same work, summed over all parcels since the lane was last seen empty.
    pub(super) queued_steps: usize,
    /// Parcels of messages that found the lane full, oldest first.
    pub(super) backlog: VecDeque<Parcel>,
    /// The content of the last [`super::Item::Context`] sent to the peer.
    pub(super) context: Vec<u8>,
}

/// The writing ends of the lanes to a peer.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) messages: rtrb::Producer<Parcel>,
    pub(super) announcements: rtrb::Producer<Arc<SharedAnnouncements>>,
    /// Bytes of announcements since their lane was last seen empty.
    pub(super) announced_bytes: usize,
    /// Buffers returned by the peer, so that this shard keeps reusing the same few.
    pub(super) recycled: rtrb::Consumer<Vec<u8>>,
    pub(super) debt: Arc<Debt>,
    /// The peer's board (the bitmap in which senders mark the lanes that they have used), and this
    /// shard's ID. `None` if the peer always polls these lanes.
    pub(super) board: Option<(Arc<Board>, ShardId)>,
    pub(super) flood: Flood,
}

/// The reading ends of the lanes from a peer.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) messages: rtrb::Consumer<Parcel>,
    pub(super) announcements: rtrb::Consumer<Arc<SharedAnnouncements>>,
    pub(super) recycled: rtrb::Producer<Vec<u8>>,
    /// The stamp of the oldest parcel that the peer has yet to put on the lane.
    pub(super) debt: Arc<Debt>,
}

impl Mesh {
    pub(super) fn new(shards: u8, parcel_capacity: usize, announcement_capacity: usize) -> Mesh {
        Mesh {
            parcel_capacity,
            announcement_capacity,
            boards: (0..shards).map(|_| Arc::default()).collect(),
            unclaimed: Mutex::default(),
        }
    }

    pub(super) fn board_of(&self, shard: ShardId) -> Arc<Board> {
        Arc::clone(&self.boards[shard.index()])
    }

    /// Returns `local`'s ends of the lanes to `peer`. Each shard calls this once per peer.
    #[cold]
    fn connect(&self, local: ShardId, peer: ShardId) -> Box<Peer> {
        assert_ne!(local, peer, "lanes lead to other shards only");
        let mut unclaimed = self
            .unclaimed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);

        // The first shard of a pair creates the lanes, and leaves the other ends for the second.
        unclaimed.remove(&(local, peer)).unwrap_or_else(|| {
            let (to_peer, from_local) = self.create_lanes(local, peer);
            let (to_local, from_peer) = self.create_lanes(peer, local);
            unclaimed.insert((peer, local), Box::new(Peer::new(to_local, from_local)));
            Box::new(Peer::new(to_peer, from_peer))
        })
    }

    /// The lanes from one shard to another.
    fn create_lanes(&self, sender: ShardId, reader: ShardId) -> (Outgoing, Incoming) {
        let (message_tx, message_rx) = rtrb::RingBuffer::new(self.parcel_capacity);
        let (announce_tx, announce_rx) = rtrb::RingBuffer::new(self.announcement_capacity);
        let (recycle_tx, recycle_rx) = rtrb::RingBuffer::new(self.parcel_capacity);
        let debt = Arc::<Debt>::default();
        let uses_board = Board::is_needed(self.boards.len());

        let outgoing = Outgoing {
            messages: message_tx,
            announcements: announce_tx,
            announced_bytes: 0,
            recycled: recycle_rx,
            debt: Arc::clone(&debt),
            board: uses_board.then(|| (self.board_of(reader), sender)),
            flood: Flood::default(),
        };
        let incoming = Incoming {
            messages: message_rx,
            announcements: announce_rx,
            recycled: recycle_tx,
            debt,
        };
        (outgoing, incoming)
    }
}

impl Peers {
    pub(super) fn new(local: ShardId, mesh: Arc<Mesh>) -> Peers {
        let connected = mesh.boards.iter().map(|_| OnceCell::new()).collect();
        Peers {
            local,
            connected,
            mesh,
        }
    }

    /// The total number of shards, including this one.
    #[inline]
    pub(super) fn shard_count(&self) -> usize {
        self.connected.len()
    }

    /// Returns `None` if this shard has not yet used the lanes to and from `shard`.
    pub(super) fn get(&self, shard: ShardId) -> Option<&Peer> {
        self.connected.get(shard.index())?.get().map(Box::as_ref)
    }

    #[cold]
    #[inline(never)]
    fn connect(&self, shard: ShardId) -> &Peer {
        self.connected[shard.index()].get_or_init(|| self.mesh.connect(self.local, shard))
    }
}

impl Index<ShardId> for Peers {
    type Output = Peer;

    #[inline(always)]
    fn index(&self, shard: ShardId) -> &Peer {
        match self.connected[shard.index()].get() {
            Some(peer) => peer,
            None => self.connect(shard),
        }
    }
}

impl IndexMut<ShardId> for Peers {
    #[inline(always)]
    fn index_mut(&mut self, shard: ShardId) -> &mut Peer {
        if self.connected[shard.index()].get().is_none() {
            self.connect(shard);
        }
        let peer = self.connected[shard.index()].get_mut();
        peer.expect("the peer was connected just above")
    }
}
