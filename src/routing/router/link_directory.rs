//! The links of the other shards. *Hot path: the link that has brought a message.*
//!
//! Each shard has a copy of what the router knows of every link. It needs the kind and the origin
//! of a link for the messages that have come on it, and its terms to pick a member of a queue
//! group.
//!
//! Invariant: a link is in a shard's directory from before its first message until after its last
//! one, because both travel on the same lane.

use super::announcer::Announcer;
use super::relay::ReplyRouter;
use super::{LinkMail, Links, OpenLink, Outboxes, Router};
use crate::interest::{Interest, LinkLayer, LinkPlace};
use crate::lanes::Lanes;
use crate::links::{LinkKind, LinkName};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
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

/// Opens and closes the links of this shard, and keeps its directory equal to those of the others.
#[derive(Debug)]
pub struct LinkRegistry<'a> {
    pub(super) interest: &'a mut Interest,
    pub(super) links: &'a mut Links,
    pub(super) lanes: &'a mut Lanes,
    pub(super) outboxes: &'a mut Outboxes,
    pub(super) now: Now,
}

impl Router {
    #[inline]
    pub fn link_registry(&mut self) -> LinkRegistry<'_> {
        LinkRegistry {
            interest: &mut self.interest,
            links: &mut self.links,
            lanes: &mut self.lanes,
            outboxes: &mut self.outboxes,
            now: self.now,
        }
    }
}

impl LinkRegistry<'_> {
    #[inline]
    fn reply_router(&mut self) -> ReplyRouter<'_> {
        ReplyRouter {
            interest: self.interest,
            links: self.links,
            lanes: self.lanes,
            outboxes: self.outboxes,
            now: self.now,
        }
    }

    #[inline]
    pub(super) fn announcer(&mut self) -> Announcer<'_> {
        Announcer {
            interest: self.interest,
            links: self.links,
            outboxes: self.outboxes,
            now: self.now,
        }
    }

    /// Adds a link to this shard, and to the directories of the others.
    pub fn open_link(&mut self, link: OpenLink) {
        debug_assert!(self.links.takes_links(), "a link waits until its shard is");
        let slot = link.id.slot;
        self.links.add(link);
        self.share_link(slot);
    }

    /// Gives the other shards the present terms and round trip of a link.
    pub fn share_link(&mut self, slot: Slot) {
        if let Some(link) = self.links.get(slot).map(OpenLink::for_directory) {
            self.mail_all(|| LinkMail::Open(Arc::clone(&link)));
        }
    }

    /// The link gets nothing more. What it has announced still has to end.
    pub fn close_link(&mut self, slot: Slot) {
        self.links.awaited.end_link(slot, self.now);
        if let Some(name) = self.remove_link(slot) {
            self.mail_all(|| LinkMail::Closed(slot));
            self.reply_router().renew_reply_routes_on(name);
        }
    }

    /// Follows [`LinkMail::Open`].
    pub fn note_open_link(&mut self, shard: ShardId, link: Arc<OpenLink>) {
        self.interest.budget.charge(price::SUBSCRIPTION);
        self.links.directory.set(shard, Arc::clone(&link));
        self.follow_directory(shard, &link);
    }

    /// Follows [`LinkMail::Closed`].
    pub fn note_closed_link(&mut self, place: LinkPlace) {
        self.interest.budget.charge(price::SUBSCRIPTION);
        if let Some(link) = self.links.directory.remove(place) {
            self.follow_directory(place.shard, &link);
        }
    }

    /// A link has come to another shard, or is not there any more.
    fn follow_directory(&mut self, shard: ShardId, link: &OpenLink) {
        self.reply_router().renew_reply_routes_on(link.name());
        if let Some(layer) = link.layer() {
            let count = self.links.directory.counts.get((shard, layer));
            let has_links = count.is_some_and(|count| *count > 0);
            self.interest.set_has_links(shard, layer, has_links);
        }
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
