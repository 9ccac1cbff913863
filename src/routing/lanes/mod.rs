//! One shard's ends of the lanes to and from all other shards. *Hot path.*
//!
//! A lane is a bounded queue of parcels with one writer and one reader. A parcel holds what a whole
//! turn has for one shard, so a turn pays for one push per shard. Announcements of interest have
//! lanes of their own, beside those for messages.
//!
//! Invariants (they give promise 1 of docs/internals/architecture.md: after the `PONG` that follows
//! a `SUB`, a publish on any shard reaches the subscription)
//! - [`Lanes::push`] puts announcements on *every* lane before it puts a message on *any* lane. A
//!   drain first notes which messages are there, then takes in all announcements, then the noted
//!   messages. So a shard that takes in a message knows every subscription that was announced
//!   before the message was published, also if the message came through a third shard.
//! - While an announcement waits for room on a lane ([`Lanes::announcements_wait`]), no later
//!   message leaves, and the shard sends nothing to any client. To hold back only the session that
//!   has subscribed would not be enough: a message that it published in the same turn may be in
//!   another session's outbox, and tells its reader about the subscription.
//! - A lane is first in, first out, and so is the queue of parcels that wait for room on it. No
//!   parcel is dropped.
//! - No shard waits for another shard. If a lane is full, the parcels stay here, and the shard
//!   stops reading publishers ([`Lanes::is_congested`]). It goes on draining its own lanes.
//!
//! **Cause before effect** (promise 3). Say that parcel `p` of one shard tells a client something,
//! or a line that the shard sent after it had pushed `p` does. If a parcel `q` is packed because of
//! that, then every shard takes in `p` before `q`. Lanes alone do not give this, because two lanes
//! race. Three rules do:
//! 1. *The stamp.* A push reads the clock when everything is packed, and before any of its parcels
//!    is visible. So the cause of `q` was visible before `q` was stamped. The time of the turn
//!    would be too early, because a cause may become visible during the turn.
//! 2. *The debt.* A shard owes a parcel (`Debt`) from before another parcel of the same push is
//!    visible until the parcel is on its lane. The debt also begins before the shard sends anything
//!    to its clients. A parcel that finds its lane full remains owed, with the stamp of its first
//!    try: its publisher may have its `PONG` meanwhile, and a new stamp would be later than the
//!    effects of that `PONG`.
//! 3. *The drain.* A drain reads the clock, then the debt of each lane, then the lanes. It takes
//!    the parcels whose stamp is before that time and before every debt, in the order of the
//!    stamps.
//!
//! Why this suffices: say that `q` is taken, and that shard `a` pushed `p` at the event `e` from
//! which `q` follows. Then stamp(p) ≤ e ≤ stamp(q) < the drain's clock, so the drain reads `a`'s
//! debt after `e`. If `p` is still owed at that moment, the debt is not later than stamp(p), and
//! `q` is not taken: a contradiction. So `p` is on its lane. The drain reads the lanes after the
//! debts, so it sees `p`, and `p` has the earlier stamp. The order of stamps is an order of causes
//! because the monotonic clock is one clock for all cores, and ticks between `e` and `q`. News that
//! takes a lane waits for a tick, by rule 3. News that passes a client takes several system calls,
//! which is longer than a tick (40 ns on many ARM processors) and than a core reorders its loads.
//!
//! Bytes of clients are like parcels that are stamped when they are reaped. A driver reaps, reads
//! the clock for the drain, drains, and ingests. While a debt holds a drain back
//! ([`Lanes::is_held`]), the driver ingests nothing.
//!
//! A drain may take several turns. What it has noted remains as it is, in its order, and the next
//! drain begins only when all of it has been taken ([`Lanes::has_noted`]). So the argument above
//! holds as if the drain had taken one turn. But bytes that are reaped after the drain began are
//! later than its clock, and wait for the next drain. They do not wait long: the capacity of the
//! lanes limits what a drain notes, and a turn that ingests follows each drain.
//!
//! A drain that a debt has held is not over either. It reads the debts and the lanes again, but
//! keeps its clock, and bytes that are reaped meanwhile wait for the next drain. Only a limited
//! number of parcels is older than that clock, so the drain ends. With a new clock each time, a
//! peer that keeps its lane full would always owe a parcel, and no client would be read.
//!
//! Two shards cannot wait for each other. Everything on the lane with the oldest debt is older than
//! that debt, so the reader can take it. Then the lane is empty and has room for any parcel, and
//! the debt is paid.
//!
//! With more than two shards, "the lanes" of a drain are those that `board` names. It is read after
//! the clock, and again before the announcements.
//!
//! `board` and `debt` take their atomics from here, so that `tests/atomics` can give them loom's.

