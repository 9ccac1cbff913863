//! The replica links of a shard, and the way that each frame takes. *Hot path.*
//!
//! A frame takes the link to the shard that has its stream on the other server. Without that link,
//! the shard asks for it, and the frame takes another link to that server, or else the route.
//!
//! Invariants
//! - A frame that can leave is in its outbox when [`ReplicaLinks::send`] returns.
//! - A link is asked for only by a frame, so idle groups and old servers cost no timer.

use super::Outbox;
use super::places::{Places, ShardNews};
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
use trunkline_routing::links::{LinkNews, ReplicaLinkFacts};
use trunkline_routing::router::{Outboxes, Router};

#[derive(Debug, Default)]
pub struct ReplicaLinks {
    open: Vec<Open>,
    /// The links that are missing, by the server and its shard.
    missing: BTreeMap<(Peer, ShardId), Missing>,
    places: Places,
    /// Frames for the streams of this shard. The shard hands them over after the step.
    pub(crate) arrived: VecDeque<(AccountId, Address, Frame)>,
    /// With the bytes of the links that have ended.
    counts: ReplicaLinkCounts,
}

/// Figures of the replica links of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLinkCounts {
    pub links: u64,
    pub queued_bytes: u64,
    pub frames_sent: u64,
    pub frames_received: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    /// Frames that have taken a route or a gateway.
    pub frames_routed: u64,
    /// Received frames whose stream is on another shard.
    pub frames_passed_on: u64,
    /// Frames for which a link had no room.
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

/// The pause between two requests for a link is as long as the link has been missing.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(250);
const ASK_PAUSE_MAX: Duration = Duration::from_secs(4);
/// A copy keeps its way to the end, so none begins while a link may be about to open.
const COPY_WAIT: Duration = Duration::from_millis(300);

impl ReplicaLinks {
    /// Sends a frame of a stream of this shard. Returns it if it has to take the route.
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
                let news = LinkNews::ReplicaLinkWanted(peer.0, [here, wanted]);
                context.requests.links.push((ClientNumber(0), news));
            }
            // The leader repeats its offer.
            if let Body::Snapshot(_, SnapshotStep::Offer { .. } | SnapshotStep::Accept { .. }) =
                frame.body
                && waited < COPY_WAIT
            {
                return None;
            }
            way = links.open.iter().position(|it| it.peer == peer);
        }
        if let Body::Snapshot(copy, SnapshotStep::Piece { .. }) = frame.body {
            let best = way.map(|place| links.open[place].id);
            let kept = links.places.way_of_copy((to.stream, peer), copy, best);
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

    /// Tells all shards that a stream's replica is on this one from now on, or is no more.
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
            let news = ShardNews::Placed {
                stream,
                shard,
                is_there,
            };
            context.router.charge(price::OPERATION);
            context.send_host_message(other, account, Box::new(news));
        }
    }

    /// Takes the news of another shard.
    pub(crate) fn hear(&mut self, account: AccountId, news: ShardNews) {
        match news {
            ShardNews::Frame(to, frame) => self.arrived.push_back((account, to, frame)),
            ShardNews::Placed {
                stream,
                shard,
                is_there,
            } => self.places.set(stream, (account, shard), is_there),
        }
    }

    /// Reads bytes of a link until the budget is spent. Returns how many.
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
                            let news = Box::new(ShardNews::Frame(to, frame));
                            router.lanes.send_host_message(shard, account, news);
                        }
                        // The catalog here does not know the stream yet. Its leader tries again.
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

    /// Returns the timer that the frames of the link start.
    pub(super) fn add(
        &mut self,
        id: ConnectionId,
        facts: &ReplicaLinkFacts,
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
        // An older link to that shard leads to an earlier start of its server.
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

    /// The frames that have come or gone on links, in all.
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
    /// A server with fewer shards counts on from its first one.
    #[inline]
    fn leads_to(&self, peer: Peer, shard: ShardId) -> bool {
        self.peer == peer && shard.0 % self.their_shards == self.their_shard.0
    }
}
