//! One shard's ends of the lanes to and from all other shards. *Hot path.*
//!
//! A lane is a bounded single-producer, single-consumer queue of parcels. A parcel holds everything
//! that one turn (one pass of the shard's event loop) has for one shard, so a turn costs one push
//! per destination. Interest announcements travel on lanes of their own, separate from messages.
//!
//! Invariants (these provide promise 1 of docs/internals/architecture.md: after the `PONG` that
//! follows a `SUB`, a publish on any shard reaches the subscription)
//! - [`Lanes::push`] puts announcements on *every* lane before it puts a message on *any* lane. A
//!   drain (one pass over the incoming lanes) first takes a snapshot of the queued messages, then
//!   applies all announcements, and then delivers the snapshot. A shard that receives a message
//!   therefore knows every subscription that was announced before the message was published, even
//!   if the message came through a third shard.
//! - While an announcement is blocked on a full lane ([`Lanes::announcements_blocked`]), no later
//!   message is pushed, and the shard sends nothing to any client. Holding back only the
//!   subscribing session would not be enough: a message that it published in the same turn may be
//!   in another session's outbox, and would reveal the subscription to that client.
//! - Lanes are FIFO, and so is the backlog of parcels that are blocked on a full lane. No parcel is
//!   dropped.
//! - No shard blocks on another. If a lane is full, the parcels stay in the sender's backlog, and
//!   the sender stops reading from publishers ([`Lanes::is_congested`]). It keeps draining its own
//!   lanes.
//!
//! **Causal order** (promise 3). Suppose that a client learns something from parcel `p`, or from
//! output that its shard sent after pushing `p`. If a parcel `q` is packed as a consequence, every
//! shard processes `p` before `q`. Lanes alone do not guarantee this, because two lanes race. Three
//! rules do:
//! 1. *The stamp.* A push reads the clock after everything is packed, and before any of its parcels
//!    is visible. So the cause of `q` was visible before `q` was stamped. The turn's start time
//!    would be too early, because a cause may become visible during the turn.
//! 2. *The debt.* A shard owes a parcel (`Debt`) from before any other parcel of the same push is
//!    visible until that parcel is on its lane. The debt is also recorded before the shard sends
//!    anything to its clients. A parcel that finds its lane full remains owed, with its original
//!    stamp: its publisher may receive a `PONG` in the meantime, and a new stamp would be later
//!    than the effects of that `PONG`.
//! 3. *The drain.* A drain reads the clock, then each lane's debt, then the lanes. It consumes, in
//!    stamp order, the parcels that were stamped before that time and before every debt.
//!
//! Proof: suppose that `q` is consumed, and that shard `a` pushed `p` at the event `e` that caused
//! `q`. Then stamp(p) ≤ e ≤ stamp(q) < the drain's clock, so the drain reads `a`'s debt after `e`.
//! If `p` were still owed at that moment, the debt would be no later than stamp(p), and `q` would
//! not be consumed: a contradiction. So `p` is on its lane. The drain reads the lanes after the
//! debts, so it sees `p`, which has the earlier stamp. Stamp order is causal order because all
//! cores share one monotonic clock, which ticks between `e` and `q`. Information that travels on a
//! lane waits for a tick, by rule 3. Information that passes through a client takes several system
//! calls, which is longer than a tick (40 ns on many ARM processors) and longer than a core can
//! reorder its loads.
//!
//! Client input behaves like a parcel that is stamped when its I/O completion is reaped. The driver
//! of a shard reaps, reads the clock for the drain, drains, and then ingests (processes) the input.
//! While a debt holds a drain back ([`Lanes::is_blocked_by_debt`]), the driver ingests nothing.
//!
//! A drain may span several turns. Its snapshot and order stay fixed, and the next drain starts
//! only once the snapshot is consumed ([`Lanes::has_snapshot_parcels`]), so the argument above
//! holds as if it had taken one turn. Input that is reaped after the drain began is later than its
//! clock, and waits for the next drain. That wait is short: `flood` bounds the snapshot, and each
//! drain is followed by a turn that ingests.
//!
//! A drain that a debt held back is not finished either. It rereads the debts and the lanes but
//! keeps its clock, and input reaped in the meantime waits for the next drain. Only a bounded
//! number of parcels is older than that clock, so the drain terminates. If it read a new clock each
//! time, a peer that keeps its lane full would always owe a parcel, and clients would starve.
//!
//! Two shards cannot deadlock. Everything on the lane with the oldest debt is older than that debt,
//! so the reader can consume it. The lane is then empty, the owed parcel fits, and the debt is
//! cleared.
//!
//! With more than two shards, a drain only reads the lanes that are marked on its `board`. The
//! board is read after the clock, and again before the announcements.
//!
//! `board` and `debt` import their atomics from here, so that `tests/atomics` can substitute
//! loom's.