mod announcements;
mod board;
mod debt;
mod drain;
mod parcel;
mod peers;
mod push;
mod sender;

use crate::interest::InterestUpdate;
use announcements::{Announced, Announcements};
use board::Board;
use bytes::Bytes;
use drain::Drain;
use peers::{Incoming, Mesh, Outgoing, Peer, Peers};
use std::any::Any;
use std::sync::{Arc, atomic};
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, ShardSet};
use trunkline_base::limits::{LANE_PARCELS, PARCEL_BYTES};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::publish_batch::PublishBatch;
use trunkline_protocols::protocol::tail::Tail;

pub use drain::Fed;
pub use parcel::{
    Carried, CarriedPublishBatch, Item, Items, Left, Move, Parcel, Pause, Report, Routing, Ticket,
};
pub use sender::{Origin, Sender};

/// A server's lane of announcements has room for so many pushes while they are small. A shard
/// without sessions may sleep through half of them.
const SMALL_ANNOUNCEMENTS: usize = 128;

/// The lane ends of one shard. The sets of peers keep the cost of a turn independent of the number
/// of shards.
#[derive(Debug)]
pub struct Lanes {
    shard: ShardId,
    peers: Peers,
    /// The peers with an open parcel.
    open: ShardSet,
    /// The peers for which messages wait for room.
    behind: ShardSet,
    /// The peers for which `unannounced` waits for room. Later announcements stay in the open
    /// parcel until it is on every lane.
    uninformed: ShardSet,
    unannounced: Option<Arc<Announced>>,
    /// The peers that [`Lanes::is_burdening`] has to look at.
    burdened: ShardSet,
    /// The peers that have got messages since the last [`Lanes::give_back`].
    stocked: ShardSet,
    /// See [`Lanes::unhurried`].
    unhurried: ShardSet,
    board: Arc<Board>,
    /// Every other shard gets the same.
    announcements: Announcements,
    /// See [`Lanes::set_passing`].
    passing: Vec<u8>,
    /// The peers that may have been told something else.
    to_tell_passing: ShardSet,
    last_stamp: Now,
    drain: Drain,
}

/// Makes the lanes of a server. Returns each shard's ends.
pub fn build_for_server(shards: u8) -> Vec<Lanes> {
    build_with(shards, LANE_PARCELS, SMALL_ANNOUNCEMENTS)
}

/// Makes the lanes between `shards` shards, each with room for `parcels`, however small they are.
pub fn build(shards: u8, parcels: usize) -> Vec<Lanes> {
    build_with(shards, parcels, parcels)
}

fn build_with(shards: u8, parcels: usize, announcements: usize) -> Vec<Lanes> {
    let mesh = Arc::new(Mesh::new(shards, parcels, announcements));
    let empty = |shard| Lanes {
        shard: ShardId(shard),
        peers: Peers::new(ShardId(shard), Arc::clone(&mesh)),
        open: ShardSet::EMPTY,
        behind: ShardSet::EMPTY,
        uninformed: ShardSet::EMPTY,
        unannounced: None,
        burdened: ShardSet::EMPTY,
        stocked: ShardSet::EMPTY,
        unhurried: ShardSet::EMPTY,
        board: mesh.board_of(ShardId(shard)),
        announcements: Announcements::default(),
        passing: Vec::new(),
        to_tell_passing: ShardSet::EMPTY,
        last_stamp: Now::ZERO,
        drain: Drain::new(ShardId(shard), shards),
    };
    (0..shards).map(empty).collect()
}

