//! Replicates the subscriptions behind a link into the interest tables of all shards. *Runs when
//! the link announces a change.*
//!
//! Each shard that can host links has its own interest tables, and is called a *reader*. The tables
//! hold a weight (a number of subscriptions) for each name (a pattern and an optional queue group).
//! A reader learns the subscriptions of other shards' clients as any shard does. It learns those
//! behind their links through the announcements here, which arrive before any message that is
//! published later.
//!
//! Invariant: a reader is sent a change only if it has the previous weight. A new reader is sent a
//! link's names in order, and is sent changes only for the names that it already has.

use super::interest_table::{self, Name, WeightChange};
use super::interest_updates::entry_of;
use super::{Links, Router, interest_updates};
use crate::interest::{Entry, InterestUpdate, Layer, LinkInterest, RemoteSubscription};
use crate::links::{LinkKind, Source};
use crate::router::LimitExceeded;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::codec::{Put, Take};
use trunkline_base::ids::{AccountId, ShardSet};

/// The weights that one link has added to the interest tables, kept so that they can be removed.
#[derive(Debug)]
pub struct Relayed {
    kind: LinkKind,
    origin: Arc<[u8]>,
    /// The origin for interest that stream imports derive from a leaf node's subscriptions. It
    /// differs from `origin`, so that this interest is announced to the same leaf node in the
    /// exporting account.
    origin_of_imported: Arc<[u8]>,
    weights: BTreeMap<Tagged, u32>,
    /// The readers that have all of `weights`.
    informed: ShardSet,
    /// The readers that have the weights up to and including this key.
    catching_up: Option<(ShardSet, Tagged)>,
}

/// An account, a name and a tag. On a route, the tag is the origin. On a leaf node link, it is
/// empty, or the pattern from which a stream import derived this one.
type Tagged = (AccountId, Name, Box<[u8]>);

/// The sources that are behind links, indexed by their encoding in an announcement.
const SOURCES: [Source; 5] = [
    Source::Route,
    Source::RoutedSpoke,
    Source::Spoke,
    Source::Hub,
    Source::Gateway,
];

impl Relayed {
    pub fn new(kind: LinkKind, origin: Arc<[u8]>) -> Relayed {
        Relayed {
            kind,
            origin_of_imported: [&*origin, b"+"].concat().into(),
            origin,
            weights: BTreeMap::new(),
            informed: ShardSet::EMPTY,
            catching_up: None,
        }
    }

    /// Iterates over all entries, with their tags and weights.
    pub fn iter(&self) -> impl Iterator<Item = (Entry<'_>, &[u8], u32)> {
        let all = self.weights.iter();
        all.map(|((account, name, tag), weight)| (entry_of(*account, name), &**tag, *weight))
    }

    /// Iterates over the entries from `first` on, sorted by account and name.
    pub fn iter_from(&self, first: Entry<'_>) -> impl Iterator<Item = Entry<'_>> + use<'_> {
        let name = interest_table::name_of(first.pattern, first.queue);
        let rest = self.weights.range((first.account, name, Box::default())..);
        rest.map(|((account, name, _), _)| entry_of(*account, name))
    }

    fn source_of(&self, tag: &[u8]) -> (Source, Option<Arc<[u8]>>) {
        match self.kind {
            LinkKind::Route if tag.is_empty() => (Source::Route, None),
            LinkKind::Route => (Source::RoutedSpoke, Some(tag.into())),
            LinkKind::Spoke if tag.is_empty() => (Source::Spoke, Some(Arc::clone(&self.origin))),
            LinkKind::Spoke => (Source::Spoke, Some(Arc::clone(&self.origin_of_imported))),
            LinkKind::Hub => (Source::Hub, Some(Arc::clone(&self.origin))),
            LinkKind::GatewayIn | LinkKind::GatewayOut => (Source::Gateway, None),
        }
    }

    /// The readers that have the weight of a name.
    fn readers_of(&self, key: &Tagged) -> ShardSet {
        match &self.catching_up {
            Some((readers, last)) if key <= last => self.informed.union(*readers),
            _ => self.informed,
        }
    }
}

impl Links {
    /// The shards whose interest tables need the subscriptions behind a kind of link.
    fn readers_for(&self, kind: LinkKind) -> ShardSet {
        let is_heard = |may_have_leafs| may_have_leafs || kind != LinkKind::GatewayOut;
        match &self.relay {
            Some(relay) if is_heard(relay.may_have_leafs) => self.preparation.readers(),
            _ => ShardSet::EMPTY,
        }
    }

    /// Whether `inform_readers` has something to do.
    pub fn owes_readers(&self, relayed: &Relayed) -> bool {
        let uninformed = self.readers_for(relayed.kind).without(relayed.informed);
        !uninformed.is_empty() && !relayed.weights.is_empty()
    }
}

