//! Tests of a log whose entries are evicted, with index files that are damaged, missing or stale.

use super::super::*;
use super::checkpoints::write_whole;
use super::{apply_random_change, drop_leading};
use crate::testing::model::{Message, filter};
use crate::testing::run::{Harness, seeds};
use trunkline_base::subject::{Subject, matches};

const PATTERNS: &[&str] = &[">", "a.*", "a.1", "*.*.x", "b.4.x", "none"];

impl Harness {
    fn evicting(seed: u64, segment_bytes: usize) -> Harness {
        let mut run = Harness::new(seed);
        run.log.set_segment_bytes_max(segment_bytes);
        run.log.cache().evict_eagerly();
        run.log.cache().pin_index(Pinned::Nothing);
        run.cache_bytes_max = 0;
        run.evict_on_open = true;
        run
    }

    fn remove_when_indexed(&mut self, sequence: Sequence) {
        self.wait(|log| log.is_indexed(sequence).then_some(()));
        self.remove(sequence);
    }

    /// Removes a random subject's first message, as a per-subject limit does.
    fn remove_first_of_some_subject(&mut self) {
        if let Some(message) = self.any_message() {
            let (id, _) = self.log.subject(&message.subject).expect("it has messages");
            let first = self.wait(|log| log.first_of(id));
            self.remove_when_indexed(first);
        }
    }

    /// Appends `count` messages, cycling through `subjects` subjects.
    fn report_in_turn(&mut self, subjects: u64, count: u64) {
        for _ in 0..count {
            let subject = format!("device.{}", self.log.next_sequence() % subjects);
            self.log.append(&NewMessage {
                subject: Subject::new(subject.as_bytes()).expect("a subject"),
                headers: b"",
                payload: b"",
                time: self.log.next_sequence(),
            });
        }
        (0..3).for_each(|_| self.write_batch(&mut [0; 3]));
    }

    fn fill(&mut self, count: u32, length: u32) {
        for _ in 0..count {
            let time = self.model.last_time + u64::from(self.rng.below(2));
            let mut message = Message::random(&mut self.rng, time, length);
            message.sequence = self.log.append(&message.as_new_message());
            self.model.last = message.sequence;
            self.model.last_time = time;
            self.model.messages.push(message.into());
        }
        self.record_history();
        self.write_batch(&mut [0; 3]);
    }

    fn crash_and_go_on(&mut self) {
        // Opening restarts on every failed operation, and it has many, so disable failures.
        let failures = std::mem::take(&mut self.disk.failure_one_in);
        let segment_bytes = self.log.segment_bytes_max;
        self.disk.crash();
        self.recover_and_compare();
        self.disk.failure_one_in = failures;
        self.cache_bytes_max = 0;
        self.log.set_segment_bytes_max(segment_bytes);
        self.log.cache().evict_eagerly();
        self.log.cache().pin_index(Pinned::Nothing);
    }

    fn any_message(&mut self) -> Option<Message> {
        let count = u32::try_from(self.model.messages.len()).expect("few");
        let index = self.rng.below(count.max(1)) as usize;
        self.model.messages.get(index).map(|one| (**one).clone())
    }

    fn compare_searches(&mut self) {
        assert_eq!(self.log.state(), self.model.state(Storage::File));
        let Some(near) = self.any_message() else {
            return;
        };
        let from = near.sequence + u64::from(self.rng.below(2));
        let pattern = PATTERNS[self.rng.below(6) as usize];
        let all = self.model.messages.iter();
        let all = all.filter(|one| matches(pattern.as_bytes(), &one.subject));
        let all: Vec<Sequence> = all.map(|one| one.sequence).collect();
        let (earlier, later) = all.split_at(all.partition_point(|one| *one < from));
        let filter = filter(pattern);
        let mut next = from;
        let found = self.wait(|log| match log.next(next, &filter) {
            SearchResult::More(more) => {
                next = more;
                None
            }
            found => Some(found),
        });
        assert_eq!(
            found,
            later
                .first()
                .map_or(SearchResult::End, |at| SearchResult::Message(*at))
        );
        let mut count = CountCursor::new(from);
        assert_eq!(
            self.wait(|log| log.count(&mut count, &filter)),
            later.len() as u64
        );
        let back = 1 + self.rng.below(3) as usize * self.rng.below(20) as usize;
        let mut before = from;
        let mut left = back as u64;
        self.wait(|log| log.seek_back(&mut before, &mut left, &filter).then_some(()));
        let wanted = earlier.iter().rev().nth(back - 1).copied();
        assert_eq!(before, wanted.unwrap_or_else(|| self.log.state().first));
        let at_time = self.wait(|log| log.find_time(near.time));
        let wanted = self.model.messages.iter().find(|one| one.time >= near.time);
        assert_eq!(Some(at_time), wanted.map(|one| one.sequence));
        let own = self
            .model
            .messages
            .iter()
            .filter(|one| one.subject == near.subject);
        let own: Vec<Sequence> = own.map(|one| one.sequence).collect();
        let (id, state) = self.log.subject(&near.subject).expect("it has messages");
        let first = self.wait(|log| log.first_of(id));
        assert_eq!((state.count, first), (own.len() as u64, own[0]));
        assert_eq!(Some(&state.last), own.last());
        assert_eq!(self.read_message(near.sequence), Some(near));
    }
}

