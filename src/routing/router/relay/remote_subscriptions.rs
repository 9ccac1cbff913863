//! The subscriptions behind a link, in the interest tables of all shards. *When a subscription
//! begins or ends behind it.*
//!
//! Each shard that is prepared for links has interest tables of its own, and is a *reader*. It
//! hears of the clients of other shards as any shard does. Of their links it hears by the
//! announcements here, which arrive before any message that is published later.
//!
//! Invariant: a reader hears of a change only if it has the weight before it. A new reader gets the
//! names of a link in their order, and the changes of those that it has got.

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

/// The weights that one link has put into the interest tables, so that they can be taken out.
#[derive(Debug)]
pub struct Relayed {
    kind: LinkKind,
    origin: Arc<[u8]>,
    /// For what stream imports make of a leaf node's subscriptions. It is another origin, so that
    /// the same leaf node hears of these in the exporting account.
    origin_of_imported: Arc<[u8]>,
    weights: BTreeMap<Tagged, u32>,
    /// The readers that have all of them.
    informed: ShardSet,
    /// The readers that have those up to this one.
    catching_up: Option<(ShardSet, Tagged)>,
}

/// An account, a name and a tag. On a route, the tag is the origin. On the link of a leaf node it
/// is empty, or the pattern for which a stream import has made this one.
type Tagged = (AccountId, Name, Box<[u8]>);

/// The sources that are behind links, by their numbers in an announcement.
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

    /// All that it has, each with its tag and its weight.
    pub fn iter(&self) -> impl Iterator<Item = (Entry<'_>, &[u8], u32)> {
        let all = self.weights.iter();
        all.map(|((account, name, tag), weight)| (entry_of(*account, name), &**tag, *weight))
    }

    /// Its entries from `first` on, by account and name.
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

/// Passes on what a link has announced.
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
    share_shift(router, relayed, &key, weights, relayed.readers_of(&key));
}

/// Takes back what a link has announced, as far as the budget allows. Returns whether that was
/// all.
pub fn end_some_relayed(router: &mut Router, relayed: &mut Relayed) -> bool {
    while !relayed.weights.is_empty() {
        if router.links.owes_readers(relayed) {
            // A link that knows these names may move to a new reader, which must see them end.
            inform_readers(router, relayed);
        } else if let Some((key, before)) = relayed.weights.pop_first() {
            router.interest.budget.charge(price::OPERATION);
            share_shift(router, relayed, &key, [before, 0], relayed.readers_of(&key));
        }
        if router.interest.budget.is_spent() {
            break;
        }
    }
    relayed.weights.is_empty()
}

/// Gives new readers the next name of a link.
pub fn inform_readers(router: &mut Router, relayed: &mut Relayed) {
    router.interest.budget.charge(price::OPERATION);
    let (readers, last) = relayed.catching_up.take().unzip();
    let all = router.links.readers_for(relayed.kind);
    let readers = readers.unwrap_or_else(|| all.without(relayed.informed));
    let after = last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    match relayed.weights.range((after, Bound::Unbounded)).next() {
        Some((key, weight)) => {
            share_shift(router, relayed, key, [0, *weight], readers);
            relayed.catching_up = Some((readers, key.clone()));
        }
        None => relayed.informed = relayed.informed.union(readers),
    }
}

/// Changes a weight in the interest tables of these shards.
fn share_shift(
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

/// Follows what another shard has announced in `share_shift`.
pub(in crate::router) fn note_shift(router: &mut Router, wants: &InterestUpdate<'_>) {
    let mut facts = wants.queue;
    let [readers, source, before] = facts.numbers().expect("a shard has packed them");
    if !ShardSet::from_bits(readers).contains(router.lanes.shard()) {
        return;
    }
    let source = SOURCES[usize::try_from(source).unwrap_or(usize::MAX)];
    let origin = source.is_leaf().then(|| Arc::from(facts));
    let shift = WeightChange {
        name: wants.pattern,
        source,
        origin: origin.as_ref(),
        before: u32::try_from(before).expect("it was a weight"),
        after: wants.weight,
    };
    interest_updates::shift(router, wants.layer.account(), &shift);
}

/// Notes what a link wants, and announces it to the other shards. Returns whether the link had
/// wanted it before.
///
/// # Errors
/// If the pattern or the group is one too many.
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

/// Ends what a link has wanted, as far as the budget allows. Returns whether all has ended.
pub fn end_some_link_interest(router: &mut Router, wanted: &mut LinkInterest) -> bool {
    let Router {
        interest, lanes, ..
    } = router;
    while wanted.end_one(interest, &mut |wants| lanes.announce(wants))
        && !interest.budget.is_spent()
    {}
    wanted.is_empty()
}
