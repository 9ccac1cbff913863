//! Three replicas of one log, each driven as a host would drive it, and the frames between them.
//! The first replica founds the group, and the others join. The fuzz target `frames` also uses this
//! file.

use crate::replica::{Replica, StateMachine};
use crate::{Frame, Group, Identity, Member, Members, Peer, PeerInfo, Peers};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Applied, Log, Rollback, Storage};

const PEERS: [Peer; 3] = [Peer(1), Peer(2), Peer(3)];

pub(crate) trait Owner: StateMachine {
    /// Reopens the log's files.
    fn open_again(&mut self) {}

    /// Called just before the log becomes leader.
    fn take_over(&mut self) {}
}

pub(crate) struct Node<O> {
    pub(crate) owner: O,
    pub(crate) replica: Replica,
    known_peers: Peers,
    /// The term in which the log is leader.
    term: u64,
}

pub(crate) struct Trio<O> {
    pub(crate) nodes: Vec<Node<O>>,
    /// Frames in flight, each with the index of its receiver.
    pub(crate) frames: VecDeque<(usize, Vec<u8>)>,
    pub(super) now: MonoTime,
}

impl<O: Owner> Trio<O> {
    pub(crate) fn new(owners: [O; 3], seed: u64) -> Trio<O> {
        let node = |(mut owner, me): (O, Peer)| {
            let is_founder = me == PEERS[0];
            let applied = Applied {
                group: 1,
                index: is_founder.into(),
                erased_at: 0,
            };
            owner.log().start_replication(applied, None);
            owner.log().persist_applied();
            let identity = Identity {
                cluster: 1,
                group: 1,
                member: me.0,
            };
            let founder = is_founder.then_some(Member {
                id: me.0,
                peer: me,
                is_voter: true,
            });
            let members = Members(founder.into_iter().collect());
            let mut group = Group::new(identity, me, members, None, seed ^ me.0);
            if is_founder {
                group.campaign_as_sole_voter(MonoTime::ZERO);
            }
            Node {
                owner,
                replica: Replica::new(group, seed),
                known_peers: Peers {
                    me,
                    ..Peers::default()
                },
                term: 0,
            }
        };
        let mut trio = Trio {
            nodes: owners.into_iter().zip(PEERS).map(node).collect(),
            frames: VecDeque::new(),
            now: MonoTime::ZERO,
        };
        trio.cut_off(None);
        trio
    }

    /// Partitions this server from the others, and heals any earlier partition.
    pub(crate) fn cut_off(&mut self, place: Option<usize>) {
        let cut = place.map(|place| PEERS[place]);
        for node in &mut self.nodes {
            let me = node.known_peers.me;
            for peer in PEERS {
                let presence = PeerInfo {
                    is_up: cut != Some(me) && cut != Some(peer),
                    ..PeerInfo::default()
                };
                node.known_peers.servers.insert(peer, presence);
            }
            node.replica.group.handle_peers_changed(self.now);
        }
    }

    /// The index of the node whose log is leader in the latest term.
    pub(crate) fn leader(&mut self) -> Option<usize> {
        let term = |(place, node): (usize, &mut Node<O>)| {
            node.owner.log().is_leading().then_some((node.term, place))
        };
        let latest = self.nodes.iter_mut().enumerate().filter_map(term).max();
        latest.map(|(_, place)| place)
    }

    pub(crate) fn deliver(&mut self, place: usize, bytes: &[u8]) {
        let node = &mut self.nodes[place];
        if let Some(frame) = Frame::read(bytes) {
            node.replica
                .handle_frame(frame, Some(node.owner.log()), self.now);
        }
    }

    /// Advances the clock, and gives each replica a turn.
    pub(crate) fn run(&mut self, time: Duration) {
        self.now = self.now.after(time);
        for node in &mut self.nodes {
            node.turn(self.now);
            for (peer, frame) in node.replica.group.outbox.drain(..) {
                let place = PEERS.iter().position(|it| *it == peer);
                let place = place.filter(|_| node.known_peers.is_up(peer));
                self.frames.extend(place.zip(frame.write()));
            }
        }
    }
}

impl<O: Owner> Node<O> {
    /// Whether a host would replace this member with a new one.
    pub(crate) fn is_stale(&mut self) -> bool {
        let group = &self.replica.group;
        group.is_broken() || self.owner.log().applied().index < group.cache_extent().0
    }

    fn turn(&mut self, now: MonoTime) {
        if self.is_stale() {
            return self.resign();
        }
        let replica = &mut self.replica;
        replica.group.advance(now);
        let is_deposed = !replica.group.is_leader() || replica.group.term() != self.term;
        if !self.owner.log().is_leading() {
            let _ = replica.run_follower(&mut self.owner, now);
            replica
                .group
                .change_membership(&PEERS, &self.known_peers, now);
            if replica.is_ready_to_lead(self.owner.log()) {
                self.owner.take_over();
                self.owner.log().replicator().become_leader();
                self.term = replica.group.term();
            }
        } else if is_deposed || replica.is_deadlocked(now) {
            self.resign();
        } else {
            replica.run_leader(self.owner.log(), true, false, now);
            replica
                .group
                .change_membership(&PEERS, &self.known_peers, now);
        }
        let _ = self
            .replica
            .send_snapshots(&mut self.owner, &self.known_peers, now);
        let log = self.owner.log();
        self.replica
            .finish_turn(Some(log), &self.known_peers, &PEERS, now);
        self.replica.check_invariants();
    }

    fn resign(&mut self) {
        let log: &mut Log = self.owner.log();
        if !log.is_leading() {
            return;
        }
        self.replica.reset_log_state();
        if !log.replication().is_some_and(|own| own.has_uncommitted()) {
            log.replicator().become_follower();
        } else if log.storage() == Storage::File {
            self.owner.open_again();
        } else {
            let mut rollback = Rollback::new(log, self.term);
            while !rollback.step(log) {}
            *log = rollback.finish();
        }
    }
}
