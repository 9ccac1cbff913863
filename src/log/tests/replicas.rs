//! Tests of a leading and a following log without a Raft group. The test decides what is committed.
//!
//! After a crash or rollback, a log must match the leader at the end of a committed entry, and must
//! know which entry that is.

use super::super::*;
use crate::testing::model::Model;
use crate::testing::run::{Harness, seeds};
use std::collections::VecDeque;

const FIRST: Applied = Applied {
    group: 1,
    index: 1,
    erased_at: 0,
};

/// An entry, and the leader's state after it.
struct Entry {
    changes: Vec<u8>,
    applied: Applied,
    model: Model,
}

struct Leader {
    run: Harness,
    /// All entries, starting with entry 1, which is the log's content before it became a replica.
    entries: Vec<Entry>,
    committed: usize,
    /// The pending entries and reads, each with its position, the entry count and the last read.
    closed: VecDeque<(Position, usize, u64)>,
    reads: u64,
    /// Messages with a unique payload.
    unique: Vec<(Sequence, [u8; 8])>,
    removals: u32,
}

impl Leader {
    /// Creates a log that starts a group after `changes` changes.
    fn new(storage: Storage, seed: u64, changes: u32) -> Leader {
        let mut run = Harness::with_storage(storage, seed);
        for _ in 0..changes {
            run.apply_random_op(3);
            run.random_step();
        }
        run.run_until_idle();
        run.log.start_replication(FIRST, None);
        run.log.lead_new_group();
        run.run_until_idle();
        assert_eq!(run.log.stored(), FIRST);
        run.log.replicator().commit(1, 0);
        run.disk.failure_one_in = [0, 0, 30, 200][run.rng.below(4) as usize];
        let first = Entry {
            changes: Vec::new(),
            applied: FIRST,
            model: run.model.clone(),
        };
        Leader {
            removals: 2 + run.rng.below(7),
            run,
            entries: vec![first],
            committed: 1,
            closed: VecDeque::new(),
            reads: 0,
            unique: Vec::new(),
        }
    }

    fn step(&mut self) {
        match self.run.rng.below(40) {
            0..9 => self.run.apply_random_op(self.removals),
            9 => {
                let payload = self.run.rng.next_u64().to_le_bytes();
                self.unique
                    .push((self.run.store_payload(&payload), payload));
            }
            10 => self.run.log.confirm_leadership(),
            11..16 => self.close(),
            16..19 => self.commit(),
            _ => self.run.random_step(),
        }
    }

    fn close(&mut self) {
        let Harness { log, model, .. } = &mut self.run;
        if log.replication().and_then(|own| own.open_bytes()).is_none() {
            return;
        }
        let mut applied = self.entries[self.entries.len() - 1].applied;
        log.replicator().close_entry(|changes| {
            let parts = changes.into_parts();
            let changes: Vec<u8> = parts.flat_map(|part| part.into_iter().skip(1)).collect();
            if changes.is_empty() {
                self.reads += 1;
                return self.reads;
            }
            applied.index += 1;
            let mut rest = &changes[..];
            while let Some(change) = Change::read(&mut rest) {
                if matches!(change, Change::Erase(_)) {
                    applied.erased_at = applied.index;
                }
            }
            self.entries.push(Entry {
                changes,
                applied,
                model: model.clone(),
            });
            applied.index
        });
        assert_eq!(log.applied(), applied);
        self.closed
            .push_back((log.end(), self.entries.len(), self.reads));
    }

    /// Commits some of the pending entries and reads.
    fn commit(&mut self) {
        self.check_disk();
        let count = self.closed.len().min(1 + self.run.rng.below(3) as usize);
        let Some((position, index, read)) = self.closed.drain(..count).next_back() else {
            return;
        };
        let log = &mut self.run.log;
        assert!(log.durable() < position);
        assert!(log.replicator().commit(index as u64, read));
        assert_eq!(log.durable(), position);
        self.committed = index;
        let last = self.entries[index - 1].model.last;
        assert!(log.position_of(last) <= position);
        assert!(last == self.run.model.last || log.position_of(last + 1) > position);
    }

    /// Checks that the disk has no uncommitted message, and has every stored one whose removal is
    /// not committed.
    fn check_disk(&self) {
        let Harness { log, disk, .. } = &self.run;
        if log.storage() == Storage::Memory {
            return;
        }
        let committed = &self.entries[self.committed - 1].model;
        let stored = entry(&self.entries, log.stored()).model.last;
        for (sequence, payload) in &self.unique {
            if *sequence > committed.last {
                assert!(!disk.contains_bytes(payload), "{sequence} is not committed");
            }
            let is_kept = committed.messages.iter().any(|it| it.sequence == *sequence);
            if is_kept && *sequence <= stored {
                assert!(
                    disk.contains_bytes(payload),
                    "{sequence} is dropped too early"
                );
            }
        }
    }

