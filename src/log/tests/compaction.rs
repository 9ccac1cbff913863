//! Tests that files stay proportional to their live content, wherever a crash interrupts
//! compaction.

use crate::testing::model::Message;
use crate::testing::run::{Harness, seeds};

/// Repeatedly overwrites `keys` subjects, like a KV bucket with history 1.
fn overwrite(run: &mut Harness, keys: u32, times: u32) {
    for _ in 0..times {
        let mut message = Message::random(&mut run.rng, 1, 100);
        message.subject = format!("key.{}", run.rng.below(keys)).into_bytes();
        let before = run.log.subject(&message.subject);
        run.store(message);
        if let Some((_, state)) = before {
            run.remove(state.last);
        }
    }
}

#[test]
fn expensive_overwritten_messages_give_their_space_back() {
    const SEGMENT: usize = 20_000;
    for seed in seeds(20).chain([164]) {
        let mut run = Harness::new(seed);
        run.log.set_segment_bytes_max(SEGMENT);
        // Some subjects are never overwritten, and each segment gets one of them.
        for round in 0..60 {
            let mut message = Message::random(&mut run.rng, 1, 100);
            message.subject = format!("cold.{round}").into_bytes();
            run.store(message);
            overwrite(&mut run, 50, 100);
            run.write_batch(&mut [0; 3]);
        }
        for _ in 0..10 {
            // A copy replaces its file only once all earlier changes are durable.
            overwrite(&mut run, 50, 1);
            run.write_batch(&mut [0; 3]);
        }
        let used = run.disk.bytes();
        let kept = 2 * usize::try_from(run.log.bytes()).expect("few") + 3 * SEGMENT;
        // Allow for the open segment's preallocated space.
        assert!(
            used < kept + (64 << 10),
            "seed {seed}: {used} bytes for {kept}"
        );
        run.disk.crash();
        run.recover_and_compare();
    }
}

#[test]
fn expensive_removed_states_give_their_space_back_after_they_were_copied() {
    for is_restarted in [false, true] {
        let mut run = Harness::new(0);
        let write = |run: &mut Harness| {
            run.log.set_segment_bytes_max(20_000);
            while let Some(name) = run.log.maintenance().outdated_state() {
                run.put_state(&name, &[0; 500]);
            }
            run.record_history();
            run.log.flush();
            run.run_until_idle();
        };
        let message = |run: &mut Harness| {
            let message = Message::random(&mut run.rng, 1, 10);
            run.store(message);
        };
        // Each file gets a small message, and states that survive its compaction.
        for name in 0..200 {
            message(&mut run);
            run.put_state(&[name], &[0; 5000]);
            write(&mut run);
        }
        if is_restarted {
            run.disk.kill();
            run.recover_and_compare();
        }
        let full = run.disk.bytes();
        for name in 1..200 {
            run.remove_state(&[name]);
            message(&mut run);
            write(&mut run);
        }
        let used = run.disk.bytes();
        assert!(full > 1_000_000 && used < full / 3, "{used} of {full}");
        run.disk.crash();
        run.recover_and_compare();
    }
}

#[test]
fn states_that_end_in_their_first_file_are_forgotten() {
    let mut run = Harness::new(0);
    run.put_state(b"brief", b"value");
    run.remove_state(b"brief");
    assert!(run.log.memory().removed_states > 0, "the write may fail");
    run.log.flush();
    run.run_until_idle();
    assert_eq!(run.log.memory().removed_states, 0);
    assert_eq!(run.open().log.memory().removed_states, 0);
}

#[test]
fn removed_states_take_no_memory_while_their_first_file_stays() {
    for seed in seeds(10) {
        let mut run = Harness::new(seed);
        let fill = |run: &mut Harness| {
            run.log.set_segment_bytes_max(20_000);
            let messages = (0..300).map(|_| run.store_payload(&[0; 100]));
            let messages: Vec<_> = messages.collect();
            run.write_batch(&mut [0; 3]);
            messages
        };
        let rounds: Vec<_> = (0..4)
            .map(|round| {
                (0..100).for_each(|name| run.put_state(&[round, name], b"value"));
                let mut messages = fill(&mut run);
                (0..100).for_each(|name| run.remove_state(&[round, name]));
                messages.extend(fill(&mut run));
                messages
            })
            .collect();
        let memory = run.log.memory().removed_states;
        assert!(memory < 5000, "{memory} bytes for 400 removed states");

        // Remove the files with the removal records, but keep those with the values.
        if seed % 2 == 0 {
            run.disk.kill();
            run.recover_and_compare();
        }
        for sequence in rounds.iter().flat_map(|round| &round[150..]) {
            run.remove(*sequence);
        }
        for _ in 0..10 {
            fill(&mut run);
        }
        run.disk.crash();
        run.recover_and_compare();
    }
}

#[test]
fn states_that_fill_several_files_are_not_written_without_end() {
    let mut run = Harness::new(0);
    run.log.set_segment_bytes_max(1000);
    let put = |run: &mut Harness, name: &[u8]| {
        run.log.put_state(name, &[0; 400]);
        run.log.flush();
        run.run_until_idle();
    };
    for name in 0..10 {
        put(&mut run, &[name]);
    }
    for _ in 0..100 {
        put(&mut run, &[0]);
        let mut written = 0;
        while let Some(name) = run.log.maintenance().outdated_state() {
            put(&mut run, &name);
            written += 1;
            assert!(written <= 10, "each state once is enough");
        }
    }
    // Without any rewriting, there would be more than 50 files.
    let files = run.disk.list().len();
    assert!(files <= 25, "{files} files");
}

/// The copy could lose the state's removal record, which would resurrect a deleted consumer.
#[test]
fn a_copy_has_no_value_of_a_removed_state() {
    const VALUE: &[u8] = b"the configuration of a consumer";
    let mut run = Harness::new(0);
    run.log.set_segment_bytes_max(20_000);
    run.log.put_state(b"gone", VALUE);
    run.log.remove_state(b"gone");
    for _ in 0..600 {
        let message = Message::random(&mut run.rng, 1, 100);
        run.store(message);
        run.write_batch(&mut [0; 3]);
    }
    assert!(run.disk.contains_bytes(VALUE));
    // Each file keeps some messages.
    for sequence in (1..=600).filter(|sequence| sequence % 40 != 1) {
        run.remove(sequence);
        run.write_batch(&mut [0; 3]);
    }
    assert!(!run.disk.contains_bytes(VALUE));
}

#[test]
fn a_state_whose_changes_fill_a_file_is_not_rewritten_without_end() {
    let mut run = Harness::new(1);
    run.log.set_segment_bytes_max(1000);
    run.log.put_state(b"a", b"");
    (0..100).for_each(|_| run.log.change_state(b"a", &[0; 30]));
    let rewrites = std::iter::from_fn(|| {
        run.write_batch(&mut [0; 3]);
        // This closes the full file.
        run.log.put_state(b"b", b"");
        run.write_batch(&mut [0; 3]);
        let name = run.log.maintenance().outdated_state()?;
        run.log.rewrite_state(&name);
        Some(())
    });
    assert!(rewrites.take(20).count() < 20);
}
