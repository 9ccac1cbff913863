//! The sending side of the lanes: pushes parcels, and keeps a backlog for full lanes. *Hot path.*
//!
//! A lane is a queue to another shard, and a parcel is one timestamped batch on it. A lane's *debt*
//! is the stamp of the oldest parcel that is not on the lane yet. The order within a push is an
//! invariant (see the `lanes` module): first the backlog, then announcements to all shards, then
//! messages.

use super::{Incoming, Lanes, Outgoing, Parcel, Peer, SharedAnnouncements};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_base::limits::{PARCEL_BYTES, PARCEL_STEPS};

/// A sleeping reader need not be woken for announcements that total fewer bytes than this.
const LAZY_WAKE_BYTES_MAX: usize = PARCEL_BYTES / 4;

impl Lanes {
    /// Pushes whatever fits onto the lanes. Returns the shards that must be woken.
    ///
    /// The parcels are stamped with `clock`, which is read at most once. All shards must use the
    /// same clock.
    pub fn push(&mut self, clock: impl FnOnce() -> MonoTime) -> ShardSet {
        let mut pushed = if self.is_congested() {
            self.push_backlog()
        } else {
            ShardSet::EMPTY
        };
        if !self.has_open_parcels() {
            return pushed;
        }

        // Two pushes never have the same stamp, however coarse the clock is. So all parcels on a
        // lane are older than the lane's debt.
        let stamp = clock().max(self.last_stamp.after(Duration::from_nanos(1)));
        self.last_stamp = stamp;
        self.lazy_wake = ShardSet::EMPTY;

        // No message may be pushed before the announcements are on every lane.
        if !self.announcements_blocked() && !self.announcements.is_empty() {
            pushed = self.announce_to_all(stamp, pushed);
        }
        if self.announcements_blocked() {
            return pushed;
        }

        self.record_debts(stamp);
        self.with_buffers = self.with_buffers.union(self.with_open_parcel);
        for shard in self.with_open_parcel.iter() {
            if self.push_messages(shard, stamp) {
                pushed.insert(shard);
            }
        }
        pushed
    }

    /// The shards to which the last [`Lanes::push`] sent only a few announcements, and whose lanes
    /// have capacity for many more. Such a shard need not be woken unless it acts on
    /// announcements, because it drains before it does anything else.
    #[inline]
    pub fn lazy_wake_shards(&self) -> ShardSet {
        self.lazy_wake
    }

    /// Pushes the backlog. Its messages may be pushed even while an announcement is blocked,
    /// because they are older than the announcement.
    #[inline(never)]
    fn push_backlog(&mut self) -> ShardSet {
        self.lazy_wake = ShardSet::EMPTY;
        let mut pushed = self.push_announcements();
        for shard in self.backlogged.iter() {
            let peer = &mut self.peers[shard];
            if peer.push_backlog_messages() {
                pushed.insert(shard);
            }
            self.backlogged.set(shard, !peer.backlog.is_empty());
            self.record_flood(shard);
        }
        pushed
    }

    /// Starts pushing the pending announcements. Returns `pushed` plus the shards that received
    /// them.
    #[inline(never)]
    fn announce_to_all(&mut self, stamp: MonoTime, pushed: ShardSet) -> ShardSet {
        self.pending_announcements = self.announcements.take(stamp);
        for shard in self.peers() {
            self.announce_blocked.insert(shard);
        }
        let notified = self.push_announcements();

        let has_messages = pushed.union(self.with_open_parcel);
        for shard in notified.iter() {
            let is_lazy =
                !has_messages.contains(shard) && self.peers[shard].outgoing.can_wake_lazily();
            self.lazy_wake.set(shard, is_lazy);
        }
        pushed.union(notified)
    }

    fn push_announcements(&mut self) -> ShardSet {
        let mut pushed = ShardSet::EMPTY;
        let Some(announcements) = &self.pending_announcements else {
            return pushed;
        };

        for shard in self.announce_blocked.iter() {
            if self.peers[shard].outgoing.push_announcements(announcements) {
                self.announce_blocked.remove(shard);
                pushed.insert(shard);
            }
        }

        if self.announce_blocked.is_empty() {
            self.pending_announcements = None;
        }
        pushed
    }

    /// Records the debts of this push before its first parcel is visible. A single parcel needs no
    /// debt, because the receiver sees the parcel itself.
    #[inline]
    pub(super) fn record_debts(&mut self, stamp: MonoTime) {
        if self.with_open_parcel.iter().nth(1).is_some() {
            for shard in self.with_open_parcel.iter() {
                self.peers[shard].record_debt(stamp);
            }
        }
    }

