//! A shard's replica links, and the choice of path for each frame. *Hot path.*
//!
//! A frame takes the link to the remote shard that hosts its stream. If that link is missing, the
//! shard requests it, and the frame takes another link to the same server, or else the route.
//!
//! Invariants
//! - A frame that can be sent is in its outbox when [`ReplicaLinks::send`] returns.
//! - Links are only requested when there is a frame to send, so idle groups and old servers cost no
//!   timer.

use super::Outbox;
use super::places::{Places, ReplicaLinkMessage};
use super::watch::Timer;
use crate::session::role::Context;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_consensus::link::{Address, Arrival, Channel, Malformed};
use trunkline_consensus::{Body, Frame, Peer, PeerLiveness, SnapshotStep};
use trunkline_routing::links::{LinkEvent, ReplicaLinkInfo};
use trunkline_routing::router::{Outboxes, Router};

#[derive(Debug, Default)]
pub struct ReplicaLinks {
    open: Vec<Open>,
    /// The missing links, by server and remote shard.
    missing: BTreeMap<(Peer, ShardId), Missing>,
    places: Places,
    /// Received frames for this shard's streams. The shard dispatches them after the step.
    pub(crate) arrived: VecDeque<(AccountId, Address, Frame)>,
    /// Includes the bytes of closed links.
    counts: ReplicaLinkCounts,
}

/// Statistics of a shard's replica links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLinkCounts {
    pub links: u64,
    pub queued_bytes: u64,
    pub frames_sent: u64,
    pub frames_received: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    /// Frames that were sent over a route or a gateway instead.
    pub frames_routed: u64,
    /// Received frames whose stream is on another shard.
    pub frames_passed_on: u64,
    /// Frames that were dropped because a link was full.
    pub frames_dropped: u64,
}

#[derive(Debug)]
struct Open {
    peer: Peer,
    their_shard: ShardId,
    their_shards: u8,
    id: ConnectionId,
    number: ClientNumber,
    channel: Box<Channel>,
    timer: Rc<Timer>,
}

#[derive(Debug)]
struct Missing {
    since: Now,
    ask_at: Now,
}

/// Bounds of the backoff between requests for a link, within which the backoff equals the time for
/// which the link has been missing.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(250);
const ASK_PAUSE_MAX: Duration = Duration::from_secs(4);
/// How long Raft snapshots are delayed while a missing link may be about to open. A snapshot stays
/// on the path on which it starts.
const SNAPSHOT_LINK_WAIT: Duration = Duration::from_millis(300);

impl ReplicaLinks {
    /// Sends a frame of one of this shard's streams. Returns the frame if it must take the route
    /// instead.
    #[inline]
    pub(in crate::session) fn send(
        peer: Peer,
        to: Address,
        frame: Frame,
        context: &mut Context<'_>,
    ) -> Option<Frame> {
        let links = &mut context.requests.replica_links;
        let now = context.now;
        let here = context.router.lanes.shard();
        let wanted = links.places.named_by(peer, to.stream).unwrap_or(here);
        let mut way = links.open.iter().position(|it| it.leads_to(peer, wanted));
        if way.is_none() {
            let missing = links.missing.entry((peer, wanted));
            let missing = missing.or_insert(Missing {
                since: now,
                ask_at: now,
            });
            let waited = now.since(missing.since);
            if missing.ask_at <= now {
                missing.ask_at = now.after(waited.clamp(ASK_PAUSE_MIN, ASK_PAUSE_MAX));
                let news = LinkEvent::ReplicaLinkWanted(peer.0, [here, wanted]);
                context.requests.links.push((ClientNumber(0), news));
            }
            // Drop the snapshot handshake while the link may be about to open. The leader repeats
            // its offer.
            if let Body::Snapshot(_, SnapshotStep::Offer { .. } | SnapshotStep::Accept { .. }) =
                frame.body
                && waited < SNAPSHOT_LINK_WAIT
            {
                return None;
            }
            way = links.open.iter().position(|it| it.peer == peer);
        }
        if let Body::Snapshot(copy, SnapshotStep::Piece { .. }) = frame.body {
            let best = way.map(|place| links.open[place].id);
            let kept = links.places.link_for_snapshot(to.stream, peer, copy, best);
            way = kept.and_then(|id| links.place_of(id).or(way));
        }
        let Some(link) = way.map(|place| &mut links.open[place]) else {
            links.counts.frames_routed += 1;
            return Some(frame);
        };
        if link.timer.note_frame(now) {
            context.requests.changed.push(link.id);
        }
        let steps = price::OPERATION + frame.size_max() / price::COPIED;
        context.router.charge(steps);
        let mut outbox = Outbox(&mut context.router.outboxes, link.id.slot);
        if link.channel.send(to, frame, &mut outbox, now) {
            links.counts.frames_sent += 1;
        } else {
            links.counts.frames_dropped += 1;
        }
        None
    }

    /// Notifies all shards that a stream's replica was added to or removed from this one.
    pub(in crate::session) fn place(
        account: AccountId,
        stream: u64,
        is_there: bool,
        context: &mut Context<'_>,
    ) {
        let shard = context.router.lanes.shard();
        let places = &mut context.requests.replica_links.places;
        places.set(stream, (account, shard), is_there);
        let count = context.router.lanes.peers().count() + 1;
        let all = (0..=u8::MAX).take(count).map(ShardId);
        for other in all.filter(|other| *other != shard) {
            let news = ReplicaLinkMessage::Placed {
                stream,
                shard,
                is_there,
            };
            context.router.charge(price::OPERATION);
            context.send_host_message(other, account, Box::new(news));
        }
    }

