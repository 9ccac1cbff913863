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
        let sum = |measure: &dyn Fn(&Segment) -> u64| segments.iter().map(measure).sum::<u64>();
        assert_eq!(sum(&|segment| segment.alive() as u64), *count);
        assert_eq!(
            sum(&|segment| segment.counted_bytes(self.storage())),
            *bytes
        );
        let oldest = segments.iter().position(|segment| segment.alive() > 0);
        assert_eq!(segments.oldest_index(), oldest);
        for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
            assert!(segment.base <= next.base, "segments ascend by sequence");
            assert!(segment.file.is_none() || segment.number() < next.number());
            assert_eq!(
                segment.first_from(next.base),
                None,
                "segments do not overlap"
            );
        }
        if *count <= MESSAGES_MAX {
            segments.iter().for_each(Segment::check_invariants);
            cold.check_invariants(sum(&|segment| {
                if segment.is_cold() {
                    segment.alive() as u64
                } else {
                    0
                }
            }));
        }
    }
}
