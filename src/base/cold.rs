//! Sorting for rarely executed code. *Control path.*
//!
//! The compiler generates a separate sort of about 6 KB for each type and comparator, which slows
//! every build. The sorts here share one compiled instance among all callers, at the cost of
//! running about three times slower.

use std::cmp::Ordering;

/// Stable sorts that share their machine code.
pub trait SortCold<T> {
    fn sort_cold_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Calls `key` once for each item.
    fn sort_cold_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);

    fn sort_cold(&mut self)
    where
        T: Ord,
    {
        self.sort_cold_by(T::cmp);
    }
}

impl<T> SortCold<T> for [T] {
    fn sort_cold_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order = sorted_indexes(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        apply_permutation(order, &mut |a, b| self.swap(a, b));
    }

    fn sort_cold_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        let order = sorted_indexes(keys.len(), &mut |a, b| keys[a].cmp(&keys[b]));
        apply_permutation(order, &mut |a, b| self.swap(a, b));
    }
}

/// Returns, for each position, the index of the item that belongs there.
#[inline(never)]
fn sorted_indexes(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Applies the permutation in place, one cycle at a time.
#[inline(never)]
fn apply_permutation(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;
        loop {
            let source = std::mem::replace(&mut order[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_order_is_that_of_a_stable_sort(items: Vec<(u8, u16)>) {
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| key % 8);
            let mut by_key = items.clone();
            by_key.sort_cold_by_key(|(key, _)| key % 8);
            prop_assert_eq!(&by_key, &expected);
            let mut compared = items;
            compared.sort_cold_by(|a, b| (a.0 % 8).cmp(&(b.0 % 8)));
            prop_assert_eq!(compared, expected);
        }
    }
}
