//! Replicates the subscriptions behind a link into the interest tables of all shards. *Runs when
//! the link announces a change.*
//!
//! Each shard that is prepared for links has its own interest tables, and is called a *reader*. The
//! tables hold a weight (a number of subscriptions) for each name (a pattern and an optional queue
//! group). A reader learns the subscriptions of other shards' clients as any shard does. It learns
//! those behind their links through the announcements here, which arrive before any message that is
//! published later.
//!
//! Invariant: a reader is sent a change only if it has the previous weight. A new reader is sent a
//! link's names in order, and is sent changes only for the names that it already has.

use super::interest_table::{self, InterestName, WeightChange};
use super::interest_updates::entry_of;
use super::{Links, Router, interest_updates};
use crate::interest::{AnnouncedPattern, InterestUpdate, Layer, LinkInterest, RemoteSubscription};
use crate::links::{InterestSource, LinkKind};
use crate::router::LimitExceeded;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::ids::{AccountId, ShardSet};

/// The weights that one link has added to the interest tables, kept so that they can be removed.
#[derive(Debug)]
pub struct RelayedInterest {
    kind: LinkKind,
    origin: Arc<[u8]>,
    /// The origin for interest that stream imports derive from a leaf node's subscriptions. It
    /// differs from `origin`, so that this interest is announced to the same leaf node in the
    /// exporting account.
    imported_origin: Arc<[u8]>,
    weights: BTreeMap<TaggedKey, u32>,
    /// The readers that have all of `weights`.
    synced: ShardSet,
    catching_up: Option<CatchUp>,
}

/// New readers that have only the first of a link's weights.
#[derive(Debug)]
struct CatchUp {
    readers: ShardSet,
    /// The last key that they have.
    last: TaggedKey,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TaggedKey {
    account: AccountId,
    name: InterestName,
    /// On a route, the origin. On a leaf node link, it is empty, or the pattern from which a stream
    /// import derived this one.
    tag: Box<[u8]>,
}

impl TaggedKey {
    fn new(entry: AnnouncedPattern<'_>, tag: &[u8]) -> TaggedKey {
        TaggedKey {
            account: entry.account,
            name: interest_table::interest_name(entry.pattern, entry.queue),
            tag: tag.into(),
        }
    }
}

/// The sources that are behind links, indexed by their encoding in an announcement.
const SOURCES: [InterestSource; 5] = [
    InterestSource::Route,
    InterestSource::RoutedSpoke,
    InterestSource::Spoke,
    InterestSource::Hub,
    InterestSource::Gateway,
];

impl RelayedInterest {
    pub fn new(kind: LinkKind, origin: Arc<[u8]>) -> RelayedInterest {
        RelayedInterest {
            kind,
            imported_origin: [&*origin, b"+"].concat().into(),
            origin,
            weights: BTreeMap::new(),
            synced: ShardSet::EMPTY,
            catching_up: None,
        }
    }

    /// Iterates over all entries, with their tags and weights.
    pub fn iter(&self) -> impl Iterator<Item = (AnnouncedPattern<'_>, &[u8], u32)> {
        let entries = self.weights.iter();
        entries.map(|(key, weight)| (entry_of(key.account, &key.name), &*key.tag, *weight))
    }

    /// Iterates over the entries from `first` on, sorted by account and name.
    pub fn iter_from(
        &self,
        first: AnnouncedPattern<'_>,
    ) -> impl Iterator<Item = AnnouncedPattern<'_>> + use<'_> {
        let rest = self.weights.range(TaggedKey::new(first, b"")..);
        rest.map(|(key, _)| entry_of(key.account, &key.name))
    }

    fn source_of(&self, tag: &[u8]) -> (InterestSource, Option<Arc<[u8]>>) {
        match self.kind {
            LinkKind::Route if tag.is_empty() => (InterestSource::Route, None),
            LinkKind::Route => (InterestSource::RoutedSpoke, Some(tag.into())),
            LinkKind::Spoke if tag.is_empty() => {
                (InterestSource::Spoke, Some(Arc::clone(&self.origin)))
            }
            LinkKind::Spoke => (
                InterestSource::Spoke,
                Some(Arc::clone(&self.imported_origin)),
            ),
            LinkKind::Hub => (InterestSource::Hub, Some(Arc::clone(&self.origin))),
            LinkKind::GatewayIn | LinkKind::GatewayOut => (InterestSource::Gateway, None),
        }
    }

    /// The readers that have the weight of a name.
    fn readers_of(&self, key: &TaggedKey) -> ShardSet {
        match &self.catching_up {
            Some(catch_up) if *key <= catch_up.last => self.synced.union(catch_up.readers),
            _ => self.synced,
        }
    }
}

impl Links {
    /// The shards whose interest tables need the subscriptions behind a kind of link.
    fn readers_for(&self, kind: LinkKind) -> ShardSet {
        match &self.relay {
            Some(relay) if relay.may_have_leafs || kind != LinkKind::GatewayOut => {
                self.preparation.full_pattern_shards()
            }
            _ => ShardSet::EMPTY,
        }
    }

