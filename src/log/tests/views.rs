//! Tests that a view yields the messages of its moment, whatever happens to the log and its files
//! meanwhile.

use super::super::{Log, Lookup, RemovalMode, ViewItem};
use crate::testing::model::Message;
use crate::testing::run::{Harness, seeds};
use trunkline_base::rng::Rng;

/// Stores a message, removes one, or lets the disk work. Of 12 steps, `removals` remove a message.
fn step(run: &mut Harness, removals: u32) {
    let count = u32::try_from(run.model.messages.len()).expect("few");
    match run.rng.below(12) {
        choice if choice < removals && count > 0 => {
            // Sometimes remove the oldest, as a work queue does.
            let index = run.rng.below(count) * run.rng.below(4).min(1);
            run.remove(run.model.messages[index as usize].sequence);
        }
        0..8 => {
            let bytes = run.rng.below(200);
            let message = Message::random(&mut run.rng, 1, bytes);
            run.store(message);
        }
        8 => {
            run.log.flush();
            run.log.retry();
            run.submit_file_ops();
        }
        _ => {
            for _ in 0..run.rng.below(8) {
                run.complete_one();
                run.submit_file_ops();
            }
        }
    }
}

#[test]
fn expensive_a_view_has_the_messages_of_its_moment() {
    for seed in seeds(30) {
        let mut run = Harness::new(seed);
        (0..1000).for_each(|_| step(&mut run, 2));
        run.disk.failure_one_in = [0, 0, 30][(seed % 3) as usize];
        let expected = run.model.messages.clone();
        let view = run.log.views().open();
        for message in expected {
            let found = (0..1000).find_map(|_| {
                (0..run.rng.below(8)).for_each(|_| step(&mut run, 6));
                let next = run.log.views().next(view);
                assert_eq!(next, ViewItem::Message(message.sequence), "seed {seed}");
                match run.log.views().get(view, message.sequence) {
                    Lookup::Ready(stored) => Some(Message::from_stored(stored)),
                    Lookup::Reading => None,
                    other => panic!("seed {seed}: {other:?}"),
                }
            });
            assert_eq!(found.as_ref(), Some(&*message), "seed {seed}");
            run.log.views().advance_past(view, message.sequence);
        }
        assert_eq!(run.log.views().next(view), ViewItem::End, "seed {seed}");
        assert_eq!(run.log.views().retained_bytes(view), 0, "seed {seed}");
        run.log.views().close(view);
        run.disk.failure_one_in = 0;
        run.disk.crash();
        run.recover_and_compare();
    }
}

#[test]
fn neighbours_in_a_file_take_the_memory_of_one() {
    let mut run = Harness::new(0);
    run.log.set_segment_bytes_max(1 << 20);
    for _ in 0..100 {
        run.store(Message::random(&mut Rng::from_seed(1), 1, 10));
    }
    run.write_batch(&mut [0; 3]);
    let view = run.log.views().open();
    run.remove(1);
    let of_one = run.log.views().retained_bytes(view);
    (2..=100).for_each(|sequence| run.remove(sequence));
    assert_eq!(run.log.views().retained_bytes(view), of_one);
}

#[test]
fn a_view_that_would_keep_too_much_is_lost() {
    let mut log = Log::in_memory(1, 0);
    let message = Message::random(&mut Rng::from_seed(1), 1, 1 << 20);
    for _ in 0..64 {
        log.append(&message.as_new_message());
    }
    let view = log.views().open();
    for sequence in 1..=64 {
        assert_eq!(log.views().next(view), ViewItem::Message(1));
        log.remove(sequence, RemovalMode::Plain);
    }
    assert_eq!(log.views().next(view), ViewItem::Lost);
    assert!(log.views().retained_bytes(view) == 0 && !log.needs_single_removals());
}
