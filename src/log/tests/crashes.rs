//! Random operations on a file log, on a disk that loses unsynced data, with crashes at any step.
//!
//! After a crash, the log must match its state at the last durable change or at some later moment.

use super::super::*;
use crate::format::head::HEAD_BYTES;
use crate::format::record;
use crate::testing::model::Message;
use crate::testing::run::{Harness, seeds};
use trunkline_base::rng::Rng;

#[test]
fn nothing_durable_is_lost_in_a_crash() {
    crash_at_random(false);
}

#[test]
fn expensive_a_checkpoint_and_the_batches_behind_it_give_the_same_log() {
    let resumed = crash_at_random(true);
    assert!(resumed > 100, "only {resumed} openings have used one");
}

/// Returns how many opens used a checkpoint.
fn crash_at_random(takes_checkpoints: bool) -> u32 {
    let mut resumed = 0;
    // The extra seeds cover rare cases, such as a header that counts sequences which only a torn
    // batch skipped, or changes of a removed state that outlive its other records.
    for seed in seeds(350).chain([1176, 3888, 7173, 22_374, 22_644]) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        run.takes_checkpoints = takes_checkpoints;
        run.disk.writes_progress_marks = seed < 300;
        run.disk.failure_one_in = [0, 0, 30, 200][run.rng.below(4) as usize];
        let removals = 2 + run.rng.below(9);
        for _ in 0..run.rng.below(600) {
            match run.rng.below(30) {
                0 if seed % 3 == 0 => run.skip_far(),
                1 if takes_checkpoints && seed % 4 == 1 => run.log.maintenance().request_end_mark(),
                0..15 => run.apply_random_op(removals),
                15..18 => run.log.flush(),
                18..22 => run.submit_file_ops(),
                22..27 => {
                    run.complete_one();
                }
                27 => run.log.retry(),
                28 => {
                    if let Some(name) = run.log.maintenance().outdated_state() {
                        run.put_state(&name, b"again");
                        run.record_history();
                    }
                }
                _ if run.rng.below(8) == 0 => {
                    match run.rng.below(3) {
                        0 => run.disk.kill(),
                        _ => run.disk.crash(),
                    }
                    run.recover_and_compare();
                }
                _ => {
                    let sequence = u64::from(run.rng.below(100)) + run.log.state().first;
                    let wanted = run.model.messages.iter().find(|m| m.sequence == sequence);
                    let wanted = wanted.map(|message| (**message).clone());
                    assert_eq!(run.read_message(sequence), wanted);
                }
            }
        }
        run.model.compare(&run.log, &mut run.rng);
        run.run_until_idle();
        run.disk.crash();
        run.recover_and_compare();
        // The segments alone must give the same result.
        run.takes_checkpoints = false;
        run.disk.kill();
        run.disk.truncate(FileNumber::CHECKPOINT, 0);
        run.recover_and_compare();
        resumed += run.checkpoint_restores;
    }
    resumed
}

/// A kill preserves everything acknowledged, and a power cut everything synced. Neither looks like
/// damage.
#[test]
fn batches_behind_a_sync_in_flight_outlive_the_process() {
    let mut unsynced_batches = 0;
    for seed in seeds(500) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        run.acks_early = true;
        run.disk.writes_progress_marks = true;
        run.takes_checkpoints = seed % 4 >= 2;
        run.configure();
        run.disk.failure_one_in = [0, 0, 30, 200][run.rng.below(4) as usize];
        for _ in 0..600 {
            match run.rng.below(40) {
                0..10 => run.apply_random_op(8),
                10..22 => {
                    run.log.flush();
                    run.submit_file_ops();
                }
                22..37 => drop(run.complete_one()),
                37 => run.log.retry(),
                38 if run.rng.below(4) == 0 => run.log.maintenance().request_end_mark(),
                39 if run.rng.below(2) == 0 => {
                    if run.rng.below(2) == 0 {
                        run.disk.crash();
                    } else {
                        // After a failed sync, the marks of the early log report the loss.
                        if run.disk.failure_one_in == 0 {
                            run.prune_history_before(run.log.durable());
                        }
                        run.disk.kill();
                    }
                    run.recover_and_compare();
                }
                _ => {}
            }
        }
        // Acknowledged data gets synced without any further request.
        run.disk.failure_one_in = 0;
        run.log.retry();
        run.run_until_idle();
        run.log.retry();
        run.run_until_idle();
        assert_eq!(run.log.durable(), run.log.local_durable());
        run.record_history();
        run.disk.crash();
        run.recover_and_compare();
        unsynced_batches += run.unsynced_batches;
    }
    assert!(unsynced_batches > 1000, "only {unsynced_batches}");
}

