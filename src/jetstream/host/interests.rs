//! The subscriptions that a frontend or a host has in its account.
//!
//! A host runs the account's streams on one shard, and receives their traffic directly: messages,
//! pull requests, direct gets and acks. The account's single frontend receives all other API
//! requests.
//!
//! Invariant: at most one of the subscriptions for requests and acks acts on any message.

use crate::interest::{InterestChange, InterestId};
use crate::stream::StreamSubscription;
use crate::stream::service::Traffic;
use hashbrown::HashMap;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::keyed::KeyedHasher;

/// Selects the [`InterestChange`] variant that adds a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InterestKind {
    Plain,
    Deliveries,
    Shared,
    System,
}

impl InterestKind {
    fn add(self, id: InterestId, pattern: Box<str>) -> InterestChange {
        match self {
            InterestKind::Plain => InterestChange::Add { id, pattern },
            InterestKind::Deliveries => InterestChange::AddForDeliveries { id, pattern },
            InterestKind::Shared => InterestChange::AddShared { id, pattern },
            InterestKind::System => InterestChange::AddInSystem { id, pattern },
        }
    }
}

/// The purpose of a stream's subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SubscriptionRole {
    /// Must be declared first, because `Interests::stream_subscriptions` starts its range here.
    Messages,
    Pulls,
    DirectGets,
    Acks,
    FlowControl,
    /// Like `Acks` and `FlowControl`, for subjects that include the domain and the account.
    AcksV2,
    FlowControlV2,
    /// Requested by the stream, for a feed (a mirror or source), a transfer (a backup or restore),
    /// dead letters or its service.
    Requested(StreamSubscription),
    /// The direct gets that a mirror serves for its origin.
    OriginGets,
    /// In a cluster: the messages of the stream's Raft group. `Requests` carries the requests for
    /// its leader, and the inquiries about publishes that a former leader has lost.
    Frames,
    Requests,
    /// In a cluster: the leader markers, which are subscriptions that advertise to other servers
    /// which subjects this leader serves.
    LeaderMarkers,
    /// In a cluster: the API requests of the account's clients, and the leaders' responses to them.
    /// Not tied to a stream.
    Frontend,
    /// In a cluster: requests that reach a former leader after its subscription has ended. The key
    /// paired with this role belongs to no stream.
    Orphans,
}

impl SubscriptionRole {
    /// The usual kind of subscription for this role. Direct gets, the frontend's requests and the
    /// markers of a leadership transfer choose their own.
    pub(super) fn kind(self) -> InterestKind {
        match self {
            Self::Frames | Self::Requests | Self::Orphans => InterestKind::System,
            Self::OriginGets | Self::LeaderMarkers => InterestKind::Shared,
            Self::Requested(StreamSubscription::Feed(_)) => InterestKind::Deliveries,
            Self::Requested(StreamSubscription::Service(subscription))
                if subscription.traffic == Traffic::Deliveries =>
            {
                InterestKind::Deliveries
            }
            _ => InterestKind::Plain,
        }
    }

    /// Whether only a host in a cluster has such a subscription.
    #[inline]
    pub(super) fn is_cluster_only(self) -> bool {
        match self {
            Self::Frames | Self::Requests | Self::LeaderMarkers => true,
            Self::Frontend | Self::Orphans => true,
            Self::Messages | Self::Pulls | Self::Requested(_) => false,
            Self::DirectGets | Self::OriginGets => false,
            Self::Acks | Self::FlowControl | Self::AcksV2 | Self::FlowControlV2 => false,
        }
    }
}

/// A set of subscriptions, each with its purpose.
#[derive(Debug)]
pub(super) struct Interests<T> {
    purposes: HashMap<InterestId, T, KeyedHasher>,
    /// Keyed by purpose and pattern.
    ids: BTreeMap<(T, Box<str>), InterestId>,
    next_id: InterestId,
    changes: VecDeque<InterestChange>,
}

/// The API subject patterns for each of `suffixes`, both without and with the domain. `domain` is
/// the server's domain, or empty for none.
pub(super) fn api_patterns(domain: &str, suffixes: &[&str]) -> Vec<String> {
    let mut patterns: Vec<_> = suffixes
        .iter()
        .map(|suffix| format!("$JS.API.{suffix}"))
        .collect();
    if !domain.is_empty() {
        patterns.extend(
            suffixes
                .iter()
                .map(|suffix| format!("$JS.{domain}.API.{suffix}")),
        );
    }
    patterns
}

