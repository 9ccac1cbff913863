//! Tests three members with paused threads, and with slow or lost frames.

use crate::{Frame, Group, Identity, Liveness, Member, Members, Peer, PeerInfo, Peers};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;

const PEERS: [Peer; 3] = [Peer(1), Peer(2), Peer(3)];

struct Node {
    group: Group,
    known_peers: Peers,
    /// Incoming frames, each with its arrival time.
    inbox: VecDeque<(MonoTime, Vec<u8>)>,
    runs: bool,
    heartbeats: bool,
    is_deaf: bool,
}

struct Net {
    nodes: [Node; 3],
    delay_max: u32,
    rng: Rng,
    now: MonoTime,
}

impl Net {
    fn new(seed: u64, delay_max: u32) -> Net {
        let all = Liveness::default();
        let presence = |peer: Peer| PeerInfo {
            is_up: true,
            liveness: all.handle_for(&peer.to_string()),
            ..PeerInfo::default()
        };
        let voter = |peer: Peer| Member {
            id: peer.0,
            peer,
            is_voter: true,
        };
        let node = |me: Peer| {
            let identity = Identity {
                cluster: 1,
                group: 1,
                member: me.0,
            };
            let members = Members(PEERS.map(voter).into());
            Node {
                group: Group::new(identity, me, members, None, 3 * seed + me.0),
                known_peers: Peers {
                    me,
                    servers: PEERS.map(|peer| (peer, presence(peer))).into(),
                    peer_timeout: Duration::from_secs(4),
                    ..Peers::default()
                },
                inbox: VecDeque::new(),
                runs: true,
                heartbeats: true,
                is_deaf: false,
            }
        };
        Net {
            nodes: PEERS.map(node),
            delay_max,
            rng: Rng::from_seed(seed),
            now: MonoTime::ZERO,
        }
    }

    /// A busy group whose leader is node 0.
    fn led() -> Net {
        let mut net = Net::new(1, 1);
        net.run(1000);
        assert_eq!(net.leaders(), [(0, 2)]);
        net
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now = self.now.after(Duration::from_millis(10));
            (0..3).for_each(|place| self.turn(place));
        }
    }

    fn turn(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        let now = self.now;
        if node.heartbeats {
            let own = &node.known_peers.servers[&PEERS[place]];
            own.liveness.record_heartbeat(false, now);
        }
        if !node.runs {
            return;
        }
        while node.inbox.front().is_some_and(|(at, _)| *at <= now) {
            let (_, bytes) = node.inbox.pop_front().expect("it is there");
            if !node.is_deaf {
                node.group
                    .handle_frame(Frame::read(&bytes).expect("a frame"), now);
                node.group.advance(now);
            }
        }
        node.group
            .run_timers(&node.known_peers, &PEERS, true, true, now);
        node.group.advance(now);
        for (peer, frame) in std::mem::take(&mut node.group.outbox) {
            let bytes = frame.write().expect("it may cross the network");
            let delay = Duration::from_millis(self.rng.below(self.delay_max).into());
            let to = PEERS.iter().position(|it| *it == peer).expect("a member");
            self.nodes[to].inbox.push_back((now.after(delay), bytes));
        }
    }

    fn set_paused(&mut self, places: &[usize], is_paused: bool) {
        for place in places {
            self.nodes[*place].runs = !is_paused;
            self.nodes[*place].heartbeats = !is_paused;
        }
    }

    /// The index and term of each running leader.
    fn leaders(&self) -> Vec<(usize, u64)> {
        let all = self.nodes.iter().enumerate();
        let leading = all.filter(|(_, node)| node.runs && node.group.is_leader());
        leading.map(|(at, node)| (at, node.group.term())).collect()
    }
}

#[test]
fn no_pause_of_servers_that_are_up_costs_an_election() {
    for paused in [&[0][..], &[1], &[0, 1], &[1, 2], &[0, 1, 2]] {
        let mut net = Net::led();
        net.set_paused(paused, true);
        net.run(10_000);
        net.set_paused(paused, false);
        net.run(5000);
        assert_eq!(net.leaders(), [(0, 2)], "{paused:?}");
    }
}

#[test]
fn a_leader_whose_thread_hangs_is_replaced_although_heartbeats_come() {
    let mut net = Net::led();
    net.nodes[0].runs = false;
    net.run(3500);
    assert_eq!(net.leaders(), []);
    net.run(1500);
    assert!(matches!(net.leaders()[..], [(1 | 2, 3)]));
}

#[test]
fn a_leader_that_receives_no_frames_steps_down() {
    let mut net = Net::led();
    net.nodes[0].is_deaf = true;
    net.run(12_000);
    assert!(matches!(net.leaders()[..], [(1 | 2, _)]));
}

#[test]
fn a_follower_that_receives_no_frames_disturbs_nothing() {
    let mut net = Net::led();
    net.nodes[1].is_deaf = true;
    net.run(20_000);
    assert_eq!(net.leaders(), [(0, 2)]);
}

#[test]
fn a_leader_whose_server_is_down_is_replaced_at_once() {
    let mut net = Net::led();
    net.set_paused(&[0], true);
    for node in &mut net.nodes[1..] {
        let gone = node.known_peers.servers.get_mut(&PEERS[0]);
        gone.expect("it is known").is_up = false;
        node.group.handle_peers_changed(net.now);
    }
    net.run(150);
    assert!(matches!(net.leaders()[..], [(1 | 2, 3)]));
}

/// A second election is only needed if all three campaign at once.
#[test]
fn slow_frames_seldom_cost_a_second_election() {
    let mut elections = 0;
    for seed in 0..100 {
        let mut net = Net::new(seed, 900);
        net.run(15_000);
        let [(_, term)] = net.leaders()[..] else {
            panic!("seed {seed} has no single leader");
        };
        elections += term - 1;
    }
    assert!(elections <= 105, "{elections}");
}
