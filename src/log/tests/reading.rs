//! Tests how much of a file is read for a message.

use super::super::Lookup;
use crate::messages::segment::Segment;
use crate::testing::model::Message;
use crate::testing::run::Harness;
use bytes::Bytes;

/// Creates a 2 MB log with nothing cached.
fn on_disk() -> Harness {
    let mut run = Harness::new(0);
    run.log.set_segment_bytes_max(8 << 20);
    run.cache_bytes_max = 0;
    for _ in 0..2000 {
        run.log
            .append(&Message::random(&mut run.rng, 1, 1000).as_new_message());
    }
    run.log.flush();
    run.run_until_idle();
    assert_eq!(run.log.files().cache_bytes(), 0);
    run.cache_bytes_max = u64::MAX;
    run
}

/// Returns the number of reads needed for these messages, and the bytes cached afterwards.
fn read(sequences: impl Iterator<Item = u64>) -> (usize, u64) {
    let mut run = on_disk();
    let mut reads = 0;
    for sequence in sequences {
        reads += usize::from(matches!(run.log.get(sequence), Lookup::Reading));
        run.run_until_idle();
    }
    (reads, run.log.files().cache_bytes())
}

#[test]
fn little_is_read_at_random_offsets() {
    let (reads, bytes) = read([900, 100, 1500, 500].into_iter());
    assert!(
        reads == 4 && bytes <= 17 << 10,
        "{reads} reads, {bytes} bytes"
    );
}

#[test]
fn a_lent_buffer_is_cached_without_a_copy() {
    let mut run = on_disk();
    assert!(matches!(run.log.get(900), Lookup::Reading));
    run.submit_file_ops();
    let (ticket, read) = run.disk.step().expect("a read is ordered");
    let lent = Bytes::from_owner(read.expect("it succeeds").to_vec());
    run.log.handle_completion(ticket, Ok(lent.clone()));
    let Lookup::Ready(stored) = run.log.get(900) else {
        panic!("it was read");
    };
    assert!(lent.as_ptr_range().contains(&stored.body().as_ptr()));
}

#[test]
fn whole_chunks_are_read_for_consumers() {
    assert!(read(1..1000).0 <= 6);
    assert!(read((1..1000).step_by(20)).0 <= 6, "with a filter");
    assert!(
        read((1..500).flat_map(|one| [one, one + 1000])).0 <= 8,
        "two at once"
    );
}

#[test]
fn a_reader_that_does_not_come_back_leaves_one_chunk() {
    let mut run = on_disk();
    let mut awaited = None;
    for sequence in 1..=2000 {
        if matches!(run.log.get(sequence), Lookup::Reading) {
            awaited
                .replace(sequence)
                .into_iter()
                .for_each(|it| run.log.cache().evict_consumed(it));
            run.run_until_idle();
            assert!(matches!(run.log.get(sequence), Lookup::Ready(_)));
        }
    }
    assert!(
        run.log.files().cache_bytes() < 600 << 10,
        "{}",
        run.log.files().cache_bytes()
    );
}

/// File removals, compactions and failed batches all change what is in memory.
#[test]
fn the_cache_counts_exactly_what_is_in_memory() {
    for seed in 0..40 {
        let mut run = Harness::new(seed);
        run.cache_bytes_max = u64::MAX;
        run.disk.failure_one_in = 10;
        for step in 0..300 {
            run.apply_random_op(40);
            if step % 7 == 0 {
                run.log.retry();
                run.log.flush();
                run.run_until_idle();
            }
        }
        let bytes = |segment: &Segment| {
            let chunks = segment.content.chunks().map(|chunk| chunk.len() + 128);
            (chunks.sum::<usize>() + segment.content.tail_capacity()) as u64
        };
        let in_memory: u64 = run.log.segments.iter().map(bytes).sum();
        assert_eq!(run.log.files().cache_bytes(), in_memory, "seed {seed}");
    }
}
