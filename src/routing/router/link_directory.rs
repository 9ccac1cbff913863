//! A directory of the other shards' links (connections to other servers). *Hot path: looking up the
//! link on which a message arrived.*
//!
//! Each shard has a copy of the router's state for every link. A shard needs a link's kind and
//! origin (the cluster of a leaf node) to route messages that arrived on that link. It needs the
//! link's policy to pick a queue group member.
//!
//! Invariant: a link is in a shard's directory from before its first message until after its last,
//! because directory updates and messages travel on the same lane (the queue between two shards).

use super::{LinkControl, Links, OpenLink, Router, link_mail, relay};
use crate::interest::{LinkLayer, LinkLocation};
use crate::links::{LinkKind, LinkName};
use crate::router::relay::reply_routes;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, ShardId, ShardSet, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::slab::Slab;

#[derive(Debug, Default)]
pub(super) struct Directory {
    all: Slab<(LinkLocation, Arc<OpenLink>)>,
    by_place: KeyMap<LinkLocation, u32>,
    /// The most recently found entry. A message's sender is looked up once per recipient link.
    last: Cell<u32>,
    named: BTreeMap<LinkName, LinkLocation>,
    /// Routes and gateways.
    peers: BTreeSet<LinkLocation>,
    /// Leaf nodes, by account and origin.
    leafs: BTreeSet<(AccountId, Arc<[u8]>, LinkLocation)>,
    /// The number of links per shard and pattern layer.
    counts: KeyMap<(ShardId, LinkLayer), usize>,
}

const FIRST_PLACE: LinkLocation = LinkLocation {
    shard: ShardId(0),
    slot: Slot(0),
};

/// The layer that holds the patterns behind a kind of link.
pub fn layer_of(kind: LinkKind) -> LinkLayer {
    match kind {
        LinkKind::Route | LinkKind::Hub => LinkLayer::RoutesAndHubs,
        LinkKind::GatewayIn | LinkKind::GatewayOut => LinkLayer::Gateways,
        LinkKind::Spoke => LinkLayer::Spokes,
    }
}

impl OpenLink {
    pub fn name(&self) -> LinkName {
        let is_accepted = self.edge.as_ref().is_some_and(|edge| !edge.is_dialled);
        LinkName {
            number: self.number,
            is_accepted_leaf: is_accepted && self.kind.is_leaf(),
        }
    }

    /// The layer that holds this link's patterns. An inbound gateway has none.
    fn layer(&self) -> Option<LinkLayer> {
        (self.kind != LinkKind::GatewayIn).then(|| layer_of(self.kind))
    }

    /// The account and the origin of a leaf node.
    pub fn leaf_of(&self) -> Option<(AccountId, &Arc<[u8]>)> {
        let edge = self.edge.as_ref()?;
        Some((edge.account?, &edge.origin))
    }
}

impl Directory {
    #[inline]
    pub(super) fn get(&self, place: LinkLocation) -> Option<&OpenLink> {
        match self.all.get(self.last.get()) {
            Some((last, link)) if *last == place => Some(link),
            _ => {
                let key = *self.by_place.get(place)?;
                self.last.set(key);
                Some(&self.all[key].1)
            }
        }
    }

    pub(super) fn place_of(&self, name: LinkName) -> Option<LinkLocation> {
        self.named.get(&name).copied()
    }

    /// Adds a link, or replaces its entry.
    pub(super) fn set(&mut self, shard: ShardId, link: Arc<OpenLink>) {
        let slot = link.id.slot;
        let place = LinkLocation { shard, slot };
        self.remove(place);
        self.named.insert(link.name(), place);
        match link.leaf_of() {
            Some((account, origin)) => self.leafs.insert((account, Arc::clone(origin), place)),
            None => self.peers.insert(place),
        };
        if let Some(layer) = link.layer() {
            *self.counts.get_or_default((shard, layer)) += 1;
        }
        let key = self.all.insert((place, link));
        self.by_place.insert(place, key);
    }

