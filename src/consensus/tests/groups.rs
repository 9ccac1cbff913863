//! Tests three members with lost, duplicated, delayed or mutated frames, and with Raft logs that
//! lose their newest updates in a crash.

use super::super::*;
use super::{founder, members};
use raft::eraftpb::{Entry, MessageType};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_base::rng::Rng;
use trunkline_log::testing::seeds;
use trunkline_wal::{self as wal, MemberChange, MemberEvent, MemberUpdate, Receipt};

const PEERS: [Peer; 3] = [Peer(1), Peer(2), Peer(3)];

struct Node {
    group: Group,
    /// The shard that the member runs on, and the shard whose WAL holds it.
    shard: ShardId,
    holder: ShardId,
    /// The durable state, and the updates that are not durable yet.
    written: wal::Member,
    updates: VecDeque<MemberUpdate>,
    known_peers: Peers,
    promised: Promised,
}

/// The promises that a member has made in its frames.
#[derive(Debug, Default)]
struct Promised {
    term: u64,
    /// The term and the candidate.
    vote: (u64, u64),
    /// The leader's term and the acknowledged index.
    ack: (u64, u64),
    /// The last committed entry that the member has acknowledged.
    committed: u64,
}

struct Net {
    nodes: Vec<Node>,
    frames: VecDeque<(Peer, Vec<u8>)>,
    rng: Rng,
    now: MonoTime,
    /// Frames are mutated in transit, so members need not agree.
    mutates: bool,
    /// The latest term with a leader, and that leader's entries by index.
    latest: (u64, BTreeMap<u64, Entry>),
    committed: BTreeMap<u64, Entry>,
    erased_at: u64,
}

impl Node {
    /// Makes one update durable, and checks that a write-ahead log would accept it.
    fn work(&mut self) -> bool {
        (self.group).take_updates(self.shard, |update| self.updates.push_back(update));
        let Some(MemberUpdate { number, change, .. }) = self.updates.pop_front() else {
            return false;
        };
        let wal::Member { state, entries } = &mut self.written;
        let base = state.base.0;
        let place = |index: u64| usize::try_from(index - base).expect("few");
        match change {
            MemberChange::Replace { member, .. } => {
                (self.written, self.holder) = (member, self.shard)
            }
            MemberChange::Append {
                is_early: _,
                state: new,
                after,
                entries: added,
            } => {
                assert!(place(after) <= entries.len() && new.base.0 <= after);
                entries.truncate(place(after));
                entries.extend(added);
                entries.drain(..place(new.base.0));
                *state = new;
            }
            MemberChange::Stored { base, head, .. } => {
                entries.drain(..place(base.0));
                state.base = base;
                state.head = head;
            }
            MemberChange::End { .. } => unreachable!("no member is deleted"),
        }
        assert_eq!(self.holder, self.shard);
        let receipt = Receipt::RECOVERED;
        let log = self.group.raft_log.as_mut().expect("it has made an update");
        log.handle_event(MemberEvent::Durable { number, receipt });
        true
    }
}

impl Net {
    fn new(seed: u64, mutates: bool) -> Net {
        let node = |me: Peer| {
            let seed = 3 * seed + me.0;
            let raft_log = (!mutates).then(|| RaftLog::new(seed));
            let mut node = Node {
                group: founder(me.0, raft_log, seed),
                shard: ShardId(0),
                holder: ShardId(0),
                written: wal::Member::default(),
                updates: VecDeque::new(),
                known_peers: Peers {
                    me,
                    ..Peers::default()
                },
                promised: Promised::default(),
            };
            while node.work() {}
            node
        };
        let mut net = Net {
            nodes: PEERS.map(node).into(),
            frames: VecDeque::new(),
            rng: Rng::from_seed(seed),
            now: MonoTime::ZERO,
            mutates,
            latest: Default::default(),
            committed: BTreeMap::new(),
            erased_at: 0,
        };
        net.cut_off(None);
        net
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.below(u32::try_from(end).expect("few")) as usize
    }

    fn cut_off(&mut self, cut: Option<Peer>) {
        for node in &mut self.nodes {
            for peer in PEERS {
                let presence = PeerInfo {
                    is_up: cut != Some(node.known_peers.me) && cut != Some(peer),
                    ..PeerInfo::default()
                };
                node.known_peers.servers.insert(peer, presence);
            }
            node.group.handle_peers_changed(self.now);
        }
    }

