//! Pushing parcels onto the lanes, and what waits for room there. *Hot path.*
//!
//! The order of a push is an invariant (`lanes`): parcels that have waited, then announcements for
//! all shards, then messages.

use super::{Incoming, Lanes, Outgoing, Parcel, Peer};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::ids::{ShardId, ShardSet};

impl Lanes {
    /// Puts on the lanes what has room there. Returns the shards that must be woken.
    ///
    /// The parcels are stamped with `clock`, which is read at most once. All shards must have the
    /// same clock.
    pub fn push(&mut self, clock: impl FnOnce() -> Now) -> ShardSet {
        let mut pushed = match self.is_congested() {
            true => self.push_waiting(),
            false => ShardSet::EMPTY,
        };
        if !self.has_open_parcels() {
            return pushed;
        }
        // Two pushes never have the same stamp, however coarse the clock is. So all parcels on a
        // lane are older than the lane's debt.
        let stamp = clock().max(self.last_stamp.after(Duration::from_nanos(1)));
        self.last_stamp = stamp;
        if !self.announcements_wait() {
            pushed = pushed.union(self.push_announcements(stamp));
        }
        if self.announcements_wait() {
            return pushed;
        }
        self.owe_messages(stamp);
        for (peer, shard) in self.peers.iter_mut().zip(0u8..) {
            let Some(peer) = peer else { continue };
            if peer.push_messages(stamp) {
                pushed.insert(ShardId(shard));
            }
        }
        pushed
    }

    /// Pushes parcels that found their lane full earlier. Waiting messages may leave although an
    /// announcement waits: they are older than the announcement.
    fn push_waiting(&mut self) -> ShardSet {
        let mut pushed = ShardSet::EMPTY;
        for (peer, shard) in self.peers.iter_mut().zip(0u8..) {
            let Some(peer) = peer else { continue };
            if peer.push_waiting_announcements() | peer.push_waiting_messages() {
                pushed.insert(ShardId(shard));
            }
        }
        pushed
    }

    fn push_announcements(&mut self, stamp: Now) -> ShardSet {
        let mut pushed = ShardSet::EMPTY;
        let Some(mut parcel) = self.announcements.take() else {
            return pushed;
        };
        parcel.seal(stamp);
        for (peer, shard) in self.peers.iter_mut().zip(0u8..) {
            let Some(peer) = peer else { continue };
            peer.announcements_waiting = Some(parcel.copy());
            if peer.push_waiting_announcements() {
                pushed.insert(ShardId(shard));
            }
        }
        pushed
    }

    /// Notes the debts of this push, before its first parcel is visible. A single parcel needs no
    /// debt: the receiver sees the parcel itself.
    pub(super) fn owe_messages(&mut self, stamp: Now) {
        let is_open = |peer: &&mut Peer| !peer.messages.is_empty();
        if self.peers.iter_mut().flatten().filter(is_open).count() > 1 {
            for peer in self.peers.iter_mut().flatten().filter(is_open) {
                peer.owe(stamp);
            }
        }
    }
}

impl Outgoing {
    /// Puts a parcel on its lane, or returns it if there is no room.
    #[inline]
    fn push_messages(&mut self, parcel: Parcel) -> Result<(), Parcel> {
        let pushed = self.messages.push(parcel);
        pushed.map_err(|rtrb::PushError::Full(parcel)| parcel)
    }

    /// Whether the peer has taken all messages.
    fn is_empty(&self) -> bool {
        self.messages.slots() == self.messages.buffer().capacity()
    }
}

impl Peer {
    pub(super) fn new(outgoing: Outgoing, incoming: Incoming) -> Peer {
        Peer {
            outgoing,
            incoming,
            messages: Parcel::default(),
            steps: 0,
            steps_before: 0,
            waiting: VecDeque::new(),
            announcements_waiting: None,
        }
    }

    /// How many parcels wait for room.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len() + usize::from(self.announcements_waiting.is_some())
    }

    /// Whether the peer has not taken all messages that were pushed or wait for room.
    pub(super) fn is_busy(&self) -> bool {
        !self.waiting.is_empty() || !self.outgoing.is_empty()
    }

    fn push_waiting_announcements(&mut self) -> bool {
        let Some(parcel) = self.announcements_waiting.take() else {
            return false;
        };
        if let Err(rtrb::PushError::Full(parcel)) = self.outgoing.announcements.push(parcel) {
            self.announcements_waiting = Some(parcel);
            return false;
        }
        true
    }

    fn push_waiting_messages(&mut self) -> bool {
        let mut pushed = false;
        while let Some(parcel) = self.waiting.pop_front() {
            if let Err(parcel) = self.outgoing.push_messages(parcel) {
                self.waiting.push_front(parcel);
                break;
            }
            pushed = true;
        }
        if pushed {
            let oldest = self.waiting.front();
            let oldest = oldest.map(Parcel::sealed_at);
            self.outgoing.debt.set(oldest.unwrap_or(Now::NEVER));
        }
        pushed
    }

    /// Notes a debt for a parcel that is stamped now, unless an older parcel is owed.
    fn owe(&mut self, stamp: Now) {
        if self.waiting.is_empty() {
            self.outgoing.debt.set(stamp);
        }
    }

    /// Pushes the open parcel; says whether it is on the lane.
    pub(super) fn push_messages(&mut self, stamp: Now) -> bool {
        if self.messages.is_empty() {
            return false;
        }
        let mut parcel = std::mem::take(&mut self.messages);
        if self.steps_before > 0 && !self.is_busy() {
            self.steps_before = 0;
        }
        self.steps_before += std::mem::take(&mut self.steps);
        parcel.seal(stamp);
        if !self.waiting.is_empty() {
            self.waiting.push_back(parcel);
            return false;
        }
        if let Err(parcel) = self.outgoing.push_messages(parcel) {
            self.owe(stamp);
            self.waiting.push_back(parcel);
            return false;
        }
        self.outgoing.debt.pay();
        true
    }
}
