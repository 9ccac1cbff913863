//! The subscriptions of a home in its account.

use hashbrown::HashMap;
use std::collections::{BTreeMap, VecDeque};
use trunkline_configuration::base::keyed::Keyed;

/// Names a subscription. It is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InterestId(pub u64);

/// A subscription to begin or to end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InterestChange {
    Add { id: InterestId, pattern: Box<str> },
    Remove { id: InterestId },
}

/// What a subscription is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    Requests,
    Acks,
    FlowControl,
    /// Messages for this stream.
    Messages(u32),
}

#[derive(Debug)]
pub(super) struct Interests {
    wanted: HashMap<InterestId, Wanted, Keyed>,
    /// By stream and subject.
    of_streams: BTreeMap<(u32, Box<str>), InterestId>,
    next: InterestId,
    changes: VecDeque<InterestChange>,
}

impl Interests {
    /// `domain` is the server's; empty: none.
    pub(super) fn new(domain: &str, seed: u64) -> Interests {
        let mut interests = Interests {
            wanted: HashMap::with_hasher(Keyed::with_seed(seed)),
            of_streams: BTreeMap::new(),
            next: InterestId(1),
            changes: VecDeque::new(),
        };
        for (pattern, wanted) in [
            ("$JS.API.>", Wanted::Requests),
            ("$JS.ACK.>", Wanted::Acks),
            ("$JS.FC.>", Wanted::FlowControl),
        ] {
            interests.add(pattern, wanted);
        }
        if !domain.is_empty() {
            interests.add(&format!("$JS.{domain}.API.>"), Wanted::Requests);
        }
        interests
    }

    #[inline]
    pub(super) fn get(&self, id: InterestId) -> Option<Wanted> {
        self.wanted.get(&id).copied()
    }

    pub(super) fn next_change(&mut self) -> Option<InterestChange> {
        self.changes.pop_front()
    }

    /// Replaces the subjects of a stream.
    pub(super) fn set_subjects(&mut self, stream: u32, subjects: &[String]) {
        let all = (stream, Box::default())..(stream + 1, Box::default());
        let known = self.of_streams.range(all);
        let known: Vec<_> = known
            .map(|((_, subject), id)| (subject.clone(), *id))
            .collect();
        for (subject, id) in known {
            if !subjects.iter().any(|new| **new == *subject) {
                self.of_streams.remove(&(stream, subject));
                self.wanted.remove(&id);
                self.changes.push_back(InterestChange::Remove { id });
            }
        }
        for subject in subjects {
            let place = (stream, Box::from(&**subject));
            if !self.of_streams.contains_key(&place) {
                let id = self.add(subject, Wanted::Messages(stream));
                self.of_streams.insert(place, id);
            }
        }
    }

    /// A stream gets the subscriptions of another one.
    pub(super) fn hand_over(&mut self, from: u32, to: u32) {
        let all = (from, Box::default())..(from + 1, Box::default());
        let known = self.of_streams.range(all);
        let known: Vec<_> = known.map(|(place, id)| (place.clone(), *id)).collect();
        for (place, id) in known {
            self.of_streams.remove(&place);
            self.of_streams.insert((to, place.1), id);
            self.wanted.insert(id, Wanted::Messages(to));
        }
    }

    fn add(&mut self, pattern: &str, wanted: Wanted) -> InterestId {
        let id = self.next;
        self.next.0 += 1;
        self.wanted.insert(id, wanted);
        let pattern = pattern.into();
        self.changes.push_back(InterestChange::Add { id, pattern });
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_changes_only_what_differs() {
        let mut interests = Interests::new("", 1);
        while interests.next_change().is_some() {}
        let subjects = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let (before, after): (Vec<_>, Vec<_>) = (subjects(&["a", "b"]), subjects(&["b", "c"]));
        interests.set_subjects(7, &before);
        interests.set_subjects(8, &before);
        let ids: Vec<_> = std::iter::from_fn(|| interests.next_change()).collect();
        assert_eq!(ids.len(), 4);
        interests.set_subjects(7, &after);
        let InterestChange::Add { id: removed, .. } = ids[0] else {
            panic!("it was added");
        };
        assert_eq!(
            interests.next_change(),
            Some(InterestChange::Remove { id: removed })
        );
        let added = interests.next_change();
        let Some(InterestChange::Add { id, pattern }) = added else {
            panic!("{added:?}");
        };
        assert_eq!((&*pattern, interests.next_change()), ("c", None));
        assert_eq!(
            (interests.get(id), interests.get(removed)),
            (Some(Wanted::Messages(7)), None)
        );
    }
}