mod announcements;
mod board;
mod debt;
mod drain;
mod flood;
mod parcel;
mod peers;
mod push;
mod sender;

use crate::interest::InterestUpdate;
use announcements::{Announcements, SharedAnnouncements};
use board::Board;
use bytes::Bytes;
use drain::Drain;
use peers::{Incoming, Mesh, Outgoing, Peer, Peers};
use std::any::Any;
use std::sync::{Arc, atomic};
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, ShardSet};
use trunkline_base::limits::{LANE_PARCELS, PARCEL_BYTES};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::publish_batch::PublishBatch;
use trunkline_protocols::protocol::tail::Tail;

pub use drain::InflowStats;
pub use parcel::{
    ForwardedMessages, ForwardedPublishBatch, Item, Items, Migration, Parcel, Pause,
    ReferencedMessage, Remainder, Routing, TraceReport, TraceTicket,
};
pub use sender::{Origin, Sender};

/// Capacity of a server's announcement lane, in pushes, as long as they are small. A shard that
/// does not act on them may sleep through half of them.
const ANNOUNCEMENT_LANE_CAPACITY: usize = 512;

/// One shard's lane ends. The `ShardSet` fields keep the cost of a turn independent of the number
/// of shards.
#[derive(Debug)]
pub struct Lanes {
    shard: ShardId,
    peers: Peers,
    /// The peers with an open parcel: one that has items and has not been pushed yet.
    with_open_parcel: ShardSet,
    /// The peers with a backlog of messages, because their lane is full.
    backlogged: ShardSet,
    /// The peers whose lane has had no free slot for `pending_announcements` yet. Later
    /// announcements stay in the open parcel until `pending_announcements` is on every lane.
    announce_blocked: ShardSet,
    pending_announcements: Option<Arc<SharedAnnouncements>>,
    /// The peers that [`Lanes::is_overloading_peer`] must check.
    heavily_loaded: ShardSet,
    /// The peers that this shard floods (see `flood`).
    flooded: ShardSet,
    /// The peers that were sent messages since the last [`Lanes::reclaim_memory`].
    with_buffers: ShardSet,
    /// See `Lanes::lazy_wake_shards`.
    lazy_wake: ShardSet,
    board: Arc<Board>,
    /// Pending announcements, which are the same for all peers.
    announcements: Announcements,
    /// See [`Lanes::set_context`].
    context: Vec<u8>,
    /// The peers that may not have the current value of `context`.
    context_stale: ShardSet,
    last_stamp: MonoTime,
    drain: Drain,
}

/// Creates the lanes of a server. Returns each shard's ends.
pub fn build_for_server(shards: u8) -> Vec<Lanes> {
    build_with(shards, LANE_PARCELS, ANNOUNCEMENT_LANE_CAPACITY)
}

/// Creates the lanes between `shard_count` shards. Each holds `parcels` parcels, whatever their
/// size.
pub fn build(shards: u8, parcels: usize) -> Vec<Lanes> {
    build_with(shards, parcels, parcels)
}

fn build_with(shards: u8, parcels: usize, announcements: usize) -> Vec<Lanes> {
    let mesh = Arc::new(Mesh::new(shards, parcels, announcements));
    let new_lanes = |shard| Lanes {
        shard: ShardId(shard),
        peers: Peers::new(ShardId(shard), Arc::clone(&mesh)),
        with_open_parcel: ShardSet::EMPTY,
        backlogged: ShardSet::EMPTY,
        announce_blocked: ShardSet::EMPTY,
        pending_announcements: None,
        heavily_loaded: ShardSet::EMPTY,
        flooded: ShardSet::EMPTY,
        with_buffers: ShardSet::EMPTY,
        lazy_wake: ShardSet::EMPTY,
        board: mesh.board_of(ShardId(shard)),
        announcements: Announcements::default(),
        context: Vec::new(),
        context_stale: ShardSet::EMPTY,
        last_stamp: MonoTime::ZERO,
        drain: Drain::new(ShardId(shard), shards),
    };
    (0..shards).map(new_lanes).collect()
}

impl Lanes {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Number of shards, including this one.
    pub fn shard_count(&self) -> usize {
        self.peers.shard_count()
    }

    /// All shards, including this one.
    pub fn all_shards(&self) -> ShardSet {
        let mut shards = ShardSet::single(self.shard);
        for peer in self.peers() {
            shards.insert(peer);
        }
        shards
    }

    /// The other shards.
    pub fn peers(&self) -> impl Iterator<Item = ShardId> + use<> {
        let local_shard = self.shard;
        let count = u8::try_from(self.peers.shard_count()).unwrap_or(u8::MAX);
        (0..count)
            .map(ShardId)
            .filter(move |shard| *shard != local_shard)
    }