#[test]
fn expensive_damage_is_reported_and_costs_what_it_hits() {
    for seed in seeds(300) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        for _ in 0..5 {
            // The last sequences of the last three batches.
            let mut batches = [0; 3];
            for _ in 0..run.rng.below(100) {
                run.apply_random_op(4);
                if run.rng.below(5) == 0 {
                    run.write_batch(&mut batches);
                }
            }
            run.write_batch(&mut batches);
            run.disk.kill();
            let flips = run.rng.below(3) as usize;
            for _ in 0..flips {
                run.disk.flip_random_bit();
            }
            run.disk.quarantine.clear();
            let missing = run.recover_after_damage();
            let report = &run.report;
            assert_eq!(report.quarantined, run.disk.quarantine);
            for sequence in missing {
                let is_told = report.lost.iter().any(|range| range.contains(&sequence))
                    || !report.quarantined.is_empty();
                // A damaged last batch looks torn, which makes the previous one the last.
                let is_at_the_end = sequence > batches[2 - flips];
                assert!(is_told || is_at_the_end, "{sequence}: {report:?}");
            }
        }
    }
}

/// Only the newest segment's header records the length of the segment before it.
#[test]
fn a_damaged_head_does_not_make_the_batch_before_it_look_torn() {
    let mut run = Harness::new(1);
    for (bytes_max, batches) in [(1000, 30), (1 << 20, 3)] {
        run.log.set_segment_bytes_max(bytes_max);
        for _ in 0..batches {
            run.store_random();
            run.write_batch(&mut [0; 3]);
        }
    }
    run.disk.kill();
    let mut segments = run.log.segments.iter().rev();
    let [newest, older] = [(); 2].map(|()| segments.next().expect("a segment"));
    let files = [older.number(), newest.number()];
    run.disk
        .flip_bit_at(files[0], older.content.end() as usize - 1);
    run.disk.flip_bit_at(files[1], 0);
    assert_eq!(run.recover_after_damage(), [0; 0]);
    let damaged: Vec<_> = run.report.damaged.iter().map(|it| it.0).collect();
    assert_eq!(damaged, files);
}

/// The damaged header makes the opening start over, after it has set the other file aside.
#[test]
fn a_quarantined_file_is_reported_although_the_opening_starts_over() {
    let mut run = Harness::new(1);
    for (bytes_max, batches) in [(1000, 30), (1 << 20, 3)] {
        run.log.set_segment_bytes_max(bytes_max);
        for _ in 0..batches {
            run.store_random();
            run.write_batch(&mut [0; 3]);
        }
    }
    run.disk.kill();
    let foreign = run.log.segments.open().number();
    let newest = FileNumber(foreign.0 + 1);
    let content = run.disk.content(foreign).expect("a file").to_vec();
    run.disk.put(newest, Some(content));
    run.disk.put(foreign, Some(vec![7; 1024]));
    run.disk.flip_bit_at(newest, 0);

    run.recover_after_damage();
    assert_eq!(run.disk.quarantine, [foreign]);
    assert_eq!(run.report.quarantined, [foreign]);
}

/// Even if another program wrote records with valid checksums, the log opens and accepts messages.
#[test]
fn no_number_in_a_record_does_harm() {
    for seed in seeds(300) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        for _ in 0..run.rng.below(20) {
            run.apply_random_op(4);
        }
        run.run_until_idle();
        run.disk.kill();
        let record = run.rng.below(100);
        let word = run.rng.below(12);
        run.disk
            .forge_record(record as usize, 4 * word as usize, &[0xff; 8]);
        let mut log = run.open().log;
        let message = NewMessage {
            subject: Subject::new(b"a").expect("a subject"),
            headers: b"",
            payload: b"",
            time: 1,
        };
        assert_eq!(log.append(&message), log.state().last);
        assert!(run.disk.bytes() < 100 << 20);
    }
}

