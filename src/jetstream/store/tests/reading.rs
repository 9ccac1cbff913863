//! How much of a file is read for a message.

use super::super::Lookup;
use super::crashes::Run;
use super::model::Message;

/// How many reads these messages take, of a log of 2 MB that is not in memory, and their bytes.
fn read(sequences: impl Iterator<Item = u64>) -> (usize, u64) {
    let mut run = Run::new(0);
    run.log.set_segment_bytes_max(8 << 20);
    run.log.set_cache_bytes_max(0);
    for _ in 0..2000 {
        run.log
            .append(&Message::random(&mut run.rng, 1, 1000).as_new());
    }
    run.log.flush();
    run.settle();
    assert_eq!(run.log.cache_bytes(), 0);
    run.log.set_cache_bytes_max(u64::MAX);
    let mut reads = 0;
    for sequence in sequences {
        reads += usize::from(matches!(run.log.get(sequence), Lookup::Reading));
        run.settle();
    }
    (reads, run.log.cache_bytes())
}

#[test]
fn little_is_read_at_random_places() {
    let (reads, bytes) = read([900, 100, 1500, 500].into_iter());
    assert!(
        reads == 4 && bytes <= 16 << 10,
        "{reads} reads, {bytes} bytes"
    );
}

#[test]
fn whole_pieces_are_read_for_consumers() {
    assert!(read(1..1000).0 <= 6);
    assert!(read((1..1000).step_by(20)).0 <= 6, "with a filter");
    assert!(
        read((1..500).flat_map(|one| [one, one + 1000])).0 <= 8,
        "two at once"
    );
}