    /// Whether `sync_readers` has something to do.
    pub fn has_unsynced_readers(&self, relayed: &RelayedInterest) -> bool {
        let unsynced = self.readers_for(relayed.kind).without(relayed.synced);
        !unsynced.is_empty() && !relayed.weights.is_empty()
    }
}

/// Applies a link's announcement to the interest tables of all readers.
pub fn relay(
    router: &mut Router,
    relayed: &mut RelayedInterest,
    entry: AnnouncedPattern<'_>,
    tag: &[u8],
    weight: u32,
) {
    if !router.links.relays() {
        return;
    }

    // A link without weights has nothing that a reader could lack.
    if relayed.weights.is_empty() {
        relayed.synced = router.links.readers_for(relayed.kind);
        relayed.catching_up = None;
    }

    let key = TaggedKey::new(entry, tag);
    let before = match weight {
        0 => relayed.weights.remove(&key),
        _ => relayed.weights.insert(key.clone(), weight),
    };
    let readers = relayed.readers_of(&key);
    broadcast_weight_change(router, relayed, &key, before.unwrap_or(0), weight, readers);
}

/// Withdraws a link's announcements, as far as the budget allows. Returns whether all are
/// withdrawn.
pub fn withdraw_relayed(router: &mut Router, relayed: &mut RelayedInterest) -> bool {
    while !relayed.weights.is_empty() {
        if router.links.has_unsynced_readers(relayed) {
            // Inform new readers first: a link that was sent these names may migrate to a new
            // reader, which must then see their removal.
            sync_readers(router, relayed);
        } else if let Some((key, before)) = relayed.weights.pop_first() {
            router.interest.budget.charge(cost::OPERATION);
            broadcast_weight_change(router, relayed, &key, before, 0, relayed.readers_of(&key));
        }
        if router.interest.budget.is_spent() {
            break;
        }
    }
    relayed.weights.is_empty()
}

/// Sends a link's next name to the new readers.
pub fn sync_readers(router: &mut Router, relayed: &mut RelayedInterest) {
    router.interest.budget.charge(cost::OPERATION);
    let catch_up = relayed.catching_up.take();
    let (readers, after) = match &catch_up {
        Some(catch_up) => (catch_up.readers, Bound::Excluded(&catch_up.last)),
        None => {
            let all_readers = router.links.readers_for(relayed.kind);
            (all_readers.without(relayed.synced), Bound::Unbounded)
        }
    };

    match relayed.weights.range((after, Bound::Unbounded)).next() {
        Some((key, weight)) => {
            broadcast_weight_change(router, relayed, key, 0, *weight, readers);
            let last = key.clone();
            relayed.catching_up = Some(CatchUp { readers, last });
        }
        None => relayed.synced = relayed.synced.union(readers),
    }
}

/// Changes a weight in the interest tables of `readers`.
fn broadcast_weight_change(
    router: &mut Router,
    relayed: &RelayedInterest,
    key: &TaggedKey,
    before: u32,
    after: u32,
    readers: ShardSet,
) {
    if before == after || readers.is_empty() {
        return;
    }
    let local_shard = router.lanes.shard();
    let (source, origin) = relayed.source_of(&key.tag);

    if readers != ShardSet::single(local_shard) {
        let source_index = SOURCES.iter().position(|candidate| *candidate == source);
        let source_index = source_index.expect("the source is a link") as u64;
        let mut encoded = Vec::new();
        encoded.put_varints(&[readers.bits(), source_index, before.into()]);
        encoded.extend_from_slice(origin.as_deref().unwrap_or_default());
        let layer = Layer::interest_table(key.account);
        let update = InterestUpdate::new(layer, &key.name, &encoded, after);
        router.lanes.announce_change(&update);
        router.interest.budget.charge(cost::SUBSCRIPTION);
    }

    if readers.contains(local_shard) {
        let change = WeightChange {
            name: &key.name,
            source,
            origin: origin.as_ref(),
            before,
            after,
        };
        interest_updates::apply_change(router, key.account, &change);
    }
}

/// Applies a change that another shard announced in `broadcast_weight_change`.
pub(in crate::router) fn apply_weight_change(router: &mut Router, update: &InterestUpdate<'_>) {
    // The update's `queue` field carries the encoded change, not a queue name.
    let mut encoded = update.queue;
    let [readers, source, before] = encoded
        .take_varints()
        .expect("the announcing shard encoded three varints");
    if !ShardSet::from_bits(readers).contains(router.lanes.shard()) {
        return;
    }

    let source = SOURCES[usize::try_from(source).unwrap_or(usize::MAX)];
    let origin = source.is_leaf().then(|| Arc::from(encoded));
    let change = WeightChange {
        name: update.pattern,
        source,
        origin: origin.as_ref(),
        before: u32::try_from(before).expect("the previous weight was encoded from a u32"),
        after: update.weight,
    };
    interest_updates::apply_change(router, update.layer.account(), &change);
}

/// Sets a link's interest, and announces it to the other shards. Returns whether the link had that
/// interest before.
///
/// # Errors
/// If the pattern or group would exceed a limit.
pub fn set_link_interest(
    router: &mut Router,
    link_interest: &mut LinkInterest,
    subscription: &RemoteSubscription<'_>,
    weight: u32,
) -> Result<bool, LimitExceeded> {
    link_interest.set_weight(&mut router.interest, subscription, weight, &mut |update| {
        router.lanes.announce(update)
    })
}

/// Removes a link's interest, as far as the budget allows. Returns whether all of it is removed.
pub fn remove_link_interest(router: &mut Router, link_interest: &mut LinkInterest) -> bool {
    let interest = &mut router.interest;
    while link_interest.remove_next(interest, &mut |update| router.lanes.announce(update)) {
        if interest.budget.is_spent() {
            break;
        }
    }
    link_interest.is_empty()
}
