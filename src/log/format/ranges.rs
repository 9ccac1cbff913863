//! Encodes the sequences of removed messages as ranges. *Hot path.*
//!
//! The ranges in a record are sorted. Each is two varints: its distance from the end of the
//! previous range, and its length minus one. An acknowledged work queue message thus usually takes
//! two bytes, and a whole purge only a few.

use crate::Sequence;
use std::ops::RangeInclusive;
use trunkline_base::codec::{Decode, Encode};

/// The sequences removed since the last commit batch, as inclusive (first, last) pairs.
#[derive(Debug, Default)]
pub(crate) struct Ranges(Vec<(Sequence, Sequence)>);

impl Ranges {
    pub(crate) fn add(&mut self, first: Sequence, last: Sequence) {
        add_range(&mut self.0, first, last);
    }

    /// Takes all ranges, sorted and merged, omitting sequences below `from`.
    pub(crate) fn take(&mut self, from: Sequence) -> Vec<RangeInclusive<Sequence>> {
        let mut ranges = std::mem::take(&mut self.0);
        ranges.sort_unstable();

        let mut merged: Vec<RangeInclusive<Sequence>> = Vec::new();
        for (first, last) in ranges.into_iter().filter(|(_, last)| *last >= from) {
            match merged.last_mut() {
                Some(range) if range.end() + 1 >= first => {
                    *range = *range.start()..=last.max(*range.end());
                }
                _ => merged.push(first.max(from)..=last),
            }
        }
        merged
    }
}

/// Appends `first..=last` to `ranges`, or extends the last range if the two are adjacent.
#[inline]
pub(crate) fn add_range(ranges: &mut Vec<(Sequence, Sequence)>, first: Sequence, last: Sequence) {
    match ranges.last_mut() {
        Some((_, previous_last)) if *previous_last + 1 == first => *previous_last = last,
        _ => ranges.push((first, last)),
    }
}

/// Encodes sorted ranges.
pub(crate) fn encode(ranges: &[RangeInclusive<Sequence>]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut previous_end = 0;
    for range in ranges {
        out.put_varint(range.start() - previous_end);
        out.put_varint(range.end() - range.start());
        previous_end = *range.end();
    }
    out
}

/// Decodes the output of [`encode`], stopping at the first invalid range.
pub(crate) fn read(mut bytes: &[u8]) -> impl Iterator<Item = RangeInclusive<Sequence>> {
    let mut previous_end: Sequence = 0;
    std::iter::from_fn(move || {
        let first = previous_end.checked_add(bytes.take_varint()?)?;
        let last = first.checked_add(bytes.take_varint()?)?;
        previous_end = last;
        Some(first..=last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn ranges_come_back(
            added in proptest::collection::vec((1u64..1000, 0u64..5), 0..50),
            from in 0u64..300,
        ) {
            let mut ranges = Ranges::default();
            let mut model = BTreeSet::new();
            for (first, more) in added {
                ranges.add(first, first + more);
                model.extend((first..=first + more).filter(|sequence| *sequence >= from));
            }
            let bytes = encode(&ranges.take(from));
            let found: Vec<u64> = read(&bytes).flatten().collect();
            prop_assert_eq!(found, model.into_iter().collect::<Vec<_>>());
        }

        #[test]
        fn any_bytes_are_read(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(read(&bytes).count() <= bytes.len() / 2);
        }
    }

    #[test]
    fn large_numbers_come_back() {
        let bytes = encode(&[1..=u64::MAX - 1]);
        assert_eq!(read(&bytes).next(), Some(1..=u64::MAX - 1));
    }
}
