//! Intrusive doubly linked lists over the entries of a slab, with O(1) removal from the middle.
//! *Hot path.*

use trunkline_base::slab::Slab;

/// The neighbours of an entry in one list.
#[derive(Clone, Copy, Debug)]
pub(super) struct Links {
    prev: u32,
    next: u32,
}

/// An entry that can be linked into list number `LIST`. An entry can be in several lists at once.
pub(super) trait Linked<const LIST: usize> {
    fn links(&self) -> &Links;
    fn links_mut(&mut self) -> &mut Links;
}

/// The head and tail of a list.
#[derive(Debug)]
pub(super) struct SlabList<const LIST: usize> {
    first: u32,
    last: u32,
}

/// The null link. Slabs never use this key, so looking it up returns `None`.
const NONE: u32 = u32::MAX;

impl Links {
    pub(super) const UNLINKED: Links = Links {
        prev: NONE,
        next: NONE,
    };

    /// Returns the key of the next entry.
    #[inline]
    pub(super) fn next(&self) -> Option<u32> {
        (self.next != NONE).then_some(self.next)
    }
}

impl<const LIST: usize> Default for SlabList<LIST> {
    fn default() -> SlabList<LIST> {
        SlabList {
            first: NONE,
            last: NONE,
        }
    }
}

impl<const LIST: usize> SlabList<LIST> {
    #[inline]
    pub(super) fn first(&self) -> Option<u32> {
        (self.first != NONE).then_some(self.first)
    }

    #[inline]
    pub(super) fn last(&self) -> Option<u32> {
        (self.last != NONE).then_some(self.last)
    }

    /// Appends an entry, which must not already be in the list.
    #[inline]
    pub(super) fn push<T: Linked<LIST>>(&mut self, entries: &mut Slab<T>, key: u32) {
        *entries[key].links_mut() = Links {
            prev: self.last,
            next: NONE,
        };
        match entries.get_mut(self.last) {
            Some(last) => last.links_mut().next = key,
            None => self.first = key,
        }
        self.last = key;
    }

    /// Unlinks an entry, which must be in the list.
    #[inline]
    pub(super) fn remove<T: Linked<LIST>>(&mut self, entries: &mut Slab<T>, key: u32) {
        let links = *entries[key].links();
        match entries.get_mut(links.prev) {
            Some(prev) => prev.links_mut().next = links.next,
            None => self.first = links.next,
        }
        match entries.get_mut(links.next) {
            Some(next) => next.links_mut().prev = links.prev,
            None => self.last = links.prev,
        }
    }

    /// Iterates over the keys from head to tail.
    pub(super) fn iter<'a, T: Linked<LIST>>(
        &self,
        entries: &'a Slab<T>,
    ) -> impl Iterator<Item = u32> + use<'a, T, LIST> {
        std::iter::successors(self.first(), |key| entries.get(*key)?.links().next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    struct Item(Links);

    impl Linked<0> for Item {
        fn links(&self) -> &Links {
            &self.0
        }

        fn links_mut(&mut self) -> &mut Links {
            &mut self.0
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_vector(operations in proptest::collection::vec(any::<(bool, prop::sample::Index)>(), 0..60)) {
            let mut items = Slab::new();
            let mut chain = SlabList::<0>::default();
            let mut model = Vec::new();
            for (push, index) in operations {
                if push || model.is_empty() {
                    let key = items.insert(Item(Links::UNLINKED));
                    chain.push(&mut items, key);
                    model.push(key);
                } else {
                    let key = model.remove(index.index(model.len()));
                    chain.remove(&mut items, key);
                    items.remove(key);
                }
                prop_assert_eq!(chain.first(), model.first().copied());
                prop_assert_eq!(chain.last(), model.last().copied());
                prop_assert_eq!(chain.iter(&items).collect::<Vec<_>>(), model.clone());
            }
        }
    }
}