    /// Pushes the open parcel for a shard. Returns `false` if it went to the backlog.
    #[inline]
    pub(super) fn push_messages(&mut self, shard: ShardId, stamp: MonoTime) -> bool {
        self.with_open_parcel.remove(shard);
        let peer = &mut self.peers[shard];
        if peer.queued_steps > 0 || peer.open_parcel_steps > 0 {
            peer.count_steps();
            self.heavily_loaded
                .set(shard, peer.queued_steps >= PARCEL_STEPS);
        }

        let is_pushed = peer.push_messages(stamp);
        if !is_pushed {
            self.backlogged.insert(shard);
        }
        self.record_flood(shard);
        is_pushed
    }
}

impl Outgoing {
    /// Puts a parcel on its lane, or returns it if the lane is full.
    #[inline]
    fn push_messages(&mut self, parcel: Parcel) -> Result<(), Parcel> {
        if self.messages.is_full() {
            return Err(parcel);
        }

        self.count_queued(&parcel);
        self.messages
            .push(parcel)
            .expect("only this shard fills the lane");
        self.post_to_board();
        Ok(())
    }

    /// Pushes announcements. Returns `false` if the lane is full. The lane holds as many parcels as
    /// the message lane, or more while their total size is below that of one full parcel.
    fn push_announcements(&mut self, announcements: &Arc<SharedAnnouncements>) -> bool {
        let unread_count = self.unread_announcements();
        if unread_count == 0 {
            self.announced_bytes = 0;
        }

        let has_capacity =
            unread_count < self.messages.buffer().capacity() || self.announced_bytes < PARCEL_BYTES;
        if !has_capacity || self.announcements.push(Arc::clone(announcements)).is_err() {
            return false;
        }

        self.announced_bytes += announcements.len();
        self.post_to_board();
        true
    }

    /// Whether the lane of announcements is far from full.
    fn can_wake_lazily(&self) -> bool {
        self.announced_bytes < LAZY_WAKE_BYTES_MAX
            && self.unread_announcements() < self.announcements.buffer().capacity() / 2
    }

    fn unread_announcements(&self) -> usize {
        self.announcements.buffer().capacity() - self.announcements.slots()
    }

    /// Marks these lanes on the peer's board, so that the peer polls them.
    #[inline]
    fn post_to_board(&self) {
        if let Some((board, sender)) = &self.board {
            board.post(*sender);
        }
    }

    /// Whether the peer has taken all messages.
    fn is_drained(&self) -> bool {
        self.messages.slots() == self.messages.buffer().capacity()
    }
}

impl Peer {
    pub(super) fn new(outgoing: Outgoing, incoming: Incoming) -> Peer {
        Peer {
            outgoing,
            incoming,
            open_parcel: Parcel::default(),
            open_parcel_steps: 0,
            queued_steps: 0,
            backlog: VecDeque::new(),
            context: Vec::new(),
        }
    }

    /// Whether the peer has unconsumed messages, on the lane or in the backlog.
    pub(super) fn is_busy(&self) -> bool {
        !self.backlog.is_empty() || !self.outgoing.is_drained()
    }

    /// Adds the work of the open parcel to that of the parcels before it.
    fn count_steps(&mut self) {
        if !self.is_busy() {
            self.queued_steps = 0;
        }
        self.queued_steps += std::mem::take(&mut self.open_parcel_steps);
    }

    fn push_backlog_messages(&mut self) -> bool {
        let mut pushed = false;
        while let Some(parcel) = self.backlog.pop_front() {
            if let Err(parcel) = self.outgoing.push_messages(parcel) {
                self.backlog.push_front(parcel);
                break;
            }
            pushed = true;
        }

        if pushed {
            let oldest = self.backlog.front().map(Parcel::sealed_at);
            self.outgoing.debt.set(oldest.unwrap_or(MonoTime::NEVER));
        }
        pushed
    }

    /// Records a debt for a newly stamped parcel, unless an older parcel is already owed.
    fn record_debt(&mut self, stamp: MonoTime) {
        if self.backlog.is_empty() {
            self.outgoing.debt.set(stamp);
            self.outgoing.post_to_board();
        }
    }

    /// Pushes the open parcel. Returns `false` if it went to the backlog.
    #[inline]
    fn push_messages(&mut self, stamp: MonoTime) -> bool {
        let mut parcel = std::mem::take(&mut self.open_parcel);
        parcel.seal(stamp);
        if !self.backlog.is_empty() {
            self.backlog.push_back(parcel);
            return false;
        }

        if let Err(parcel) = self.outgoing.push_messages(parcel) {
            self.record_debt(stamp);
            self.backlog.push_back(parcel);
            return false;
        }
        self.outgoing.debt.clear();
        true
    }
}