/// The patterns for the direct gets of the stream `name`.
pub(super) fn direct_get_patterns(domain: &str, name: &str) -> Vec<String> {
    let get = format!("DIRECT.GET.{name}");
    api_patterns(domain, &[&get, &format!("{get}.>")])
}

impl<T: Copy + Ord> Interests<T> {
    pub(super) fn new(first: InterestId, seed: u64) -> Interests<T> {
        Interests {
            purposes: HashMap::with_hasher(KeyedHasher::with_seed(seed)),
            ids: BTreeMap::new(),
            next_id: first,
            changes: VecDeque::new(),
        }
    }

    pub(super) fn shrink(&mut self) {
        self.purposes.shrink_to_fit();
        self.changes.shrink_to_fit();
    }

    #[inline]
    pub(super) fn get(&self, id: InterestId) -> Option<T> {
        self.purposes.get(&id).copied()
    }

    #[inline]
    pub(super) fn next_change(&mut self) -> Option<InterestChange> {
        self.changes.pop_front()
    }

    /// Replaces the patterns for one purpose.
    pub(super) fn set(&mut self, purpose: T, patterns: &[String]) {
        self.set_with_kind(InterestKind::Plain, purpose, patterns);
    }

    pub(super) fn set_with_kind(&mut self, kind: InterestKind, purpose: T, patterns: &[String]) {
        let existing: Vec<_> = self
            .ids
            .range((purpose, Box::default())..)
            .take_while(|((other, _), _)| *other == purpose)
            .map(|(key, id)| (key.clone(), *id))
            .collect();
        for (key, id) in existing {
            if !patterns.iter().any(|new| **new == *key.1) {
                self.ids.remove(&key);
                self.purposes.remove(&id);
                self.changes.push_back(InterestChange::Remove { id });
            }
        }

        for pattern in patterns {
            let key = (purpose, Box::from(&**pattern));
            if !self.ids.contains_key(&key) {
                let id = self.next_id;
                let pattern = key.1.clone();
                self.next_id.0 += 1;
                self.purposes.insert(id, purpose);
                self.ids.insert(key, id);
                self.changes.push_back(kind.add(id, pattern));
            }
        }
    }

    /// Resubscribes for one purpose with a different kind. The ids stay the same, so messages in
    /// flight are still accepted.
    pub(super) fn change_kind(&mut self, kind: InterestKind, purpose: T) {
        let existing = self.ids.range((purpose, Box::default())..);
        for ((_, pattern), &id) in existing.take_while(|((other, _), _)| *other == purpose) {
            let changes = [InterestChange::Remove { id }, kind.add(id, pattern.clone())];
            self.changes.extend(changes);
        }
    }
}

impl Interests<(u32, SubscriptionRole)> {
    /// All subscriptions of one stream.
    pub(super) fn subscription_ids(&self, key: u32) -> Vec<InterestId> {
        self.stream_subscriptions(key).map(|(id, ..)| id).collect()
    }

    /// All subscriptions of one stream, with their roles and patterns.
    pub(super) fn stream_subscriptions(
        &self,
        key: u32,
    ) -> impl Iterator<Item = (InterestId, SubscriptionRole, &str)> {
        // The roles are ordered as declared, so this is the stream's lowest possible entry.
        let first = ((key, SubscriptionRole::Messages), Box::default());
        self.ids
            .range(first..)
            .take_while(move |(((other, _), _), _)| *other == key)
            .map(|(((_, role), pattern), id)| (*id, *role, &**pattern))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_changes_only_what_differs() {
        let mut interests = Interests::new(InterestId(1), 1);
        let subjects = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let before: Vec<_> = subjects(&["a", "b"]);
        let after: Vec<_> = subjects(&["b", "c"]);
        interests.set((7, SubscriptionRole::Messages), &before);
        interests.set((8, SubscriptionRole::Messages), &before);
        let ids: Vec<_> = std::iter::from_fn(|| interests.next_change()).collect();
        assert_eq!(ids.len(), 4);
        interests.set((7, SubscriptionRole::Messages), &after);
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
            (Some((7, SubscriptionRole::Messages)), None)
        );
    }
}
