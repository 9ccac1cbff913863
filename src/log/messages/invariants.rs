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
            wanted: _,
            meter: _,
        } = self;
        let sum = |of: &dyn Fn(&Segment) -> u64| segments.iter().map(of).sum::<u64>();
        assert_eq!(sum(&|one| one.alive() as u64), *count);
        assert_eq!(sum(&|one| one.counted_bytes(self.storage())), *bytes);
        let oldest = segments.iter().position(|one| one.alive() > 0);
        assert_eq!(segments.oldest(), oldest);
        for (one, next) in segments.iter().zip(segments.iter().skip(1)) {
            assert!(one.base <= next.base, "segments ascend by sequence");
            assert!(one.file.is_none() || one.number() < next.number());
            assert_eq!(one.first_from(next.base), None, "segments do not overlap");
        }
        if *count <= MESSAGES_MAX {
            segments.iter().for_each(Segment::check_invariants);
            cold.check_invariants(sum(&|one| {
                if one.is_cold() { one.alive() as u64 } else { 0 }
            }));
        }
    }
}