/// With a disk that lies about fsyncs, the log's durability guarantees cannot hold. It must still
/// open, keep working, and return no message that was never stored.
#[test]
fn expensive_a_lying_disk_causes_no_wrong_message() {
    for seed in seeds(300) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        run.disk.fake_sync_one_in = 1 + run.rng.below(10);
        for _ in 0..5 {
            for _ in 0..run.rng.below(100) {
                run.apply_random_op(4);
                if run.rng.below(5) == 0 {
                    run.log.flush();
                    run.submit_file_ops();
                }
                run.complete_one();
            }
            run.disk.crash();
            run.recover_after_damage();
        }
    }
}

#[test]
fn batches_without_messages_let_no_file_grow_for_ever() {
    let mut run = Harness::new(1);
    run.log.set_segment_bytes_max(1000);
    for _ in 0..200 {
        run.model.last = run.log.skip_one();
        run.record_history();
        run.log.flush();
        run.run_until_idle();
        assert!(
            run.log
                .segments
                .iter()
                .all(|segment| segment.content.end() < 1100)
        );
    }
    run.disk.crash();
    run.recover_and_compare();
}

#[test]
fn erased_messages_leave_no_bytes() {
    let mut run = Harness::new(1);
    let secrets = [&b"the first secret"[..], b"the second secret"];
    for secret in secrets {
        let subject = Subject::new(b"a").expect("a subject");
        let headers = &b""[..];
        let payload = secret;
        let time = 1;
        let message = NewMessage {
            subject,
            headers,
            payload,
            time,
        };
        let sequence = run.log.append(&message);
        run.write_batch(&mut [0; 3]);
        assert!(run.disk.contains_bytes(secret));
        run.log.remove(sequence, RemovalMode::Erase);
        run.write_batch(&mut [0; 3]);
        assert!(!run.disk.contains_bytes(secret));
    }
    run.disk.kill();
    let opened = run.open();
    assert_eq!(opened.report, DamageReport::default());
    assert_eq!(opened.log.state(), run.log.state());
}

#[test]
fn a_read_that_fails_is_tried_again() {
    let mut run = Harness::new(2);
    run.store(Message::random(&mut Rng::from_seed(1), 1, 10));
    run.write_batch(&mut [0; 3]);
    run.log = run.open().log;
    for _ in 0..3 {
        assert_eq!(run.log.get(1), Lookup::Reading);
        let mut orders = Vec::new();
        run.log.take_requests(&mut orders);
        let read = orders.first().expect("a read");
        run.log
            .handle_completion(read.ticket, Err(FileError::Failed));
    }
    assert_eq!(run.log.get(1), Lookup::Reading);
    assert!(run.log.files().is_unreadable(1) && run.log.needs_retry());
    run.submit_file_ops();
    assert!(!run.disk.is_busy(), "the log rests");
    run.log.retry();
    assert!(run.read_message(1).is_some() && run.log.damage().is_none());
}

/// Otherwise the next file's header would claim to have no predecessor.
#[test]
fn a_segment_that_was_never_written_stays_open() {
    let mut run = Harness::new(2);
    run.store(Message::random(&mut Rng::from_seed(1), 1, 10));
    run.write_batch(&mut [0; 3]);
    run.skip_far();
    run.log.flush();
    run.submit_file_ops();
    run.disk.failure_one_in = 1;
    while run.complete_one() {}
    run.disk.failure_one_in = 0;
    run.store(Message::random(&mut Rng::from_seed(2), 2, 10));
    run.write_batch(&mut [0; 3]);
    run.disk.crash();
    run.recover_and_compare();
}

/// Whether this byte of a segment belongs to the record of an erased message.
fn is_erased_at(segment: &[u8], at: usize) -> bool {
    let mut start = HEAD_BYTES as usize;
    while let Some(found) = record::first(&segment[start..]).filter(|_| start <= at) {
        start += found.len();
        if at < start {
            return matches!(record::parse(found), Some(record::Record::Erased));
        }
    }
    false
}