    fn step(&mut self) {
        let place = self.below(3);
        let now = self.now;
        let kind = self.below(1000);
        let other = self.below(3);
        let Node {
            group, known_peers, ..
        } = &mut self.nodes[place];
        match kind {
            0..400 => return self.deliver(),
            400..750 => (0..=other).for_each(|_| _ = self.nodes[place].work()),
            750..900 => {
                self.now = now.after(Duration::from_millis(15));
                group.run_timers(known_peers, &PEERS, true, false, self.now);
                group.change_membership(&PEERS, known_peers, self.now);
            }
            900..950 if group.can_propose() => {
                group.propose(&self.rng.next_u64().to_le_bytes(), now);
            }
            950..960 if group.can_propose() => drop(group.start_read(now)),
            960..963 if group.can_propose() => {
                group.transfer_leadership(PEERS[other].0, "a test asks", now)
            }
            963..990 => {
                if other == 0 {
                    self.erased_at = group.committed();
                }
                group.release(group.committed(), self.erased_at, false);
            }
            990..992 => self.cut_off(Some(PEERS[place])),
            992..997 => self.cut_off(None),
            _ => {}
        }
        self.finish(place);
    }

    fn deliver(&mut self) {
        let is_late = self.below(10) == 0;
        let at = self.below(if is_late { self.frames.len() + 1 } else { 1 });
        let Some((peer, mut bytes)) = self.frames.remove(at) else {
            return;
        };
        match self.below(30) {
            0 => return,
            1 => self.frames.push_back((peer, bytes.clone())),
            2..5 if self.mutates => bytes = self.mutate(&bytes).unwrap_or_default(),
            _ => {}
        }
        let place = PEERS.iter().position(|it| *it == peer);
        if let (Some(place), Some(frame)) = (place, Frame::read(&bytes)) {
            let group = &mut self.nodes[place].group;
            // Such a heartbeat marks the member as broken, which would end most runs early.
            if let Body::Raft(message) | Body::Quiesce(message) = &frame.body
                && message.msg_type == MessageType::MsgHeartbeat
                && message.commit > group.last().0
                && self.mutates
            {
                return;
            }
            group.handle_frame(frame, self.now);
            self.finish(place);
        }
    }

    /// Mutates some fields of a frame, mostly to values near the correct ones.
    fn mutate(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut frame = Frame::read(bytes)?;
        let mut kind = bytes[1];
        for _ in 0..=self.below(3) {
            let (Body::Raft(message) | Body::Quiesce(message)) = &mut frame.body else {
                break;
            };
            let number = match self.below(12) {
                0 => &mut message.term,
                1 => &mut message.log_term,
                2 => &mut message.index,
                3 => &mut message.commit,
                4 => &mut message.commit_term,
                5 => &mut message.reject_hint,
                6 => &mut frame.from,
                7 => &mut message.entries.last_mut()?.term,
                8 => {
                    message.reject ^= true;
                    continue;
                }
                9 => {
                    let mut data = vec![entry_cache::MEMBERS];
                    let (voters, learners) = [1, 2, 3, 4].split_at(1 + self.below(4));
                    let learners = &learners[..self.below(learners.len() + 1)];
                    members(voters, learners).write(&mut data);
                    message.entries.last_mut()?.data = data.into();
                    continue;
                }
                _ => {
                    kind = u8::try_from(self.below(19)).ok()?;
                    continue;
                }
            };
            *number = match self.below(200) {
                // No election can follow the maximum term, so keep this rare.
                0 => entry_cache::NUMBER_MAX - 1,
                1..20 => 0,
                20..50 => self.below(40) as u64,
                50..120 => number.saturating_sub(1),
                _ => *number + 1,
            };
        }
        let mut bytes = frame.write()?;
        bytes[1] = kind;
        Some(bytes)
    }

    /// Ends a member's turn: records what it did, and sends its frames and snapshots.
    fn finish(&mut self, place: usize) {
        self.nodes[place].group.advance(self.now);
        self.nodes[place].group.check_invariants();
        if !self.mutates {
            self.note_entries(place);
        }
        for (peer, frame) in std::mem::take(&mut self.nodes[place].group.outbox) {
            let Some(bytes) = frame.write() else { continue };
            if !self.mutates {
                self.note_promise(place, &bytes);
            }
            if self.nodes[place].known_peers.is_up(peer) {
                self.frames.push_back((peer, bytes));
            }
        }
        for to in self.nodes[place].group.take_lagging_members() {
            let Node {
                group, known_peers, ..
            } = &self.nodes[place];
            let leader = group.identity().member;
            let leader_term = group.term();
            let index = group.committed();
            if group.is_leader()
                && known_peers.is_up(Peer(to))
                && let Some((term, all)) = group.term_and_members_at(index)
                && let Some(node) = self.nodes.iter_mut().find(|it| it.known_peers.me.0 == to)
            {
                node.group
                    .restore(leader, leader_term, (index, term), all, self.now);
            }
        }
    }

    /// All members must commit the same entries.
    fn note_entries(&mut self, place: usize) {
        let group = &self.nodes[place].group;
        assert!(!group.is_broken(), "{group:?}");
        let cache = group.node.store();
        let commit = group.committed();
        if group.is_leader() && group.term() > self.latest.0 {
            self.latest = (group.term(), BTreeMap::new());
        }
        let is_latest = group.is_leader() && group.term() == self.latest.0;
        for entry in cache.entries_after(commit.saturating_sub(8).max(cache.base.index)) {
            let new = || entry.clone();
            if entry.index <= commit {
                assert_eq!(self.committed.entry(entry.index).or_insert_with(new), entry);
            }
            if is_latest {
                self.latest.1.entry(entry.index).or_insert_with(new);
            }
        }
    }

