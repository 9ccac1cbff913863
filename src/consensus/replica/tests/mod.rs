//! Tests snapshots of a log that keeps changing, with lost frames and receiver crashes.

mod trio;

use super::StateMachine;
use std::time::Duration;
use trio::{Owner, Trio};
use trunkline_base::rng::Rng;
use trunkline_log::testing::{Harness, seeds};
use trunkline_log::{Change, Log, RemovalProgress, Storage};

const ROUND: Duration = Duration::from_millis(20);

impl StateMachine for Harness {
    fn log(&mut self) -> &mut Log {
        &mut self.log
    }

    fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        self.log.apply(change)
    }
}

impl Owner for Harness {
    fn open_again(&mut self) {
        self.reopen();
    }

    fn take_over(&mut self) {
        self.model = self.contents();
        // With smaller segments, the records that free one file would fill the next, forever.
        self.log
            .set_segment_bytes_max(3000 + self.rng.below(18_000) as usize);
    }
}

struct Test {
    trio: Trio<Harness>,
    rng: Rng,
    /// One in this many frames is lost and one is duplicated (`losses`), or has a byte changed
    /// (`mutations`). 0 disables the fault.
    losses: u32,
    mutations: u32,
    /// Number of receiver crashes that remain to be injected.
    crashes: u32,
    /// Whether each replica has been seen to receive a snapshot.
    has_received: [bool; 3],
    /// No frame reaches this replica.
    deaf: Option<usize>,
}

impl Test {
    /// The founder has messages and holes before the other members join.
    fn new(storage: Storage, seed: u64) -> Test {
        let mut owners = [0, 1, 2].map(|place| Harness::with_storage(storage, 3 * seed + place));
        (0..60).for_each(|_| owners[0].apply_random_op(3));
        let mut trio = Trio::new(owners, seed);
        trio.nodes
            .iter_mut()
            .for_each(|node| node.owner.run_until_idle());
        Test {
            trio,
            rng: Rng::from_seed(seed),
            losses: 0,
            mutations: 0,
            crashes: 0,
            has_received: [false; 3],
            deaf: None,
        }
    }

    fn is_one_in(&mut self, count: u32) -> bool {
        count > 0 && self.rng.below(count) == 0
    }

    fn leader(&mut self) -> &mut Harness {
        let place = self.trio.leader().expect("a log leads");
        &mut self.trio.nodes[place].owner
    }

    /// The leader makes up to `changes` changes, and all queued frames are delivered once.
    fn round(&mut self, changes: u32) {
        if self.trio.leader().is_some() {
            (0..self.rng.below(changes + 1)).for_each(|_| self.leader().apply_random_op(5));
        }
        self.trio.run(ROUND);
        while let Some((place, mut frame)) = self.trio.frames.pop_front() {
            if self.is_one_in(self.mutations) {
                // Most numeric fields are near the start of a frame.
                let length = frame
                    .len()
                    .min([16, 64, 1 << 20][self.rng.below(3) as usize]);
                let at = self.rng.below(u32::try_from(length).expect("short")) as usize;
                frame[at] = frame[at].wrapping_add([1, 2, 128, 255][self.rng.below(4) as usize]);
            }
            for is_delivered in [!self.is_one_in(self.losses), self.is_one_in(self.losses)] {
                if is_delivered && self.deaf != Some(place) {
                    self.trio.deliver(place, &frame);
                }
            }
        }
        for place in 0..3 {
            let is_unlucky = self.crashes > 0 && self.is_one_in(4);
            let node = &mut self.trio.nodes[place];
            (0..6).for_each(|_| node.owner.random_step());
            self.has_received[place] |= node.replica.is_receiving();
            if is_unlucky && node.replica.is_receiving() {
                self.crashes -= 1;
                node.replica.reset_log_state();
                node.owner.reopen();
            }
        }
    }

    fn run_until(
        &mut self,
        what: &str,
        changes: u32,
        is_done: impl Fn(&mut Trio<Harness>) -> bool,
    ) {
        for round in 0..5000 {
            if is_done(&mut self.trio) {
                return;
            }
            // A failed snapshot takes seconds to restart.
            self.round(if round < 40 { changes } else { 0 });
        }
        let replicas: Vec<_> = self.trio.nodes.iter().map(|it| &it.replica).collect();
        panic!("it never happens that {what}: {replicas:?}");
    }

    /// Runs until all three are voters while the leader keeps changing its log, then compares them
    /// with the leader's model.
    fn catch_up_and_compare(&mut self) {
        self.run_until("all vote and follow", 3, |trio| {
            let base = trio
                .nodes
                .iter()
                .map(|it| it.replica.group.cache_extent().0)
                .max();
            let mut groups = trio.nodes.iter().map(|it| &it.replica.group);
            groups.all(|it| it.members().voters().count() == 3 && Some(it.committed()) >= base)
        });
        self.run_until("all have all entries", 0, |trio| {
            let Some(leader) = trio.leader().map(|place| &trio.nodes[place]) else {
                return false;
            };
            let last = leader.replica.group.last().0;
            let mut others = trio.nodes.iter().filter(|it| !it.owner.log.is_leading());
            !leader
                .owner
                .log
                .replication()
                .is_some_and(|own| own.has_uncommitted())
                && others.clone().count() == 2
                && others.all(|it| it.owner.log.applied().index == last)
        });
        let wanted = self.leader().model.clone();
        for node in &mut self.trio.nodes {
            assert!(!node.is_stale());
            let found = node.owner.contents();
            assert!(
                found == wanted,
                "not {}\nbut {}",
                wanted.summary(),
                found.summary()
            );
        }
    }