#[test]
fn expensive_a_log_with_evicted_entries_behaves_like_a_list() {
    let mut evicted = 0;
    let mut resumed = 0;
    for seed in seeds(36) {
        eprintln!("seed {seed}");
        let mut run = Harness::evicting(seed, [1000, 5000, 100_000][(seed % 3) as usize]);
        run.disk.failure_one_in = [0, 0, 40][run.rng.below(3) as usize];
        run.takes_checkpoints = seed % 4 > 0;
        for _ in 0..120 {
            match run.rng.below(12) {
                0..3 => run.fill([3, 20, 150][(seed % 3) as usize], 20),
                3..6 => {
                    for _ in 0..run.rng.below(12) {
                        if let Some(message) = run.any_message() {
                            run.remove_when_indexed(message.sequence);
                        }
                    }
                }
                6 if run.rng.below(4) == 0 && run.log.leading_segment().is_some() => {
                    if run.log.segments.iter().any(|it| it.is_cold()) {
                        run.wait(|log| log.sizes(0).next());
                    }
                    drop_leading(&mut run.log, &mut run.model);
                    run.record_history();
                }
                6 => run.remove_first_of_some_subject(),
                7 => run.disk.corrupt_index(),
                8 => {
                    // With `removals` set to 0, no change removes a single message.
                    apply_random_change(
                        &mut run.log,
                        &mut run.model,
                        &mut run.rng,
                        0,
                        run.removal_mode,
                        500,
                    );
                    run.record_history();
                }
                9 if run.rng.below(4) == 0 => run.crash_and_go_on(),
                _ => run.compare_searches(),
            }
            evicted += run
                .log
                .segments
                .iter()
                .filter(|one| one.is_evicted())
                .count();
        }
        run.crash_and_go_on();
        resumed += run.checkpoint_restores;
    }
    assert!(evicted > 0 && resumed > 0);
}

#[test]
fn damage_to_a_segment_and_its_index_costs_one_message() {
    for seed in seeds(30) {
        let mut run = Harness::evicting(seed, 5000);
        (0..10).for_each(|_| run.fill(20, 20));
        assert!(run.log.segments[0].is_evicted());
        run.disk.indexes.clear();
        let at = 64 + run.rng.below(1000) as usize;
        run.disk.flip_bit_at(run.log.segments[0].number(), at);
        let mut damaged = Vec::new();
        for sequence in 1..=200 {
            while run.log.get(sequence) == Lookup::Reading {
                run.run_until_idle();
            }
            damaged.extend((run.log.get(sequence) == Lookup::Damaged).then_some(sequence));
        }
        assert_eq!(damaged.len(), 1, "seed {seed}");
        assert_eq!(
            run.log.damage().expect("a report").lost,
            [damaged[0]..=damaged[0]]
        );
        for sequence in 1..=200 {
            let mut wanted = run.model.state(Storage::File);
            if sequence == damaged[0] {
                // The message's time is lost too, so it inherits that of its predecessor.
                assert!(run.log.state().first_time <= wanted.first_time);
                wanted.first_time = run.log.state().first_time;
            }
            // A cold segment may no longer know the message's subject.
            let subjects = run.log.state().subjects;
            if run.log.segments[0].is_cold() && subjects == wanted.subjects + 1 {
                wanted.subjects = subjects;
            }
            assert_eq!(run.log.state(), wanted);
            run.remove_when_indexed(sequence);
        }
        assert_eq!(run.log.state().subjects, 0);
    }
}

#[test]
fn expensive_summaries_come_back_from_a_checkpoint() {
    for seed in seeds(20) {
        let mut run = Harness::evicting(seed, 100_000);
        (0..20).for_each(|_| run.fill(150, 20));
        for _ in 0..run.rng.below(30) {
            let message = run.any_message().expect("a message");
            run.remove_when_indexed(message.sequence);
        }
        run.log.checkpointer().write_eagerly();
        run.log.maintenance().request_end_mark();
        run.write_batch(&mut [0; 3]);
        write_whole(&mut run);
        run.disk.kill();
        run.disk.corrupt_index();
        run.log = run.open().log;
        assert!(run.log.segments[0].is_evicted(), "seed {seed}");
        run.log.cache().evict_eagerly();
        run.log.cache().pin_index(Pinned::Nothing);
        (0..30).for_each(|_| run.compare_searches());
    }
}

#[test]
fn a_removal_behind_the_checkpoint_costs_a_start_one_index() {
    let mut run = Harness::evicting(2, 100_000);
    (0..40).for_each(|_| run.fill(150, 20));
    write_whole(&mut run);
    run.remove_when_indexed(7);
    run.write_batch(&mut [0; 3]);
    run.disk.kill();
    run.evict_on_open = false;
    let mut log = run.open().log;
    assert!(
        log.checkpointer().take_owner_state().is_some(),
        "it is from the checkpoint"
    );
    assert_eq!(log.state(), run.model.state(Storage::File));
    assert!(log.segments[0].entries_bytes() > 0 && log.segments[1].entries_bytes() == 0);
}