    /// Removes and returns a link.
    pub(super) fn remove(&mut self, place: LinkLocation) -> Option<Arc<OpenLink>> {
        let (_, link) = self.all.remove(self.by_place.remove(place)?)?;
        if self.place_of(link.name()) == Some(place) {
            self.named.remove(&link.name());
        }
        match link.leaf_of() {
            Some((account, origin)) => self.leafs.remove(&(account, Arc::clone(origin), place)),
            None => self.peers.remove(&place),
        };
        if let Some(layer) = link.layer() {
            *self.counts.get_or_default((place.shard, layer)) -= 1;
        }
        Some(link)
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            all,
            named,
            peers,
            leafs,
            // No invariant applies to these fields.
            by_place: _,
            last: _,
            counts: _,
        } = self;
        assert_eq!(peers.len() + leafs.len(), all.len());
        for (name, place) in named {
            assert_eq!(self.get(*place).map(OpenLink::name), Some(*name));
        }
    }

    /// The routes and gateways.
    pub(super) fn peers(&self) -> impl Iterator<Item = &OpenLink> {
        self.peers.iter().filter_map(|place| self.get(*place))
    }

    /// An account's leaf nodes, sorted by origin, starting at `first`.
    pub(super) fn leafs_from(
        &self,
        account: AccountId,
        first: Arc<[u8]>,
    ) -> impl Iterator<Item = &OpenLink> {
        let later = self.leafs.range((account, first, FIRST_PLACE)..);
        let own = later.take_while(move |(other, ..)| *other == account);
        own.filter_map(|(.., place)| self.get(*place))
    }
}

impl Links {
    /// Looks up a link on this shard by its key.
    pub fn named(&self, name: LinkName) -> Option<&OpenLink> {
        self.get(*self.named.get(&name)?)
    }

    /// The other shard that owns a link.
    pub fn shard_of(&self, name: LinkName) -> Option<ShardId> {
        Some(self.directory.place_of(name)?.shard)
    }

    /// The other shards that have a route or a gateway of this kind.
    pub fn other_shards_with(&self, kind: LinkKind) -> ShardSet {
        let has_kind =
            |at: &&LinkLocation| self.directory.get(**at).is_some_and(|it| it.kind == kind);
        let places = self.directory.peers.iter().filter(has_kind);
        places.fold(ShardSet::EMPTY, |all, at| {
            all.union(ShardSet::only(at.shard))
        })
    }

    /// The routes and gateways of all shards. A migrating link may appear twice.
    pub fn peers(&self) -> impl Iterator<Item = &OpenLink> {
        let own = self.iter().chain(self.gateways());
        own.chain(self.directory.peers())
    }
}

/// Adds a link to this shard, and to the directories of the others.
pub fn open_link(router: &mut Router, link: OpenLink) {
    debug_assert!(
        router.links.takes_links(),
        "a link waits until its shard is"
    );
    let slot = link.id.slot;
    router.links.add(link);
    share_link(router, slot);
}

/// Sends a link's current policy and round-trip time to the other shards.
pub fn share_link(router: &mut Router, slot: Slot) {
    if let Some(link) = router.links.get(slot).map(OpenLink::for_directory) {
        link_mail::mail_all(router, || LinkControl::Open(Arc::clone(&link)));
    }
}

/// Stops delivering to a link. The interest that it announced must still be removed separately.
pub fn close_link(router: &mut Router, slot: Slot) {
    router.links.awaited.end_link(slot, router.now);
    if let Some(name) = relay::remove_link(router, slot) {
        link_mail::mail_all(router, || LinkControl::Closed(slot));
        reply_routes::renew_reply_routes_on(router, name);
    }
}

/// Handles [`LinkControl::Open`].
pub fn handle_link_opened(router: &mut Router, shard: ShardId, link: Arc<OpenLink>) {
    router.interest.budget.charge(price::SUBSCRIPTION);
    router.links.directory.set(shard, Arc::clone(&link));
    follow_directory(router, shard, &link);
}

/// Handles [`LinkControl::Closed`].
pub fn handle_link_closed(router: &mut Router, place: LinkLocation) {
    router.interest.budget.charge(price::SUBSCRIPTION);
    if let Some(link) = router.links.directory.remove(place) {
        follow_directory(router, place.shard, &link);
    }
}

/// Updates dependent state after a link was added to or removed from another shard.
fn follow_directory(router: &mut Router, shard: ShardId, link: &OpenLink) {
    reply_routes::renew_reply_routes_on(router, link.name());
    if let Some(layer) = link.layer() {
        let count = router.links.directory.counts.get((shard, layer));
        let has_links = count.is_some_and(|count| *count > 0);
        router.interest.set_has_links(shard, layer, has_links);
    }
}

impl OpenLink {
    pub(super) fn for_directory(&self) -> Arc<OpenLink> {
        let mut copy = self.clone();
        if let Some(edge) = &mut copy.edge {
            edge.begun.clear();
        }
        Arc::new(copy)
    }
}