    /// Partitions a follower until the leader has evicted entries that it lacks. Returns its index.
    fn leave_behind(&mut self, meanwhile: impl FnOnce(&mut Harness)) -> usize {
        let leader = self.trio.leader().expect("a log leads");
        let place = (leader + 1 + self.rng.below(2) as usize) % 3;
        self.trio.cut_off(Some(place));
        meanwhile(self.leader());
        self.leader().store_payload(b"missed");
        (0..20).for_each(|_| self.round(6));
        self.run_until("the entries are freed", 0, |trio| {
            let last = trio.nodes[place].replica.group.last().0;
            let mut others = (0..3).filter(|other| *other != place);
            others.all(|other| trio.nodes[other].replica.group.cache_extent().0 > last + 1)
        });
        self.has_received[place] = false;
        self.trio.cut_off(None);
        place
    }
}

/// A power loss may undo what a leader has released early, but not what a member has copied.
#[test]
fn a_copy_has_nothing_that_is_released_and_not_committed() {
    let mut test = Test::new(Storage::File, 1);
    test.catch_up_and_compare();
    let place = test.leave_behind(|_| {});
    test.run_until("a snapshot begins", 0, |trio| {
        trio.nodes[place].replica.is_receiving()
    });
    test.deaf = test.trio.leader().map(|leader| 3 - leader - place);
    let released = test.leader().store_payload(b"released");
    for _ in 0..20 {
        test.round(0);
        test.leader().log.replicator().release(u64::MAX, 0);
        assert!(test.trio.nodes[place].owner.log.next_sequence() <= released);
    }
    test.deaf = None;
    test.catch_up_and_compare();
}

#[test]
fn a_copy_and_the_entries_behind_it_equal_the_leader() {
    for seed in seeds(30) {
        eprintln!("seed {seed}");
        let storage = [Storage::Memory, Storage::File, Storage::File][(seed % 3) as usize];
        let mut test = Test::new(storage, seed);
        test.run_until("the founder leads", 0, |trio| trio.leader().is_some());
        test.losses = [0, 30][(seed % 2) as usize];
        for is_first in [true, false] {
            // Forces a slice of several chunks, and a point that is chosen late.
            let lengthen = |leader: &mut Harness| {
                if seed % 5 < 2 {
                    leader.store_payload(&vec![7; 300 << 10]);
                    leader.skip_far();
                }
            };
            let place = if is_first {
                lengthen(test.leader());
                2
            } else {
                test.leave_behind(lengthen)
            };
            test.crashes = if seed % 3 == 2 { 2 } else { 0 };
            test.catch_up_and_compare();
            assert!(test.has_received[place]);
        }
    }
}

#[test]
fn a_copy_erases_what_the_leader_has_erased() {
    let secret = b"the secret";
    for seed in seeds(4) {
        eprintln!("seed {seed}");
        let mut test = Test::new(Storage::File, seed);
        test.catch_up_and_compare();
        let sequence = test.leader().store_payload(secret);
        test.run_until("all have stored it", 0, |trio| {
            trio.nodes
                .iter()
                .all(|it| it.owner.disk.contains_bytes(secret))
        });
        let place = test.leave_behind(|leader| leader.erase(sequence));
        assert!(test.trio.nodes[place].owner.disk.contains_bytes(secret));
        test.catch_up_and_compare();
        test.run_until("no disk has it", 0, |trio| {
            trio.nodes
                .iter()
                .all(|it| !it.owner.disk.contains_bytes(secret))
        });
    }
}

/// This happens when a member is added or removed while the third member is down.
#[test]
fn a_copy_ends_although_an_entry_of_the_group_waits_for_its_receiver() {
    let mut test = Test::new(Storage::Memory, 1);
    test.catch_up_and_compare();
    let behind = test.leave_behind(|_| {});
    test.trio.cut_off(Some(behind));
    (0..20).for_each(|_| test.round(0));
    let leader = test.trio.leader().expect("a log leads");
    let now = test.trio.now;
    test.trio.cut_off(Some(3 - leader - behind));
    let group = &mut test.trio.nodes[leader].replica.group;
    let index = group.append(vec![raft::eraftpb::Entry::default()], now);
    test.run_until("the entry is committed", 0, |trio| {
        trio.nodes[leader].replica.group.committed() >= index
    });
}

#[test]
fn a_deposed_leader_ends_with_the_log_of_the_next_one() {
    for seed in seeds(10) {
        eprintln!("seed {seed}");
        let storage = [Storage::Memory, Storage::File][(seed % 2) as usize];
        let mut test = Test::new(storage, seed);
        test.catch_up_and_compare();
        let old = test.trio.leader();
        test.trio.cut_off(old);
        test.leader().store_payload(b"never committed");
        test.run_until("another log leads", 4, |trio| {
            trio.leader().is_some_and(|new| Some(new) != old)
        });
        (0..10).for_each(|_| test.round(4));
        test.trio.cut_off(None);
        test.catch_up_and_compare();
        let mut disks = test.trio.nodes.iter().map(|it| &it.owner.disk);
        assert!(disks.all(|disk| !disk.contains_bytes(b"never committed")));
    }
}

/// Replicas may diverge or give up their ids, but must not panic.
#[test]
fn no_changed_byte_of_a_frame_causes_a_panic() {
    let mut copied = 0;
    for seed in seeds(40) {
        eprintln!("seed {seed}");
        let mut test = Test::new(Storage::Memory, seed);
        test.mutations = [4, 12, 40][(seed % 3) as usize];
        for _ in 0..4 {
            (0..50).for_each(|_| test.round(1));
            let place = test.rng.below(6) as usize;
            test.trio.cut_off(Some(place).filter(|place| *place < 3));
        }
        copied += u32::from(test.trio.nodes[1].owner.log.applied().index > 0);
    }
    assert!(copied > 0, "no run has got past its first copy");
}
