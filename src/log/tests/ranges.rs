//! Tests range removal against the model, in memory logs and in file logs with crashes.

use super::super::*;
use crate::testing::model::Message;
use crate::testing::run::{Harness, seeds};

/// Stores a few messages with the same subject.
fn store_alike(run: &mut Harness) {
    let first = Message::random(&mut run.rng, run.model.last_time, 0);
    for _ in 0..=run.rng.below(8) {
        let length = run.rng.below(400);
        let mut message = Message::random(&mut run.rng, run.model.last_time, length);
        message.subject.clone_from(&first.subject);
        run.store(message);
    }
}

fn remove_range(run: &mut Harness) {
    let state = run.log.state();
    let skipped = [0, run.rng.below(60)][run.rng.below(2) as usize];
    let mut next = state.first + u64::from(skipped);
    let last = next + u64::from(run.rng.below(20));
    while let Some(first) = run.log.first_in(next, last) {
        run.wait(|log| log.is_indexed(first).then_some(()));
        let gone = first..=run.log.remove_range(first, last);
        assert!(!gone.is_empty() && *gone.end() <= last);
        (run.model.messages).retain(|message| !gone.contains(&message.sequence));
        run.record_history();
        next = gone.end() + 1;
    }
}

#[test]
fn a_range_goes_as_its_messages_do() {
    for seed in seeds(40) {
        let storage = [Storage::Memory, Storage::File][(seed % 2) as usize];
        let mut run = Harness::with_storage(storage, seed);
        run.removal_mode = RemovalMode::Plain;
        for step in 0..200 {
            match run.rng.below(12) {
                0..5 => store_alike(&mut run),
                5..8 => remove_range(&mut run),
                _ if storage == Storage::Memory => {}
                8 if step % 5 == 0 => {
                    run.interrupt();
                    run.recover_and_compare();
                }
                _ => run.write_batch(&mut [0; 3]),
            }
        }
        assert_eq!(run.contents().messages, run.model.messages);
    }
}