    /// Handles a message from another shard.
    pub(crate) fn hear(&mut self, account: AccountId, news: ReplicaLinkMessage) {
        match news {
            ReplicaLinkMessage::Frame(to, frame) => self.arrived.push_back((account, to, frame)),
            ReplicaLinkMessage::Placed {
                stream,
                shard,
                is_there,
            } => self.places.set(stream, (account, shard), is_there),
        }
    }

    /// Reads a link's input until the budget is exhausted. Returns the number of bytes consumed.
    pub(super) fn receive(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        signs: &PeerLiveness,
        router: &mut Router,
        now: Now,
    ) -> Result<usize, Malformed> {
        let place = self.place_of(id).expect("a link is listed until it ends");
        let link = &mut self.open[place];
        let here = router.lanes.shard();
        let mut rest = bytes;
        loop {
            let mut outbox = Outbox(&mut router.outboxes, id.slot);
            match link.channel.read(&mut rest, &mut outbox, now)? {
                None => break,
                Some(Arrival::Moved(_, shard)) if shard >= link.their_shards => {
                    return Err(Malformed);
                }
                Some(Arrival::Moved(stream, shard)) => {
                    self.places.hear(link.peer, stream, ShardId(shard), here);
                }
                Some(Arrival::Frame(to, frame)) => {
                    self.counts.frames_received += 1;
                    match self.places.of(to.stream) {
                        Some((account, shard)) if shard == here => {
                            self.arrived.push_back((account, to, frame));
                        }
                        Some((account, shard)) => {
                            self.counts.frames_passed_on += 1;
                            link.channel.redirect(to.stream, shard.0, &mut outbox);
                            let news = Box::new(ReplicaLinkMessage::Frame(to, frame));
                            router.lanes.send_host_message(shard, account, news);
                        }
                        // The local meta group does not know the stream yet. Drop the frame: the
                        // stream's leader will retry.
                        None => {}
                    }
                }
            }
            router.charge(price::LOOK_UP);
            if router.is_spent() {
                break;
            }
        }
        let mut outbox = Outbox(&mut router.outboxes, id.slot);
        link.channel.finish_reading(&mut outbox, now);
        signs.note_carried(link.channel.moved_at());
        Ok(bytes.len() - rest.len())
    }

    pub(super) fn ping(&mut self, id: ConnectionId, outboxes: &mut Outboxes) {
        if let Some(place) = self.place_of(id) {
            self.open[place]
                .channel
                .ping(&mut Outbox(outboxes, id.slot));
        }
    }

    /// Registers a link. Returns the silence timer, which the link's frames start.
    pub(super) fn add(
        &mut self,
        id: ConnectionId,
        facts: &ReplicaLinkInfo,
        budget: u64,
        now: Now,
    ) -> Rc<Timer> {
        let timer = Rc::default();
        let mut channel = Box::new(Channel::new(facts.round_trip, now));
        channel.fit_budget(budget);
        let link = Open {
            peer: Peer::named(&facts.server_name),
            their_shard: facts.their_shard,
            their_shards: facts.their_shards,
            id,
            number: facts.link.number,
            channel,
            timer: Rc::clone(&timer),
        };
        self.missing.retain(|it, _| !link.leads_to(it.0, it.1));
        // Prefer the new link: an older one to the same shard leads to a previous run of that
        // server.
        self.open.insert(0, link);
        timer
    }

    pub(super) fn remove(&mut self, id: ConnectionId, now: Now) {
        let Some(link) = self.place_of(id).map(|place| self.open.remove(place)) else {
            return;
        };
        let (sent, received) = link.channel.traffic();
        self.counts.bytes_sent += sent;
        self.counts.bytes_received += received;
        let missing = Missing {
            since: now,
            ask_at: now.after(ASK_PAUSE_MIN),
        };
        self.missing.insert((link.peer, link.their_shard), missing);
        if self.open.iter().all(|other| other.peer != link.peer) {
            self.places.forget_server(link.peer);
        }
    }

    pub(crate) fn numbered(&self, number: ClientNumber) -> Option<ConnectionId> {
        Some(self.open.iter().find(|link| link.number == number)?.id)
    }

    /// Total number of frames sent and received on links.
    pub(crate) fn frames(&self) -> u64 {
        self.counts.frames_sent + self.counts.frames_received
    }

    pub(crate) fn counts(&self) -> ReplicaLinkCounts {
        let mut counts = self.counts;
        for link in &self.open {
            let (sent, received) = link.channel.traffic();
            counts.links += 1;
            counts.queued_bytes += link.channel.queued_bytes() as u64;
            counts.bytes_sent += sent;
            counts.bytes_received += received;
        }
        counts
    }

    #[inline]
    fn place_of(&self, id: ConnectionId) -> Option<usize> {
        self.open.iter().position(|link| link.id == id)
    }
}

impl Open {
    /// Whether this link leads to `shard` of `peer`. Shard numbers wrap around if the peer has
    /// fewer shards.
    #[inline]
    fn leads_to(&self, peer: Peer, shard: ShardId) -> bool {
        self.peer == peer && shard.0 % self.their_shards == self.their_shard.0
    }
}
