//! A set of sequences, stored as ranges. *Off the hot path.*

use std::collections::BTreeMap;
use trunkline_log::Sequence;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SequenceSet {
    /// Maps the first sequence of each range to its last. Ranges neither overlap nor touch.
    ranges: BTreeMap<Sequence, Sequence>,
    len: u64,
}

impl SequenceSet {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the approximate memory usage, allowing for half-empty B-tree nodes.
    pub fn bytes(&self) -> usize {
        self.ranges.len() * 2 * size_of::<(Sequence, Sequence)>()
    }

    pub fn first(&self) -> Option<Sequence> {
        self.ranges.first_key_value().map(|(first, _)| *first)
    }

    pub fn contains(&self, sequence: Sequence) -> bool {
        self.range_at(sequence).is_some()
    }

    /// Whether the set contains any sequence in `first..=last`.
    #[inline]
    pub fn overlaps(&self, first: Sequence, last: Sequence) -> bool {
        self.len > 0 && (self.last_range_up_to(last)).is_some_and(|(_, end)| end >= first)
    }

    pub fn insert(&mut self, sequence: Sequence) {
        self.insert_range(sequence, sequence);
    }

    /// Inserts `first..=last`. `last` must be less than `Sequence::MAX`.
    pub fn insert_range(&mut self, first: Sequence, last: Sequence) {
        let mut first = first;
        let mut last = last;
        // Absorb every range that overlaps or touches the new one.
        while let Some((start, end)) = self.last_range_up_to(last + 1)
            && end + 1 >= first
        {
            self.remove_entry(start, end);
            first = first.min(start);
            last = last.max(end);
        }
        self.len += last - first + 1;
        self.ranges.insert(first, last);
    }

    /// Inserts unordered ranges, and leaves `ranges` empty. This is several times faster than
    /// inserting them one by one.
    pub fn insert_all(&mut self, ranges: &mut Vec<(Sequence, Sequence)>) {
        if ranges.is_empty() {
            return;
        }
        ranges.extend(self.ranges());
        ranges.sort_unstable();
        // Merge the ranges that overlap or touch.
        ranges.dedup_by(|next, previous| {
            let is_joined = next.0 <= previous.1 + 1;
            if is_joined {
                previous.1 = previous.1.max(next.1);
            }
            is_joined
        });
        self.len = ranges.iter().map(|(first, last)| last - first + 1).sum();
        self.ranges = std::mem::take(ranges).into_iter().collect();
    }

    /// Removes a sequence. Returns whether it was in the set.
    pub fn remove(&mut self, sequence: Sequence) -> bool {
        let len_before = self.len;
        self.remove_range(sequence, sequence);
        self.len < len_before
    }

    pub fn remove_range(&mut self, first: Sequence, last: Sequence) {
        while let Some((start, end)) = self.last_range_up_to(last)
            && end >= first
        {
            self.remove_entry(start, end);
            if start < first {
                self.insert_range(start, first - 1);
            }
            if end > last {
                self.insert_range(last + 1, end);
            }
        }
    }

    pub fn clear(&mut self) {
        *self = SequenceSet::default();
    }

    /// Iterates over the first and last sequence of each range, in ascending order.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Sequence, Sequence)> + '_ {
        self.ranges.iter().map(|(first, last)| (*first, *last))
    }

    fn range_at(&self, sequence: Sequence) -> Option<(Sequence, Sequence)> {
        let range = self.last_range_up_to(sequence);
        range.filter(|(_, last)| sequence <= *last)
    }

    /// Returns the last range that starts at or before `sequence`.
    fn last_range_up_to(&self, sequence: Sequence) -> Option<(Sequence, Sequence)> {
        let (first, last) = self.ranges.range(..=sequence).next_back()?;
        Some((*first, *last))
    }

    fn remove_entry(&mut self, first: Sequence, last: Sequence) {
        self.ranges.remove(&first);
        self.len -= last - first + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn ranges_are_added_together_as_one_by_one(
            ranges in proptest::collection::vec((0u64..60, 0u64..4), 0..30),
            known in 0usize..5,
        ) {
            let mut ranges: Vec<_> = ranges.iter().map(|(first, more)| (*first, first + more)).collect();
            let mut singly = SequenceSet::default();
            let mut later = ranges.split_off(known.min(ranges.len()));
            ranges.iter().for_each(|(first, last)| singly.insert_range(*first, *last));
            let mut together = singly.clone();
            later.iter().for_each(|(first, last)| singly.insert_range(*first, *last));
            together.insert_all(&mut later);
            prop_assert_eq!(together, singly);
            prop_assert!(later.is_empty());
        }

        #[test]
        fn behaves_like_a_set(operations in proptest::collection::vec((0u8..4, 0u64..30, 0u64..6), 0..120)) {
            let mut set = SequenceSet::default();
            let mut model = BTreeSet::new();
            for (kind, sequence, more) in operations {
                match kind {
                    0 => {
                        set.insert_range(sequence, sequence + more);
                        model.extend(sequence..=sequence + more);
                    }
                    1 => {
                        set.remove_range(sequence, sequence + more);
                        model.retain(|known| !(sequence..=sequence + more).contains(known));
                    }
                    2 => {
                        set.insert(sequence);
                        model.insert(sequence);
                    }
                    _ => prop_assert_eq!(set.remove(sequence), model.remove(&sequence)),
                }
                prop_assert_eq!(set.len(), model.len() as u64);
                prop_assert_eq!(set.first(), model.first().copied());
                let all = set.ranges().flat_map(|(first, last)| first..=last);
                prop_assert_eq!(all.collect::<BTreeSet<_>>(), model.clone());
                prop_assert!(model.iter().all(|sequence| set.contains(*sequence)));
                let touching = set.ranges().zip(set.ranges().skip(1));
                prop_assert!(touching.into_iter().all(|(one, next)| one.1 + 1 < next.0));
            }
        }
    }
}
