//! Checks that the counts of a log add up. *In tests.*

use super::Messages;
use super::segment::Segment;

/// Maximum log size for the checks that visit every message, which would otherwise slow tests down.
const MESSAGES_MAX: u64 = 256;

impl Messages {
    pub(crate) fn check_invariants(&self) {
        let Self {
            segments,
            count,
            bytes,
            cold,
            // No invariants are checked for these.
            subjects: _,
            next: _,
            last_time: _,
            storage: _,
            index_requests: _,
            meter: _,
        } = self;

        let alive: usize = segments.iter().map(Segment::alive).sum();
        assert_eq!(alive as u64, *count);
        let sizes = segments
            .iter()
            .map(|segment| segment.counted_bytes(self.storage()));
        assert_eq!(sizes.sum::<u64>(), *bytes);

        let oldest = segments.iter().position(|segment| segment.alive() > 0);
        assert_eq!(segments.oldest_index(), oldest);
        for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
            assert!(segment.base <= next.base, "segments ascend by sequence");
            assert!(segment.file.is_none() || segment.number() < next.number());
            let overlap = segment.first_from(next.base);
            assert_eq!(overlap, None, "segments do not overlap");
        }

        if *count <= MESSAGES_MAX {
            segments.iter().for_each(Segment::check_invariants);
            let cold_segments = segments.iter().filter(|segment| segment.is_cold());
            cold.check_invariants(cold_segments.map(Segment::alive).sum::<usize>() as u64);
        }
    }
}