/// Applies a link's announcement to the interest tables of all readers.
pub fn relay(
    router: &mut Router,
    relayed: &mut Relayed,
    entry: Entry<'_>,
    tag: &[u8],
    weight: u32,
) {
    if !router.links.relays() {
        return;
    }
    if relayed.weights.is_empty() {
        relayed.informed = router.links.readers_for(relayed.kind);
        relayed.catching_up = None;
    }
    let name = interest_table::name_of(entry.pattern, entry.queue);
    let key = (entry.account, name, tag.into());
    let before = match weight {
        0 => relayed.weights.remove(&key),
        _ => relayed.weights.insert(key.clone(), weight),
    };
    let weights = [before.unwrap_or(0), weight];
    broadcast_weight_change(router, relayed, &key, weights, relayed.readers_of(&key));
}

/// Withdraws a link's announcements, as far as the budget allows. Returns whether all are
/// withdrawn.
pub fn end_some_relayed(router: &mut Router, relayed: &mut Relayed) -> bool {
    while !relayed.weights.is_empty() {
        if router.links.owes_readers(relayed) {
            // Inform new readers first: a link that was sent these names may migrate to a new
            // reader, which must then see their removal.
            inform_readers(router, relayed);
        } else if let Some((key, before)) = relayed.weights.pop_first() {
            router.interest.budget.charge(price::OPERATION);
            broadcast_weight_change(router, relayed, &key, [before, 0], relayed.readers_of(&key));
        }
        if router.interest.budget.is_spent() {
            break;
        }
    }
    relayed.weights.is_empty()
}

/// Sends a link's next name to the new readers.
pub fn inform_readers(router: &mut Router, relayed: &mut Relayed) {
    router.interest.budget.charge(price::OPERATION);
    let (readers, last) = relayed.catching_up.take().unzip();
    let all = router.links.readers_for(relayed.kind);
    let readers = readers.unwrap_or_else(|| all.without(relayed.informed));
    let after = last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    match relayed.weights.range((after, Bound::Unbounded)).next() {
        Some((key, weight)) => {
            broadcast_weight_change(router, relayed, key, [0, *weight], readers);
            relayed.catching_up = Some((readers, key.clone()));
        }
        None => relayed.informed = relayed.informed.union(readers),
    }
}

/// Changes a weight in the interest tables of `readers`.
fn broadcast_weight_change(
    router: &mut Router,
    relayed: &Relayed,
    (account, name, tag): &Tagged,
    [before, after]: [u32; 2],
    readers: ShardSet,
) {
    if before == after || readers.is_empty() {
        return;
    }
    let own = router.lanes.shard();
    let (source, origin) = relayed.source_of(tag);
    if readers != ShardSet::only(own) {
        let number = SOURCES.iter().position(|one| *one == source);
        let number = number.expect("the source is a link") as u64;
        let mut facts = Vec::new();
        facts.numbers(&[readers.bits(), number, before.into()]);
        facts.extend_from_slice(origin.as_deref().unwrap_or_default());
        let wants = InterestUpdate::new(Layer::interest_table(*account), name, &facts, after);
        router.lanes.announce_change(&wants);
        router.interest.budget.charge(price::SUBSCRIPTION);
    }
    if readers.contains(own) {
        let shift = WeightChange {
            name,
            source,
            origin: origin.as_ref(),
            before,
            after,
        };
        interest_updates::shift(router, *account, &shift);
    }
}

/// Applies a change that another shard announced in `broadcast_weight_change`.
pub(in crate::router) fn apply_weight_change(router: &mut Router, wants: &InterestUpdate<'_>) {
    // The update's `queue` field carries the encoded change, not a queue name.
    let mut facts = wants.queue;
    let [readers, source, before] = facts.numbers().expect("the announcing shard encoded three varints");
    if !ShardSet::from_bits(readers).contains(router.lanes.shard()) {
        return;
    }
    let source = SOURCES[usize::try_from(source).unwrap_or(usize::MAX)];
    let origin = source.is_leaf().then(|| Arc::from(facts));
    let shift = WeightChange {
        name: wants.pattern,
        source,
        origin: origin.as_ref(),
        before: u32::try_from(before).expect("the previous weight was encoded from a u32"),
        after: wants.weight,
    };
    interest_updates::shift(router, wants.layer.account(), &shift);
}

/// Sets a link's interest, and announces it to the other shards. Returns whether the link had that
/// interest before.
///
/// # Errors
/// If the pattern or group would exceed a limit.
pub fn set_link_interest(
    router: &mut Router,
    wanted: &mut LinkInterest,
    wish: &RemoteSubscription<'_>,
    weight: u32,
) -> Result<bool, LimitExceeded> {
    let Router {
        interest, lanes, ..
    } = router;
    wanted.set(interest, wish, weight, &mut |wants| lanes.announce(wants))
}

/// Removes a link's interest, as far as the budget allows. Returns whether all of it is removed.
pub fn end_some_link_interest(router: &mut Router, wanted: &mut LinkInterest) -> bool {
    let Router {
        interest, lanes, ..
    } = router;
    while wanted.end_one(interest, &mut |wants| lanes.announce(wants))
        && !interest.budget.is_spent()
    {}
    wanted.is_empty()
}