/// Any damage to the newest file after a clean stop is reported, except that an erased message is
/// simply erased again.
#[test]
fn no_sequence_is_given_again_after_a_clean_stop() {
    for seed in seeds(200) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        for _ in 0..=run.rng.below(60) {
            run.apply_random_op(3);
            if run.rng.below(5) == 0 {
                run.write_batch(&mut [0; 3]);
            }
        }
        run.store_random();
        run.log.maintenance().request_end_mark();
        run.write_batch(&mut [0; 3]);
        run.disk.kill();
        // A segment that the last batch started gets its file only with its first record.
        let mut segments = run.log.segments.iter().rev();
        let newest = segments.find(|it| it.alive() > 0 || run.disk.content(it.number()).is_some());
        let newest = newest.expect("a segment");
        let file = newest.number();
        let length = newest.content.end();
        let last = run.model.last;
        let is_cut = run.rng.below(2) == 0;
        let at = run.rng.below(length) as usize;
        let is_harmless = !is_cut && is_erased_at(run.disk.content(file).expect("a file"), at);
        if is_cut {
            run.disk.truncate(file, at)
        } else {
            run.disk.flip_bit_at(file, at)
        }
        for round in 0..3 {
            let missing = run.recover_after_damage();
            let report = &run.report;
            assert!(
                round > 0 || is_harmless || !report.damaged.is_empty(),
                "{report:?}"
            );
            for sequence in missing {
                let is_told = report.lost.iter().any(|range| range.contains(&sequence));
                assert!(is_told, "{sequence}: {report:?}");
            }
            assert!(run.model.last >= last);
            if run.rng.below(2) == 0 {
                run.store_random();
            }
            if run.rng.below(2) == 0 {
                run.log.maintenance().request_end_mark();
            }
            run.write_batch(&mut [0; 3]);
            run.disk.kill();
        }
    }
}

#[test]
fn no_sequence_is_reused_if_the_newest_segment_is_cut_after_a_kill() {
    for seed in seeds(200) {
        eprintln!("seed {seed}");
        let mut run = Harness::new(seed);
        run.disk.writes_progress_marks = true;
        run.takes_checkpoints = seed % 4 >= 2;
        for _ in 0..=run.rng.below(60) {
            run.apply_random_op(3);
            if run.rng.below(5) == 0 {
                run.write_batch(&mut [0; 3]);
            }
        }
        run.store_random();
        run.write_batch(&mut [0; 3]);
        run.disk.kill();

        let end = run.log.segments.durable_end();
        let file = end.file;
        let length = end.offset;
        if run.rng.below(3) == 0 {
            run.disk.put(file, None);
        } else {
            let at = run.rng.below(length) as usize;
            run.disk.truncate(file, at);
        }

        // A stop before the stream has skipped the sequences keeps the evidence.
        for _ in 0..2 {
            let opened = run.open();
            assert_eq!(opened.pending_loss(), Some(LossCause::Damage));
            assert!(opened.next_after_lost_tail() > run.model.last + RELEASED_SEQUENCES_MAX);
            run.log = opened.log;
            run.log.maintenance().request_end_mark();
            run.run_until_idle();
        }
    }
}

#[test]
fn a_stop_before_the_skip_keeps_the_mark_of_an_unflushed_end() {
    let mut run = Harness::new(1);
    run.store_random();
    run.write_batch(&mut [0; 3]);
    run.disk
        .put(FileNumber::END_MARK, run.log.end_mark_beyond(100, false));
    for _ in 0..2 {
        run.disk.kill();
        let opened = run.open();
        assert!(opened.states.contains_key(PENDING_LOSS_STATE));
        run.log = opened.log;
        run.log.maintenance().request_end_mark();
        run.run_until_idle();
    }
}

/// A deleted stream leaves nothing behind, whatever was in flight.
#[test]
fn a_deleted_stream_is_gone_when_it_says_so() {
    for seed in seeds(100) {
        let mut run = Harness::new(seed);
        run.disk.failure_one_in = [0, 5][run.rng.below(2) as usize];
        for _ in 0..run.rng.below(100) {
            run.apply_random_op(4);
            if run.rng.below(5) == 0 {
                run.log.flush();
                run.submit_file_ops();
            }
            if run.rng.below(3) == 0 {
                run.complete_one();
            }
        }
        run.log.delete();
        while run.log.durable() < run.log.end() {
            run.submit_file_ops();
            if !run.complete_one() {
                run.log.retry();
            }
        }
        run.run_until_idle();
        assert_eq!(run.disk.list(), [], "seed {seed}");
    }
}
