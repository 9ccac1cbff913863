//! Tests of checkpoints that are written while the log changes, and of outdated ones.

use super::super::*;
use crate::testing::model::Message;
use crate::testing::run::{Harness, write_owner_state};

fn store(run: &mut Harness, count: u32) {
    for number in 0..count {
        let mut message = Message::random(&mut run.rng, 1, 100);
        message.subject = format!("key.{}", number % 7).into_bytes();
        run.store(message);
        if number % 10 == 9 {
            run.write_batch(&mut [0; 3]);
        }
    }
}

/// Creates a log with many segments and no checkpoint.
fn filled() -> Harness {
    let mut run = Harness::new(0);
    run.log.set_segment_bytes_max(5_000);
    store(&mut run, 300);
    assert!(run.log.segments.len() > 5);
    run
}

/// Writes the next slice of a checkpoint. Returns whether there was one.
fn write_slice(run: &mut Harness) -> bool {
    run.log.checkpointer().write_eagerly();
    let is_wanted = run.log.needs_checkpoint();
    run.log.checkpointer().write(&mut write_owner_state);
    run.run_until_idle();
    is_wanted
}

/// Writes the checkpoint that is due.
pub(super) fn write_whole(run: &mut Harness) {
    while write_slice(run) {}
}

#[test]
fn segments_that_were_copied_since_do_not_cost_the_checkpoint() {
    let mut run = filled();
    write_whole(&mut run);
    let before = run.log.segments[1].content.end();
    for sequence in (1..200).filter(|sequence| sequence % 10 != 0) {
        run.remove(sequence);
    }
    store(&mut run, 30);
    assert!(run.log.segments[1].content.end() < before / 2, "no copy");
    run.disk.crash();
    run.recover_and_compare();
    assert_eq!(run.checkpoint_restores, 1);
}

/// A disk that ignores fsyncs may keep the checkpoint, but lose a removal that it reflects.
#[test]
fn a_checkpoint_that_has_seen_more_than_the_segments_is_not_used() {
    for is_cut in [false, true] {
        let mut run = filled();
        let place = run.log.segments.durable_end();
        let state = run.log.state();
        assert!(write_slice(&mut run));
        run.remove(150);
        run.write_batch(&mut [0; 3]);
        assert_eq!(run.log.segments.durable_end().file, place.file);
        write_whole(&mut run);
        run.disk.kill();
        if is_cut {
            run.disk.truncate(place.file, place.offset as usize);
        }
        let mut log = run.open().log;
        assert_eq!(log.checkpointer().take_owner_state().is_some(), !is_cut);
        assert_eq!(log.contains(150), is_cut);
        assert_eq!(log.state().messages, state.messages - u64::from(!is_cut));
    }
}

#[test]
fn a_checkpoint_that_is_given_up_leaves_no_file() {
    let mut run = filled();
    let has_draft = |run: &Harness| {
        let mut files = run.disk.list().into_iter();
        files.any(|(file, _)| file == FileNumber::CHECKPOINT_DRAFT)
    };
    assert!(write_slice(&mut run) && has_draft(&run));
    run.log.checkpointer().postpone();
    run.run_until_idle();
    assert!(!has_draft(&run));
}

/// With the preallocated space, the file would never have the length that a checkpoint records.
#[test]
fn reserved_space_that_comes_back_is_cut_off_without_the_next_segment() {
    let mut run = filled();
    let number = run.log.segments[0].number();
    let end = run.log.segments[0].content.end();
    let next = run.log.segments[1].number();
    for sequence in run.log.segments[1].base..run.log.segments[2].base {
        run.remove(sequence);
    }
    store(&mut run, 30);
    assert!(run.disk.content(next).is_none(), "the next segment stays");
    run.disk.kill();
    let mut file = run.disk.content(number).expect("a file").to_vec();
    file.resize(16 << 10, 0);
    run.disk.put(number, Some(file));
    run.recover_and_compare();
    run.run_until_idle();
    let bytes = run.disk.content(number).map(<[u8]>::len);
    assert_eq!(bytes, Some(end as usize));
}

#[test]
fn a_torn_first_batch_costs_no_later_checkpoint() {
    let mut run = filled();
    let torn = FileNumber(run.log.segments.durable_end().file.0 + 1);
    run.disk.kill();
    run.disk.put(torn, Some([[0; 512], [7; 512]].concat()));
    run.recover_and_compare();
    assert_eq!(run.report.quarantined, [torn]);
    write_whole(&mut run);
    run.disk.kill();
    run.recover_and_compare();
    assert_eq!(run.checkpoint_restores, 1);
}
