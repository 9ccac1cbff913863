//! The links of the other shards. *Hot path: the link that has brought a message.*
//!
//! Each shard has a copy of what the router knows of every link. It needs the kind and the origin
//! of a link for the messages that have come on it, and its terms to pick a member of a queue
//! group.
//!
//! Invariant: a link is in a shard's directory from before its first message until after its last
//! one, because both travel on the same lane.

use super::{LinkMail, Links, OpenLink, Router, link_mail, relay};
use crate::interest::{LinkLayer, LinkPlace};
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
    all: Slab<(LinkPlace, Arc<OpenLink>)>,
    by_place: KeyMap<LinkPlace, u32>,
    /// The entry that was found last. A message asks for its sender once for each link.
    last: Cell<u32>,
    named: BTreeMap<LinkName, LinkPlace>,
    /// Routes and gateways.
    peers: BTreeSet<LinkPlace>,
    /// Leaf nodes, by account and origin.
    leafs: BTreeSet<(AccountId, Arc<[u8]>, LinkPlace)>,
    /// How many links each shard has in each layer of patterns.
    counts: KeyMap<(ShardId, LinkLayer), usize>,
}

const FIRST_PLACE: LinkPlace = LinkPlace {
    shard: ShardId(0),
    slot: Slot(0),
};

/// The layer of the patterns behind a kind of link.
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

    /// The layer of the patterns behind it. An inbound gateway has none.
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
    pub(super) fn get(&self, place: LinkPlace) -> Option<&OpenLink> {
        match self.all.get(self.last.get()) {
            Some((last, link)) if *last == place => Some(link),
            _ => {
                let key = *self.by_place.get(place)?;
                self.last.set(key);
                Some(&self.all[key].1)
            }
        }
    }

    pub(super) fn place_of(&self, name: LinkName) -> Option<LinkPlace> {
        self.named.get(&name).copied()
    }

    /// Adds a link, or replaces what is known of it.
    pub(super) fn set(&mut self, shard: ShardId, link: Arc<OpenLink>) {
        let slot = link.id.slot;
        let place = LinkPlace { shard, slot };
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

    /// Returns the link, if there was one.
    pub(super) fn remove(&mut self, place: LinkPlace) -> Option<Arc<OpenLink>> {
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
            // These have no rule here.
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

    /// The leaf nodes of an account, in the order of their origins, from `first` on.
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
    /// The link of this shard with a name.
    pub fn named(&self, name: LinkName) -> Option<&OpenLink> {
        self.get(*self.named.get(&name)?)
    }

    /// The other shard that has a link.
    pub fn shard_of(&self, name: LinkName) -> Option<ShardId> {
        Some(self.directory.place_of(name)?.shard)
    }

    /// The other shards that have a route or a gateway of this kind.
    pub fn other_shards_with(&self, kind: LinkKind) -> ShardSet {
        let has_kind = |at: &&LinkPlace| self.directory.get(**at).is_some_and(|it| it.kind == kind);
        let places = self.directory.peers.iter().filter(has_kind);
        places.fold(ShardSet::EMPTY, |all, at| {
            all.union(ShardSet::only(at.shard))
        })
    }

    /// The routes and gateways of all shards. One that is moving may come twice.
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

/// Gives the other shards the present terms and round trip of a link.
pub fn share_link(router: &mut Router, slot: Slot) {
    if let Some(link) = router.links.get(slot).map(OpenLink::for_directory) {
        link_mail::mail_all(router, || LinkMail::Open(Arc::clone(&link)));
    }
}

/// The link gets nothing more. What it has announced still has to end.
pub fn close_link(router: &mut Router, slot: Slot) {
    router.links.awaited.end_link(slot, router.now);
    if let Some(name) = relay::remove_link(router, slot) {
        link_mail::mail_all(router, || LinkMail::Closed(slot));
        reply_routes::renew_reply_routes_on(router, name);
    }
}

/// Follows [`LinkMail::Open`].
pub fn note_open_link(router: &mut Router, shard: ShardId, link: Arc<OpenLink>) {
    router.interest.budget.charge(price::SUBSCRIPTION);
    router.links.directory.set(shard, Arc::clone(&link));
    follow_directory(router, shard, &link);
}

/// Follows [`LinkMail::Closed`].
pub fn note_closed_link(router: &mut Router, place: LinkPlace) {
    router.interest.budget.charge(price::SUBSCRIPTION);
    if let Some(link) = router.links.directory.remove(place) {
        follow_directory(router, place.shard, &link);
    }
}

/// A link has come to another shard, or is not there any more.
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
