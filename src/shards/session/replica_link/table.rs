//! A shard's replica links, and the choice of path for each frame. *Hot path.*
//!
//! A frame takes the link to the remote shard that hosts its stream. If that link is missing, the
//! shard requests it, and the frame takes another link to the same server, or else the route.
//!
//! Invariants
//! - A frame that can be sent is in its outbox when [`ReplicaLinks::send`] returns.
//! - Links are only requested when there is a frame to send, so idle groups cost no timer.

use super::Outbox;
use super::placements::Placements;
use super::watchdog::Timer;
use crate::message::{ReplicaPlacement, ShardMessage};
use crate::session::role::Context;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_consensus::link::{Address, Channel, Incoming, Malformed};
use trunkline_consensus::{Body, Frame, Peer, PeerLiveness, SnapshotStep};
use trunkline_routing::links::{LinkEvent, ReplicaLinkInfo};
use trunkline_routing::router::{Outboxes, Router};

#[derive(Debug, Default)]
pub struct ReplicaLinks {
    open: Vec<OpenReplicaLink>,
    /// The missing links, by server and remote shard.
    missing: BTreeMap<(Peer, ShardId), MissingLink>,
    placements: Placements,
    /// Received frames for this shard's streams. The shard dispatches them after the step.
    pub(crate) arrived: VecDeque<ArrivedFrame>,
    /// Includes the bytes of closed links.
    counts: ReplicaLinkCounts,
}

/// A received frame for a stream of this shard.
#[derive(Debug)]
pub(crate) struct ArrivedFrame {
    pub(crate) account: AccountId,
    pub(crate) target: Address,
    pub(crate) frame: Frame,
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
struct OpenReplicaLink {
    peer: Peer,
    remote_shard: ShardId,
    remote_shard_count: u8,
    id: ConnectionId,
    number: ClientNumber,
    channel: Box<Channel>,
    timer: Rc<Timer>,
}

#[derive(Debug)]
struct MissingLink {
    since: MonoTime,
    request_at: MonoTime,
}

/// Bounds of the backoff between requests for a link, within which the backoff equals the time for
/// which the link has been missing.
const MIN_REQUEST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_REQUEST_BACKOFF: Duration = Duration::from_secs(4);
/// How long Raft snapshots are delayed while a missing link may be about to open. A snapshot stays
/// on the path on which it starts.
const SNAPSHOT_LINK_WAIT: Duration = Duration::from_millis(300);

impl ReplicaLinks {
    /// Sends a frame of one of this shard's streams. Returns the frame if it must take the route
    /// instead.
    #[inline]
    pub(crate) fn send(
        peer: Peer,
        target: Address,
        frame: Frame,
        context: &mut Context<'_>,
    ) -> Option<Frame> {
        let links = &mut context.requests.replica_links;
        let now = context.now;
        let local_shard = context.router.lanes.shard();
        let target_shard = links
            .placements
            .remote_shard(peer, target.stream)
            .unwrap_or(local_shard);
        let mut link_index = (links.open.iter()).position(|link| link.leads_to(peer, target_shard));

        // Request a missing link, and use any other link to that server meanwhile.
        if link_index.is_none() {
            let (waited, is_request_due) = links.record_missing(peer, target_shard, now);
            if is_request_due {
                let event = LinkEvent::ReplicaLinkRequested(peer.0, [local_shard, target_shard]);
                context.requests.links.push((ClientNumber(0), event));
            }
            // Drop the snapshot handshake while the link may be about to open. The leader repeats
            // its offer.
            if let Body::Snapshot(_, SnapshotStep::Offer { .. } | SnapshotStep::Accept { .. }) =
                frame.body
                && waited < SNAPSHOT_LINK_WAIT
            {
                return None;
            }
            link_index = links.open.iter().position(|link| link.peer == peer);
        }

        // A snapshot stays on the path on which it started.
        if let Body::Snapshot(snapshot_id, SnapshotStep::Chunk { .. }) = frame.body {
            let preferred = link_index.map(|index| links.open[index].id);
            let placements = &mut links.placements;
            let pinned = placements.link_for_snapshot(target.stream, peer, snapshot_id, preferred);
            link_index = pinned.and_then(|id| links.index_of(id).or(link_index));
        }

        let Some(link) = link_index.map(|index| &mut links.open[index]) else {
            links.counts.frames_routed += 1;
            return Some(frame);
        };

        if link.timer.record_frame_sent(now) {
            context.requests.changed.push(link.id);
        }
        let steps = cost::OPERATION + frame.max_encoded_len() / cost::COPIED_BYTES_PER_STEP;
        context.router.charge(steps);

        let mut outbox = Outbox(&mut context.router.outboxes, link.id.slot);
        if link.channel.send(target, frame, &mut outbox, now) {
            links.counts.frames_sent += 1;
        } else {
            links.counts.frames_dropped += 1;
        }
        None
    }

    /// Records that a frame lacked its link. Returns for how long the link has been missing, and
    /// whether to request it now.
    fn record_missing(&mut self, peer: Peer, shard: ShardId, now: MonoTime) -> (Duration, bool) {
        let missing = self.missing.entry((peer, shard)).or_insert(MissingLink {
            since: now,
            request_at: now,
        });

        let waited = now.since(missing.since);
        let is_request_due = missing.request_at <= now;
        if is_request_due {
            missing.request_at = now.after(waited.clamp(MIN_REQUEST_BACKOFF, MAX_REQUEST_BACKOFF));
        }
        (waited, is_request_due)
    }