    fn note_promise(&mut self, place: usize, bytes: &[u8]) {
        let frame = Frame::read(bytes).expect("a member writes valid frames");
        let (Body::Raft(message) | Body::Quiesce(message)) = frame.body else {
            return;
        };
        let promised = &mut self.nodes[place].promised;
        let vote = match message.msg_type {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => return,
            MessageType::MsgRequestVote => Some(message.from),
            MessageType::MsgRequestVoteResponse if !message.reject => Some(message.to),
            _ => None,
        };
        promised.term = promised.term.max(message.term);
        if let Some(vote) = vote.map(|candidate| (message.term, candidate)) {
            assert!(promised.vote.0 < vote.0 || promised.vote == vote);
            promised.vote = vote;
        }
        if message.msg_type == MessageType::MsgAppendResponse && !message.reject {
            promised.ack = promised.ack.max((message.term, message.index));
            if message.term == self.latest.0 {
                let committed = self.committed.keys().next_back().copied().unwrap_or(0);
                promised.committed = promised.committed.max(committed.min(message.index));
            }
        }
    }

    /// Crashes and restarts a member. Its files must contain everything that its frames have
    /// promised.
    fn restart(&mut self, place: usize) {
        let shard = ShardId(u8::from(self.below(2) == 0));
        let node = &mut self.nodes[place];
        node.shard = shard;
        node.holder = Receipt::RECOVERED.shard();
        node.updates.clear();
        let (raft_log, saved) = RaftLog::recovered(0, &node.written);
        let saved = saved.expect("a crash does no damage");
        let promised = &node.promised;
        let cache = &saved.cache;
        assert_eq!(saved.identity, node.group.identity());
        assert_eq!(saved.members(), members(&[1, 2, 3], &[]));
        assert!(cache.hard_state.term >= promised.term, "{promised:?}");
        if cache.hard_state.term == promised.vote.0 {
            assert_eq!(cache.hard_state.vote, promised.vote.1);
        }
        // Only a later leader replaces entries, and never committed ones.
        let is_latest = promised.ack.0 == self.latest.0;
        let acknowledged = if is_latest { promised.ack.1 } else { 0 };
        for (last, entries) in [
            (
                promised.committed.max(cache.hard_state.commit),
                &self.committed,
            ),
            (acknowledged, &self.latest.1),
        ] {
            assert!(saved.last().0 >= last, "{promised:?} {:?}", saved.last());
            for (index, entry) in entries.range(..=last) {
                assert!(*index <= saved.base() || cache.get(*index) == Some(entry));
            }
        }
        let seed = self.rng.next_u64();
        node.group = Group::from_saved(saved, node.known_peers.me, Some(raft_log), seed);
    }
}

#[test]
fn a_raft_log_keeps_each_vote_and_each_acknowledged_entry() {
    let mut committed = 0;
    for seed in seeds(30) {
        eprintln!("seed {seed}");
        let mut net = Net::new(seed, false);
        for _ in 0..4000 {
            net.step();
            match net.below(1500) {
                0 => (0..3).for_each(|place| net.restart(place)),
                place @ 1..10 => net.restart(place % 3),
                _ => {}
            }
        }
        committed += net.committed.len();
    }
    assert!(committed > 0, "no run has committed an entry");
}

#[test]
fn a_voter_that_is_down_stays_until_it_has_a_successor() {
    let mut net = Net::new(1, false);
    let is_whole = |it: &mut Node, now| {
        PEERS.iter().all(|peer| it.known_peers.is_up(*peer))
            && it.group.change_membership(&PEERS, &it.known_peers, now) == MembershipChange::Done
    };
    let place = (0..100_000).find_map(|_| {
        net.step();
        net.nodes.iter_mut().position(|it| is_whole(it, net.now))
    });
    let place = place.expect("a member leads");
    net.cut_off(Some(PEERS[(place + 1) % 3]));

    let Node {
        group, known_peers, ..
    } = &mut net.nodes[place];
    let kept = [PEERS[place], PEERS[(place + 2) % 3]];
    let last = group.last();
    group.change_membership(&[kept[0], kept[1], Peer(4)], known_peers, net.now);
    assert_eq!(group.last(), last);
    group.change_membership(&kept, known_peers, net.now);
    assert_eq!(group.last().0, last.0 + 1);
}

#[test]
fn no_changed_frame_causes_a_panic() {
    let mut committed = 0;
    for seed in seeds(50) {
        eprintln!("seed {seed}");
        let mut net = Net::new(seed, true);
        for _ in 0..3000 {
            net.step();
            // A host would replace a broken member.
            if net.nodes.iter().any(|node| node.group.is_broken()) {
                break;
            }
        }
        committed = committed.max(net.nodes[0].group.committed());
    }
    assert!(committed > 1, "no run has committed an entry");
}
