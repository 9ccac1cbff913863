//! Verifies that messages arrive under the subjects that they were published to. *Hot path.*
//!
//! A stamp has no room for the subject, and a subscriber cannot derive it from the sequence. So
//! both ends sum a hash of each message's subject, publisher and sequence, and the sums are
//! compared after the run. That takes one multiplication per message, plus one per eight bytes of
//! a subject whose hash is not cached.

use serde::{Deserialize, Serialize};
use std::iter::Sum;

/// The hash of a subject, in the form in which its protocol delivers it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SubjectHash(u64);

impl SubjectHash {
    #[inline(always)]
    pub(super) fn of(subject: &[u8]) -> SubjectHash {
        let (words, rest) = subject.as_chunks::<8>();
        let mut hash = mix(subject.len() as u64);
        for word in words {
            hash = mix(hash ^ u64::from_le_bytes(*word));
        }

        // The last word overlaps the one before, or is padded.
        let last = match subject.last_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => rest
                .iter()
                .fold(0, |word, byte| (word << 8) | u64::from(*byte)),
        };
        SubjectHash(mix(hash ^ last))
    }
}

/// A digest of a set of messages and their subjects, which does not depend on their order.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct SubjectDigest {
    pub(super) messages: u64,
    sum: u64,
}

impl SubjectDigest {
    #[inline(always)]
    pub(super) fn record(&mut self, subject: SubjectHash, publisher: u16, sequence: u32) {
        let message = (u64::from(publisher) << 32) | u64::from(sequence);
        self.messages += 1;
        self.sum = self.sum.wrapping_add(mix(subject.0 ^ message));
    }

    pub(super) fn add(&mut self, other: SubjectDigest) {
        self.messages = self.messages.wrapping_add(other.messages);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// Whether a received message has changed its subject. The caller must have ruled out
    /// duplicates, so that equal counts mean equal sets. Counts differ if a loss was excused, or if
    /// one side's record has no digest.
    pub(super) fn contradicts(self, sent: SubjectDigest) -> bool {
        self.messages == sent.messages && self.sum != sent.sum
    }
}

impl Sum for SubjectDigest {
    fn sum<I: Iterator<Item = SubjectDigest>>(digests: I) -> SubjectDigest {
        let mut total = SubjectDigest::default();
        for digest in digests {
            total.add(digest);
        }
        total
    }
}

/// A folded multiplication. It is not linear, so exchanged subjects do not cancel in a sum.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "folded")]
fn mix(word: u64) -> u64 {
    let product = u128::from(word) * FACTOR;
    (product >> 64) as u64 ^ product as u64
}

/// An odd 64-bit number with about half of its bits set.
const FACTOR: u128 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(subjects: &[&[u8]]) -> SubjectDigest {
        let mut digest = SubjectDigest::default();
        for (sequence, subject) in (0..).zip(subjects) {
            digest.record(SubjectHash::of(subject), 0, sequence);
        }
        digest
    }

    #[test]
    fn each_byte_of_a_subject_counts() {
        for length in 1..40 {
            let subject = vec![b'0'; length];
            let sent = digest(&[&subject]);
            assert!(!sent.contradicts(sent));
            assert!(digest(&[&subject[1..]]).contradicts(sent));

            for index in 0..length {
                let mut changed = subject.clone();
                changed[index] = b'1';
                assert!(digest(&[&changed]).contradicts(sent), "{index} of {length}");
            }
        }
    }

    #[test]
    fn exchanged_subjects_do_not_cancel() {
        let sent = digest(&[b"a", b"b", b"b", b"a"]);
        assert!(digest(&[b"b", b"a", b"a", b"b"]).contradicts(sent));
    }

    #[test]
    fn a_record_without_a_digest_contradicts_nothing() {
        assert!(!digest(&[b"a"]).contradicts(SubjectDigest::default()));
        assert!(!SubjectDigest::default().contradicts(digest(&[b"a"])));
    }
}