    /// Notifies all shards that a stream's replica was added to or removed from this one.
    pub(crate) fn announce_placement(
        account: AccountId,
        stream: u64,
        is_hosted: bool,
        context: &mut Context<'_>,
    ) {
        let placement = ReplicaPlacement {
            stream,
            shard: context.router.lanes.shard(),
            is_hosted,
        };
        let links = &mut context.requests.replica_links;
        links.record_placement(account, placement);

        for peer in context.router.lanes.peers() {
            context.router.charge(cost::OPERATION);
            ShardMessage::Placement(placement).send(&mut context.router.lanes, peer, account);
        }
    }

    /// Queues a frame that another shard has passed on.
    pub(crate) fn queue_frame(&mut self, account: AccountId, target: Address, frame: Frame) {
        self.arrived.push_back(ArrivedFrame {
            account,
            target,
            frame,
        });
    }

    /// Records on which shard of this server a stream's replica is.
    pub(crate) fn record_placement(&mut self, account: AccountId, placement: ReplicaPlacement) {
        self.placements.set(account, placement);
    }

    /// Reads a link's input until the budget is exhausted. Returns the number of bytes consumed.
    pub(super) fn receive(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        liveness: &PeerLiveness,
        router: &mut Router,
        now: MonoTime,
    ) -> Result<usize, Malformed> {
        let index = self.index_of(id).expect("a link is listed until it ends");
        let link = &mut self.open[index];
        let local_shard = router.lanes.shard();

        let mut rest = bytes;
        loop {
            let mut outbox = Outbox(&mut router.outboxes, id.slot);
            match link.channel.read(&mut rest, &mut outbox, now)? {
                None => break,
                Some(Incoming::Moved(_, shard)) if shard >= link.remote_shard_count => {
                    return Err(Malformed);
                }
                Some(Incoming::Moved(stream, shard)) => {
                    self.placements
                        .record_remote(link.peer, stream, ShardId(shard), local_shard);
                }
                Some(Incoming::Frame(target, frame)) => {
                    self.counts.frames_received += 1;
                    match self.placements.get(target.stream) {
                        Some((account, shard)) if shard == local_shard => {
                            self.arrived.push_back(ArrivedFrame {
                                account,
                                target,
                                frame,
                            });
                        }
                        Some((account, shard)) => {
                            self.counts.frames_passed_on += 1;
                            link.channel.redirect(target.stream, shard.0, &mut outbox);
                            let message = ShardMessage::Frame(target, frame);
                            message.send(&mut router.lanes, shard, account);
                        }
                        // The local meta group does not know the stream yet. Drop the frame: the
                        // stream's leader will retry.
                        None => {}
                    }
                }
            }

            router.charge(cost::LOOKUP);
            if router.is_spent() {
                break;
            }
        }

        let mut outbox = Outbox(&mut router.outboxes, id.slot);
        link.channel.finish_reading(&mut outbox, now);
        liveness.record_backlog_ack(link.channel.last_progress_at());
        Ok(bytes.len() - rest.len())
    }

    pub(super) fn ping(&mut self, id: ConnectionId, outboxes: &mut Outboxes) {
        if let Some(index) = self.index_of(id) {
            self.open[index]
                .channel
                .ping(&mut Outbox(outboxes, id.slot));
        }
    }

    /// Registers a link. Returns the silence timer, which the link's frames start.
    pub(super) fn add(
        &mut self,
        id: ConnectionId,
        info: &ReplicaLinkInfo,
        memory_budget: u64,
        now: MonoTime,
    ) -> Rc<Timer> {
        let timer = Rc::default();
        let mut channel = Box::new(Channel::new(info.round_trip, now));
        channel.set_budget(memory_budget);
        let link = OpenReplicaLink {
            peer: Peer::named(&info.server_name),
            remote_shard: info.remote_shard,
            remote_shard_count: info.remote_shard_count,
            id,
            number: info.link.number,
            channel,
            timer: Rc::clone(&timer),
        };

        self.missing
            .retain(|(peer, shard), _| !link.leads_to(*peer, *shard));
        // Prefer the new link: an older one to the same shard leads to a previous run of that
        // server.
        self.open.insert(0, link);
        timer
    }

    pub(super) fn remove(&mut self, id: ConnectionId, now: MonoTime) {
        let Some(link) = self.index_of(id).map(|index| self.open.remove(index)) else {
            return;
        };

        let (sent, received) = link.channel.traffic();
        self.counts.bytes_sent += sent;
        self.counts.bytes_received += received;
        let missing = MissingLink {
            since: now,
            request_at: now.after(MIN_REQUEST_BACKOFF),
        };
        self.missing.insert((link.peer, link.remote_shard), missing);
        if self.open.iter().all(|other| other.peer != link.peer) {
            self.placements.forget_server(link.peer);
        }
    }

    pub(crate) fn find_by_number(&self, number: ClientNumber) -> Option<ConnectionId> {
        Some(self.open.iter().find(|link| link.number == number)?.id)
    }

    /// Total number of frames sent and received on links.
    pub(crate) fn frame_count(&self) -> u64 {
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
    fn index_of(&self, id: ConnectionId) -> Option<usize> {
        self.open.iter().position(|link| link.id == id)
    }
}

impl OpenReplicaLink {
    /// Whether this link leads to `shard` of `peer`. Shard numbers wrap around if the peer has
    /// fewer shards.
    #[inline]
    fn leads_to(&self, peer: Peer, shard: ShardId) -> bool {
        self.peer == peer && shard.0 % self.remote_shard_count == self.remote_shard.0
    }
}