    /// Simulates another leader that keeps some of the uncommitted entries, after which this log
    /// leads again.
    fn depose(&mut self) {
        let run = &mut self.run;
        if run.log.storage() == Storage::File && run.rng.below(2) == 0 {
            run.reopen();
        } else if !run
            .log
            .replication()
            .is_some_and(|own| own.has_uncommitted())
        {
            run.log.replicator().become_follower();
        } else if run.log.storage() == Storage::File {
            run.reopen();
        } else {
            let mut rollback = Rollback::new(&mut run.log, 1);
            while !rollback.step(&mut run.log) {}
            run.log = rollback.finish();
            run.configure();
            assert_eq!(run.log.applied().index, self.committed as u64);
        }
        check(run, &self.entries[..self.committed]);
        let kept = self.committed + run.rng.below(3) as usize;
        self.entries.truncate(kept);
        follow(run, &self.entries, 0);
        run.model = run.contents();
        run.log.replicator().become_leader();
        self.unique
            .retain(|(sequence, _)| *sequence <= run.model.last);
        self.committed = self.entries.len();
        self.closed.clear();
    }
}

fn entry(entries: &[Entry], applied: Applied) -> &Entry {
    let found = entries.iter().find(|it| it.applied == applied);
    found.unwrap_or_else(|| panic!("{applied:?} is not among {} entries", entries.len()))
}

/// Checks that the log matches the leader after the entry that it reports as applied.
fn check(run: &mut Harness, committed: &[Entry]) {
    let wanted = &entry(committed, run.log.applied()).model;
    let found = run.contents();
    assert!(
        found == *wanted,
        "not {}\nbut {}",
        wanted.summary(),
        found.summary()
    );
}

/// Applies the entries that a log lacks. It crashes up to `crashes` times, possibly in the middle
/// of an entry.
fn follow(run: &mut Harness, entries: &[Entry], mut crashes: u32) {
    'entries: loop {
        let count = usize::try_from(run.log.applied().index).expect("few");
        let Some(next) = entries.get(count) else {
            break;
        };
        run.log.replicator().set_mid_entry(true);
        let mut rest = &next.changes[..];
        while !rest.is_empty() {
            let mut after = rest;
            let change = Change::read(&mut after).expect("a leader has written it");
            if run.log.apply(&change) == RemovalProgress::Done {
                rest = after;
            }
            run.random_step();
            if crashes > 0 && run.rng.below(30) == 0 {
                crashes -= 1;
                run.reopen();
                check(run, &entries[..count]);
                continue 'entries;
            }
        }
        run.log.replicator().set_mid_entry(false);
        run.log.replicator().set_applied(next.applied);
        (0..run.rng.below(12)).for_each(|_| run.random_step());
    }
    check(run, entries);
}

fn lead_and_depose(mut leader: Leader) {
    for _ in 0..5 {
        (0..leader.run.rng.below(400)).for_each(|_| leader.step());
        leader.depose();
    }
}

#[test]
fn expensive_the_files_of_a_leader_have_committed_entries_only() {
    for seed in seeds(100) {
        eprintln!("seed {seed}");
        let changes = if seed % 4 < 2 { 0 } else { 40 };
        lead_and_depose(Leader::new(Storage::File, seed, changes));
    }
}

#[test]
fn a_rollback_in_memory_gives_the_committed_log() {
    for seed in seeds(40) {
        eprintln!("seed {seed}");
        lead_and_depose(Leader::new(Storage::Memory, seed, 0));
    }
}

#[test]
fn a_follower_equals_its_leader_whenever_it_crashes() {
    for seed in seeds(60) {
        eprintln!("seed {seed}");
        let (storage, crashes) = match seed % 5 {
            0 => (Storage::Memory, 0),
            _ => (Storage::File, 6),
        };
        let mut leader = Leader::new(storage, seed, 0);
        (0..800).for_each(|_| leader.step());
        leader.close();
        // The follower's segments end at different points from the leader's.
        let mut run = Harness::with_storage(storage, seed + 1000);
        run.log.start_replication(FIRST, None);
        run.log.persist_applied();
        run.run_until_idle();
        run.disk.failure_one_in = leader.run.disk.failure_one_in;
        follow(&mut run, &leader.entries, crashes);
        assert!(run.contents() == leader.run.model);
    }
}

#[test]
fn a_change_of_messages_may_be_applied_twice() {
    for seed in seeds(10) {
        eprintln!("seed {seed}");
        let mut leader = Leader::new(Storage::File, seed, 0);
        (0..400).for_each(|_| leader.step());
        leader.depose();
        for again in &leader.entries {
            let mut rest = &again.changes[..];
            while let Some(change) = Change::read(&mut rest) {
                use Change::{Append, Erase, Remove, SkipTo};
                if matches!(change, Append(..) | SkipTo(..) | Remove(..) | Erase(_)) {
                    assert_eq!(leader.run.log.apply(&change), RemovalProgress::Done);
                }
            }
        }
        check(&mut leader.run, &leader.entries);
    }
}
