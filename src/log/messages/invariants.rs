//! Checks that the counts of a log add up. *In tests.*

use super::Messages;
use super::segment::Segment;

/// Larger logs would make tests slow. They get only the checks that take no pass over messages.
const MESSAGES_MAX: u64 = 256;

impl Messages {
    pub(crate) fn check_invariants(&self) {
        let sum = |of: &dyn Fn(&Segment) -> u64| self.segments.iter().map(of).sum::<u64>();
        assert_eq!(sum(&|one| one.alive() as u64), self.count);
        assert_eq!(sum(&|one| one.counted_bytes(self.storage())), self.bytes);
        let oldest = self.segments.iter().position(|one| one.alive() > 0);
        assert_eq!(self.segments.oldest(), oldest);
        for (one, next) in self.segments.iter().zip(self.segments.iter().skip(1)) {
            assert!(one.base <= next.base, "segments ascend by sequence");
            assert!(one.file.is_none() || one.number() < next.number());
            assert_eq!(one.first_from(next.base), None, "segments do not overlap");
        }
        if self.count <= MESSAGES_MAX {
            self.segments.iter().for_each(Segment::check_invariants);
        }
    }
}
