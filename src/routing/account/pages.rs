//! A paged copy-on-write list that shares unchanged elements with earlier versions. *Read on the
//! message path.*
//!
//! Cloning the list copies one pointer per page. Changing an element copies only its page.

use std::sync::Arc;

/// A sparse list: elements may be missing.
#[derive(Debug)]
pub(super) struct Pages<T>(Vec<Arc<Page<T>>>);

type Page<T> = [Option<Arc<T>>; PAGE_LEN];

/// Elements per page. With 2^20 accounts, a change copies 4,096 page pointers and 256 elements.
const PAGE_LEN: usize = 256;

impl<T> Pages<T> {
    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&T> {
        #[cfg(test)]
        tests::count_visit();
        self.0.get(index / PAGE_LEN)?[index % PAGE_LEN].as_deref()
    }

    pub(super) fn set(&mut self, index: usize, element: T) {
        while self.0.len() <= index / PAGE_LEN {
            self.0.push(Arc::new([const { None }; PAGE_LEN]));
        }
        let page = Arc::make_mut(&mut self.0[index / PAGE_LEN]);
        page[index % PAGE_LEN] = Some(Arc::new(element));
    }

    /// Returns an element for mutation, cloning it first if another version shares it.
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut T>
    where
        T: Clone,
    {
        // Return early for a missing element, so that its page is not copied.
        self.get(index)?;
        let page = Arc::make_mut(self.0.get_mut(index / PAGE_LEN)?);
        page[index % PAGE_LEN].as_mut().map(Arc::make_mut)
    }

    /// The elements from the index `first` on, with their indices.
    pub(super) fn iter_from(&self, first: usize) -> impl Iterator<Item = (usize, &T)> {
        let pages = self.0.iter().skip(first / PAGE_LEN);
        let elements = pages.flat_map(|page| page.iter()).skip(first % PAGE_LEN);
        let numbered = (first..).zip(elements);
        numbered.filter_map(|(index, element)| Some((index, element.as_deref()?)))
    }
}

impl<T> Clone for Pages<T> {
    fn clone(&self) -> Pages<T> {
        Pages(self.0.clone())
    }
}

impl<T> Default for Pages<T> {
    fn default() -> Pages<T> {
        Pages(Vec::new())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;
    use std::collections::BTreeMap;

    thread_local! {
        static VISITS: Cell<usize> = const { Cell::new(0) };
    }

    pub(super) fn count_visit() {
        VISITS.set(VISITS.get() + 1);
    }

    /// How many elements were read by index since the last call.
    pub(in crate::account) fn take_visits() -> usize {
        VISITS.take()
    }

    proptest! {
        #[test]
        fn a_change_leaves_earlier_versions_alone(
            changes in prop::collection::vec((0..3 * PAGE_LEN, any::<u8>()), 0..40)
        ) {
            let mut versions = vec![(Pages::default(), BTreeMap::new())];
            for (index, value) in changes {
                let (mut pages, mut expected) = versions[versions.len() - 1].clone();
                match pages.get_mut(index) {
                    Some(element) => *element = value,
                    None => pages.set(index, value),
                }
                expected.insert(index, value);
                versions.push((pages, expected));
            }
            for (pages, expected) in versions {
                let found = pages.iter_from(0).map(|(index, value)| (index, *value));
                prop_assert!(found.eq(expected.clone()));
                let found = pages.iter_from(PAGE_LEN + 1).map(|(index, _)| index);
                prop_assert!(found.eq(expected.range(PAGE_LEN + 1..).map(|(index, _)| *index)));
                prop_assert!((0..3 * PAGE_LEN).all(|index| pages.get(index) == expected.get(&index)));
            }
        }
    }
}