impl Lanes {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The other shards.
    pub fn peers(&self) -> impl Iterator<Item = ShardId> + use<> {
        let own = self.shard;
        let count = u8::try_from(self.peers.shards()).unwrap_or(u8::MAX);
        (0..count).map(ShardId).filter(move |shard| *shard != own)
    }

    /// Announces to every other shard what this one wants. For one pattern and group, only the last
    /// state before a push is sent.
    pub fn announce(&mut self, wants: &InterestUpdate<'_>) {
        if self.peers.shards() > 1 {
            self.announcements.put(wants);
        }
    }

    /// Announces a change. It is not merged with others, and keeps its order among them.
    pub fn announce_change(&mut self, wants: &InterestUpdate<'_>) {
        if self.peers.shards() > 1 {
            self.announcements.append(wants);
        }
    }

    /// Says what holds for all items that are packed from now on, beside what they say themselves.
    /// A shard is told when it gets such an item, and only if that is news to it.
    pub fn set_passing(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.passing.clear();
        write(&mut self.passing);
        self.to_tell_passing = ShardSet::from_bits(u64::MAX);
    }

    /// Packs a message for one other shard.
    #[inline]
    pub fn send<'p>(
        &mut self,
        to: ShardId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.open(to).put_messages(uniform, shared, routing, picks);
    }

    /// Packs a publish batch for the plain subscriptions of one other shard.
    pub fn send_publish_batch(&mut self, to: ShardId, batch: PublishBatch<'_>, routing: Routing) {
        self.open(to).put_publish_batch(batch, routing);
    }

    /// Notes how much work a message causes on another shard, if that is much for its size.
    #[cold]
    pub fn burden(&mut self, shard: ShardId, steps: usize) {
        if shard != self.shard && shard.index() < self.peers.shards() {
            self.peers[shard].steps += steps;
        }
    }

    /// Packs a message with a trace.
    pub fn send_traced<'p>(
        &mut self,
        to: ShardId,
        ticket: Ticket,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.open(to)
            .put_traced(ticket, uniform, shared, routing, picks);
    }

    /// Packs a message that shows the subject `shown`.
    pub fn send_shown<'p>(
        &mut self,
        to: ShardId,
        shown: &[u8],
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.open(to)
            .put_shown(shown, uniform, shared, routing, picks);
    }

    /// Packs a message of a delivery batch, with its subject and the one that it shows.
    #[inline]
    pub fn send_in_delivery_batch(
        &mut self,
        to: ShardId,
        subjects: (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        routing: Routing,
    ) {
        self.open(to).put_in_delivery_batch(subjects, tail, routing);
    }

    /// Reports to the publisher's shard what became of a traced message here.
    pub fn report(&mut self, to: ShardId, report: Report<'_>) {
        self.open(to).put_report(report);
    }

    /// Says to another shard who publishes the response that comes next.
    pub fn introduce(&mut self, shard: ShardId, account: AccountId, subject: &[u8], info: &[u8]) {
        self.open(shard).put_responder(account, subject, info);
    }

    /// Asks another shard to pause one of its publishers.
    pub fn pause(&mut self, shard: ShardId, publisher: ConnectionId, pause: Pause) {
        self.open(shard).put_pause(publisher, pause);
    }

    /// Sends a value to the streams of an account on another shard, in order with messages.
    pub fn send_host_message(
        &mut self,
        to: ShardId,
        account: AccountId,
        value: Box<dyn Any + Send>,
    ) {
        self.open(to).put_host_message(account, value);
    }

    /// Lets a publisher of another shard go on.
    pub fn resume(&mut self, shard: ShardId, publisher: ConnectionId) {
        self.open(shard).put_resume(publisher);
    }

    /// Tells another shard where in the stream of messages to it a connection has moved.
    pub fn tell_move(&mut self, shard: ShardId, moved: Move) {
        self.open(shard).put_move(moved);
    }

    /// Whether an open parcel is so large that it should leave before the turn ends.
    #[inline]
    pub fn is_heavy(&self) -> bool {
        let is_heavy = |shard| self.peers[shard].messages.weight() >= PARCEL_BYTES;
        self.open.iter().any(is_heavy) || self.announcements.weight() >= PARCEL_BYTES
    }

    /// Whether a parcel waits for room on a lane. The shard should not read publishers then.
    #[inline]
    pub fn is_congested(&self) -> bool {
        !self.behind.union(self.uninformed).is_empty()
    }

    /// Whether the parcels on a lane cause much work for their reader ([`PARCEL_STEPS`]). The shard
    /// should not publish more then: the reader takes in all that it finds before it reads its
    /// clients again. To pack more messages and let them wait would be no better, because a reader
    /// that is owed a parcel does not read its clients either.
    ///
    /// [`PARCEL_STEPS`]: trunkline_base::limits::PARCEL_STEPS
    #[inline]
    pub fn is_burdening(&self) -> bool {
        self.burdened
            .iter()
            .any(|shard| self.peers[shard].is_busy())
    }

    /// How many parcels wait for room.
    pub fn waiting(&self) -> usize {
        let peers = self.behind.union(self.uninformed).iter();
        peers.map(|shard| self.waiting_for(shard)).sum()
    }

    /// Whether an announcement waits for room. The shard may not send to any client then.
    #[inline]
    pub fn announcements_wait(&self) -> bool {
        !self.uninformed.is_empty()
    }

    /// Whether something is packed that [`Lanes::push`] has not taken yet.
    #[inline]
    pub fn has_open_parcels(&self) -> bool {
        !self.open.is_empty() || !self.announcements.is_empty()
    }

    /// How many parcels from `shard` are on the lanes and have not been taken in.
    #[inline]
    pub fn arrived(&self, shard: ShardId) -> usize {
        self.peers.get(shard).map_or(0, |peer| {
            peer.incoming.messages.slots() + peer.incoming.announcements.slots()
        })
    }

    /// How many parcels for `shard` wait for room.
    pub fn waiting_for(&self, shard: ShardId) -> usize {
        let messages = self.peers.get(shard).map_or(0, |peer| peer.waiting.len());
        messages + usize::from(self.uninformed.contains(shard))
    }

    /// Returns the buffer of an unpacked parcel to the shard that it came from.
    pub fn recycle(&mut self, from: ShardId, parcel: Parcel) {
        let is_lent = !parcel.announces();
        let buffer = parcel.into_buffer();
        // A buffer that has grown far beyond the usual size is not kept.
        if is_lent && buffer.capacity() <= PARCEL_BYTES * 2 {
            _ = self.peers[from].incoming.emptied.push(buffer);
        }
    }

    /// Whether [`Lanes::give_back`] may find buffers.
    #[inline]
    pub fn has_to_give_back(&self) -> bool {
        !self.stocked.is_empty()
    }

    /// Frees the empty buffers that have come back. After a burst, each pair of shards would keep
    /// megabytes of them.
    pub fn give_back(&mut self) {
        for shard in std::mem::take(&mut self.stocked).iter() {
            let peer = &mut self.peers[shard];
            while peer.outgoing.emptied.pop().is_ok() {}
            peer.waiting.shrink_to_fit();
        }
    }

    /// The open parcel for another shard. The caller packs something into it.
    #[inline]
    fn open(&mut self, shard: ShardId) -> &mut Parcel {
        if self.to_tell_passing.contains(shard) {
            self.tell_passing(shard);
        }
        self.parcel_for(shard)
    }

    #[cold]
    #[inline(never)]
    fn tell_passing(&mut self, shard: ShardId) {
        self.to_tell_passing.remove(shard);
        if self.peers[shard].passing != self.passing {
            self.parcel_for(shard);
            let peer = &mut self.peers[shard];
            peer.passing.clone_from(&self.passing);
            peer.messages.put_passing(&self.passing);
        }
    }

    #[inline]
    fn parcel_for(&mut self, shard: ShardId) -> &mut Parcel {
        let peer = &mut self.peers[shard];
        if peer.messages.has_no_buffer() {
            self.open.insert(shard);
            if let Ok(buffer) = peer.outgoing.emptied.pop() {
                peer.messages = Parcel::reusing(buffer);
            }
        }
        &mut peer.messages
    }
}

#[cfg(test)]
mod tests;