#[test]
fn index_files_go_with_their_segments() {
    let mut run = Harness::evicting(4, 5000);
    (0..20).for_each(|_| run.fill(20, 20));
    assert!(run.disk.indexes.len() > 3);
    run.log.drop_all();
    (0..3).for_each(|_| run.write_batch(&mut [0; 3]));
    assert_eq!(run.disk.indexes.len(), 0);
    assert_eq!(run.log.memory().index, 0);
}

/// Holds even without eager eviction or a full cache.
#[test]
fn writing_opening_and_reading_leave_few_entries_in_memory() {
    let mut run = Harness::new(6);
    run.log.set_segment_bytes_max(10_000);
    run.log.cache().pin_index(Pinned::Nothing);
    run.cache_bytes_max = u64::MAX;
    let in_memory = |log: &Log| log.segments.iter().filter(|one| !one.is_evicted()).count();
    for _ in 0..30 {
        run.fill(300, 1);
        // Simulate a reader that lags slightly.
        let behind = run.model.last.saturating_sub(400);
        run.wait(|log| log.is_indexed(behind).then_some(()));
    }
    assert!(run.log.segments.len() >= 30 && in_memory(&run.log) <= 4);
    run.disk.indexes.clear();
    run.log = run.open().log;
    assert!(in_memory(&run.log) <= 8);
    run.log.cache().pin_index(Pinned::Nothing);
    run.run_until_idle();
    for sequence in 1..=run.model.last {
        assert!(run.read_message(sequence).is_some());
    }
    assert!(in_memory(&run.log) <= 4);
}

#[test]
fn random_reads_load_single_blocks() {
    let mut run = Harness::new(6);
    run.log.set_segment_bytes_max(1);
    run.log.cache().pin_index(Pinned::Nothing);
    run.cache_bytes_max = u64::MAX;
    (0..2).for_each(|_| run.fill(2000, 1));
    for sequence in [100, 600, 1100, 1600] {
        assert!(run.read_message(sequence).is_some());
    }
    assert!(run.log.segments[0].is_evicted());
}

#[test]
fn a_bucket_keeps_the_entries_of_the_segments_in_which_it_removes() {
    let mut run = Harness::evicting(2, 5000);
    run.log.cache().pin_index(Pinned::Changed);
    (0..4).for_each(|_| run.fill(150, 20));
    run.remove_when_indexed(160);
    run.wait(|log| log.is_indexed(310).then_some(()));
    (0..3).for_each(|_| run.write_batch(&mut [0; 3]));
    let evicted = [0, 1, 2].map(|index| run.log.segments[index].is_evicted());
    assert_eq!(evicted, [true, false, true]);
    assert!(run.log.memory().index > 149 * 24 + 150 * 32);
}

fn of_devices(pinned: Pinned) -> Harness {
    let mut run = Harness::new(6);
    run.log.set_segment_bytes_max(1);
    run.log.cache().pin_index(pinned);
    run.cache_bytes_max = 0;
    (0..15).for_each(|_| run.report_in_turn(3000, 3000));
    run
}

#[test]
fn memory_does_not_grow_with_the_messages_of_many_subjects() {
    let mut run = of_devices(Pinned::Nothing);
    let before = run.log.memory().index;
    (0..10).for_each(|_| run.report_in_turn(3000, 3000));
    let bytes_a_segment = (run.log.memory().index - before) / 10;
    assert!(bytes_a_segment < 1000, "{bytes_a_segment}");
    assert!(run.log.segments[0].is_cold(), "the first ones follow");
}

#[test]
fn a_subject_is_read_and_trimmed_by_single_blocks() {
    let mut run = of_devices(Pinned::OldestOfSubjects);
    let (id, state) = run.log.subject(b"device.1500").expect("it has messages");
    for round in 0..state.count - 5 {
        let first = run.wait(|log| log.first_of(id));
        assert_eq!(first, 1500 + 3000 * round);
        run.wait(|log| log.is_indexed(first).then_some(()));
        run.log
            .remove(first, RemovalMode::Plain)
            .expect("it is there");
        let segment = &run.log.segments[run.log.segments.nearest_index(first)];
        assert_eq!(segment.is_evicted(), round > 0, "only the oldest is pinned");
    }
}

#[test]
fn cold_segments_come_back_from_a_checkpoint() {
    let mut run = of_devices(Pinned::Nothing);
    run.log.checkpointer().write_eagerly();
    write_whole(&mut run);
    run.disk.kill();
    let mut log = run.open().log;
    assert!(log.checkpointer().take_owner_state().is_some() && log.segments[5].is_cold());
    let (id, state) = log.subject(b"device.7").expect("it has messages");
    assert_eq!(
        (log.first_of(id), state.count, state.last),
        (Some(7), 15, 42_007)
    );
}