    /// Announces this shard's interest to all other shards. Only the last state of a pattern and
    /// group before a push is sent.
    pub fn announce(&mut self, update: &InterestUpdate<'_>) {
        if self.peers.shard_count() > 1 {
            self.announcements.put(update);
        }
    }

    /// Announces a delta. It is never coalesced, and keeps its order relative to other
    /// announcements.
    pub fn announce_change(&mut self, update: &InterestUpdate<'_>) {
        if self.peers.shard_count() > 1 {
            self.announcements.append(update);
        }
    }

    /// Sets context that applies to all items packed from now on. A shard is sent the context along
    /// with its next item, and only if it has changed.
    pub fn set_context(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.context.clear();
        write(&mut self.context);
        self.context_stale = ShardSet::from_bits(u64::MAX);
    }

    /// Packs a message for one other shard. `shared` is the message's tail, if it is large enough
    /// to be shared instead of copied. `picks` names the queue groups for which that shard chooses
    /// a member.
    #[inline]
    pub fn send<'p>(
        &mut self,
        to: ShardId,
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.open_parcel(to)
            .put_messages(batch, shared, routing, picks);
    }

    /// Packs a publish batch for the plain subscriptions of one other shard.
    pub fn send_publish_batch(&mut self, to: ShardId, batch: PublishBatch<'_>, routing: Routing) {
        self.open_parcel(to).put_publish_batch(batch, routing);
    }

    /// Records the work that a message causes on another shard, for messages that are expensive for
    /// their size.
    #[cold]
    pub fn add_load(&mut self, shard: ShardId, steps: usize) {
        if shard != self.shard && shard.index() < self.peers.shard_count() {
            self.peers[shard].open_parcel_steps += steps;
        }
    }

    /// Packs a message with a trace.
    pub fn send_traced<'p>(
        &mut self,
        to: ShardId,
        ticket: TraceTicket,
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.open_parcel(to)
            .put_traced(ticket, batch, shared, routing, picks);
    }

    /// Packs a message that subscribers receive with the subject `shown_subject`.
    pub fn send_shown<'p>(
        &mut self,
        to: ShardId,
        shown_subject: &[u8],
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.open_parcel(to)
            .put_shown(shown_subject, batch, shared, routing, picks);
    }

    /// Packs a message of a delivery batch, with its routing subject and the subject that
    /// subscribers see.
    #[inline]
    pub fn send_in_delivery_batch(
        &mut self,
        to: ShardId,
        subjects: (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        routing: Routing,
    ) {
        self.open_parcel(to)
            .put_in_delivery_batch(subjects, tail, routing);
    }

    pub fn send_by_reference(&mut self, to: ShardId, message: &ReferencedMessage<'_>) {
        self.open_parcel(to).put_by_reference(message);
    }

    /// Reports a traced message's local outcome to the publisher's shard.
    pub fn send_report(&mut self, to: ShardId, report: TraceReport<'_>) {
        self.open_parcel(to).put_report(report);
    }

    /// Sends another shard the identity of the responder whose response follows.
    pub fn send_responder(
        &mut self,
        shard: ShardId,
        account: AccountId,
        subject: &[u8],
        info: &[u8],
    ) {
        self.open_parcel(shard)
            .put_responder(account, subject, info);
    }

    /// Asks another shard to pause one of its publishers.
    pub fn pause(&mut self, shard: ShardId, publisher: ConnectionId, pause: Pause) {
        self.open_parcel(shard).put_pause(publisher, pause);
    }

    /// Asks the shards that have recently got messages from this one whether the stalls of a
    /// publisher delay their subscribers.
    pub fn send_stall_probe(&mut self, publisher: ConnectionId) {
        for shard in self.with_buffers.union(self.with_open_parcel).iter() {
            self.open_parcel(shard).put_stall_probe(publisher);
        }
    }

    /// Sends a value of a higher layer to another shard, in order with messages.
    pub fn send_host_message(
        &mut self,
        to: ShardId,
        account: AccountId,
        value: Box<dyn Any + Send>,
    ) {
        self.open_parcel(to).put_host_message(account, value);
    }

    /// Asks another shard to resume one of its publishers.
    pub fn resume(&mut self, shard: ShardId, publisher: ConnectionId) {
        self.open_parcel(shard).put_resume(publisher);
    }

    /// Marks the point in the lane to `shard` at which a connection migrated.
    pub fn send_migration(&mut self, shard: ShardId, moved: Migration) {
        self.open_parcel(shard).put_migration(moved);
    }

    /// Whether an open parcel is large enough to be pushed before the turn ends.
    #[inline]
    pub fn should_push_early(&self) -> bool {
        self.with_open_parcel
            .iter()
            .any(|shard| self.peers[shard].open_parcel.size_bytes() >= PARCEL_BYTES)
            || self.announcements.size_bytes() >= PARCEL_BYTES
    }

    /// Whether a parcel is blocked on a full lane. The shard should then stop reading from
    /// publishers.
    #[inline]
    pub fn is_congested(&self) -> bool {
        !self.backlogged.union(self.announce_blocked).is_empty()
    }

    /// Whether the parcels on some lane add up to heavy work for their reader ([`PARCEL_STEPS`]).
    /// The shard should then stop publishing, because the reader consumes everything it finds
    /// before it reads from its clients again. Packing more messages into the backlog would be no
    /// better: a reader that is owed a parcel does not read from its clients either.
    ///
    /// [`PARCEL_STEPS`]: trunkline_base::limits::PARCEL_STEPS
    #[inline]
    pub fn is_overloading_peer(&self) -> bool {
        self.heavily_loaded
            .iter()
            .any(|shard| self.peers[shard].is_busy())
            || self.is_flood_at_limit()
    }

    /// The number of parcels that are blocked on full lanes.
    pub fn backlog_len(&self) -> usize {
        let peers = self.backlogged.union(self.announce_blocked).iter();
        peers.map(|shard| self.backlog_len_for(shard)).sum()
    }

    /// Whether an announcement is blocked on a full lane. The shard must not send to any client
    /// until it is pushed.
    #[inline]
    pub fn announcements_blocked(&self) -> bool {
        !self.announce_blocked.is_empty()
    }

    /// Whether there are packed items that [`Lanes::push`] has not taken yet.
    #[inline]
    pub fn has_open_parcels(&self) -> bool {
        !self.with_open_parcel.is_empty() || !self.announcements.is_empty()
    }

    /// The number of unconsumed parcels on the lanes from `shard`.
    #[inline]
    pub fn queued_from(&self, shard: ShardId) -> usize {
        self.peers.get(shard).map_or(0, |peer| {
            peer.incoming.messages.slots() + peer.incoming.announcements.slots()
        })
    }

    /// The number of parcels for `shard` that are blocked on a full lane.
    pub fn backlog_len_for(&self, shard: ShardId) -> usize {
        let messages = self.peers.get(shard).map_or(0, |peer| peer.backlog.len());
        messages + usize::from(self.announce_blocked.contains(shard))
    }

    /// Returns the buffer of an unpacked parcel to the shard that it came from.
    pub fn recycle(&mut self, from: ShardId, parcel: Parcel) {
        let is_recyclable = !parcel.is_announcement();
        let buffer = parcel.into_buffer();
        // A buffer that has grown far beyond the usual size is not kept.
        if is_recyclable && buffer.capacity() <= PARCEL_BYTES * 2 {
            _ = self.peers[from].incoming.recycled.push(buffer);
        }
    }

    /// Whether [`Lanes::reclaim_memory`] may find buffers to free.
    #[inline]
    pub fn has_reclaimable_memory(&self) -> bool {
        !self.with_buffers.is_empty()
    }

    /// Frees the recycled buffers. Otherwise each pair of shards would keep megabytes of them after
    /// a burst.
    pub fn reclaim_memory(&mut self) {
        for shard in std::mem::take(&mut self.with_buffers).iter() {
            let peer = &mut self.peers[shard];
            while peer.outgoing.recycled.pop().is_ok() {}
            peer.backlog.shrink_to_fit();
        }
    }

    /// Returns the open parcel for a shard. The caller must pack something into it.
    #[inline]
    fn open_parcel(&mut self, shard: ShardId) -> &mut Parcel {
        if self.context_stale.contains(shard) {
            self.send_context(shard);
        }
        self.parcel_for(shard)
    }

    #[cold]
    #[inline(never)]
    fn send_context(&mut self, shard: ShardId) {
        self.context_stale.remove(shard);
        if self.peers[shard].context != self.context {
            self.parcel_for(shard);
            let peer = &mut self.peers[shard];
            peer.context.clone_from(&self.context);
            peer.open_parcel.put_context(&self.context);
        }
    }

    #[inline]
    fn parcel_for(&mut self, shard: ShardId) -> &mut Parcel {
        let peer = &mut self.peers[shard];
        if peer.open_parcel.has_no_buffer() {
            self.with_open_parcel.insert(shard);
            if let Ok(buffer) = peer.outgoing.recycled.pop() {
                peer.open_parcel = Parcel::with_buffer(buffer);
            }
        }
        &mut peer.open_parcel
    }
}

#[cfg(test)]
mod tests;
