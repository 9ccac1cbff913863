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
use crate::links::{LinkKey, LinkKind};
use crate::router::relay::reply_routes;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ShardId, ShardSet, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::slab::Slab;

#[derive(Debug, Default)]
pub(super) struct LinkDirectory {
    entries: Slab<DirectoryEntry>,
    by_location: KeyMap<LinkLocation, u32>,
    /// The most recently found entry. A message's sender is looked up once per recipient link.
    last_found: Cell<u32>,
    by_key: BTreeMap<LinkKey, LinkLocation>,
    /// Routes and gateways.
    routes_and_gateways: BTreeSet<LinkLocation>,
    /// Leaf nodes, by account and origin.
    leafs: BTreeSet<LeafKey>,
    /// The number of links per shard and pattern layer.
    counts: KeyMap<(ShardId, LinkLayer), usize>,
}

#[derive(Debug)]
struct DirectoryEntry {
    location: LinkLocation,
    link: Arc<OpenLink>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LeafKey {
    account: AccountId,
    origin: Arc<[u8]>,
    location: LinkLocation,
}

const FIRST_LOCATION: LinkLocation = LinkLocation {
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
    pub fn key(&self) -> LinkKey {
        let is_accepted = self.edge.as_ref().is_some_and(|edge| !edge.is_dialled);
        LinkKey {
            number: self.number,
            is_accepted_leaf: is_accepted && self.kind.is_leaf(),
        }
    }

    /// The layer that holds this link's patterns. An inbound gateway has none.
    fn layer(&self) -> Option<LinkLayer> {
        (self.kind != LinkKind::GatewayIn).then(|| layer_of(self.kind))
    }

    /// The account and the origin of a leaf node.
    pub fn leaf_identity(&self) -> Option<(AccountId, &Arc<[u8]>)> {
        let edge = self.edge.as_ref()?;
        Some((edge.account?, &edge.origin))
    }
}

impl LeafKey {
    /// `None` unless `link` is a leaf node.
    fn new(link: &OpenLink, location: LinkLocation) -> Option<LeafKey> {
        let (account, origin) = link.leaf_identity()?;
        Some(LeafKey {
            account,
            origin: Arc::clone(origin),
            location,
        })
    }
}

impl LinkDirectory {
    #[inline]
    pub(super) fn get(&self, location: LinkLocation) -> Option<&OpenLink> {
        if let Some(last) = self.entries.get(self.last_found.get())
            && last.location == location
        {
            return Some(&last.link);
        }

        let key = *self.by_location.get(location)?;
        self.last_found.set(key);
        Some(&self.entries[key].link)
    }

    /// The routes and gateways.
    pub(super) fn routes_and_gateways(&self) -> impl Iterator<Item = &OpenLink> {
        self.routes_and_gateways
            .iter()
            .filter_map(|location| self.get(*location))
    }

    pub(super) fn location_of(&self, key: LinkKey) -> Option<LinkLocation> {
        self.by_key.get(&key).copied()
    }

    /// Adds a link, or replaces its entry.
    pub(super) fn set(&mut self, shard: ShardId, link: Arc<OpenLink>) {
        let slot = link.id.slot;
        let location = LinkLocation { shard, slot };
        self.remove(location);

        self.by_key.insert(link.key(), location);
        match LeafKey::new(&link, location) {
            Some(leaf) => self.leafs.insert(leaf),
            None => self.routes_and_gateways.insert(location),
        };
        if let Some(layer) = link.layer() {
            *self.counts.get_or_default((shard, layer)) += 1;
        }

        let key = self.entries.insert(DirectoryEntry { location, link });
        self.by_location.insert(location, key);
    }

    /// Removes and returns a link.
    pub(super) fn remove(&mut self, location: LinkLocation) -> Option<Arc<OpenLink>> {
        let DirectoryEntry { link, .. } =
            self.entries.remove(self.by_location.remove(location)?)?;

        if self.location_of(link.key()) == Some(location) {
            self.by_key.remove(&link.key());
        }
        match LeafKey::new(&link, location) {
            Some(leaf) => self.leafs.remove(&leaf),
            None => self.routes_and_gateways.remove(&location),
        };
        if let Some(layer) = link.layer() {
            *self.counts.get_or_default((location.shard, layer)) -= 1;
        }
        Some(link)
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            entries,
            by_key,
            routes_and_gateways,
            leafs,
            // No invariant applies to these fields.
            by_location: _,
            last_found: _,
            counts: _,
        } = self;
        assert_eq!(routes_and_gateways.len() + leafs.len(), entries.len());
        for (key, location) in by_key {
            assert_eq!(self.get(*location).map(OpenLink::key), Some(*key));
        }
    }

    /// An account's leaf nodes, sorted by origin, starting at `first`.
    pub(super) fn leafs_from(
        &self,
        account: AccountId,
        first: Arc<[u8]>,
    ) -> impl Iterator<Item = &OpenLink> {
        let start = LeafKey {
            account,
            origin: first,
            location: FIRST_LOCATION,
        };
        self.leafs
            .range(start..)
            .take_while(move |leaf| leaf.account == account)
            .filter_map(|leaf| self.get(leaf.location))
    }
}

impl Links {
    /// Looks up a link on this shard by its key.
    pub fn find_by_key(&self, key: LinkKey) -> Option<&OpenLink> {
        self.get(*self.by_key.get(&key)?)
    }

    /// The other shard that owns a link.
    pub fn shard_of(&self, key: LinkKey) -> Option<ShardId> {
        Some(self.directory.location_of(key)?.shard)
    }

    /// The other shards that have a route or a gateway of this kind.
    pub fn other_shards_with(&self, kind: LinkKind) -> ShardSet {
        let mut shards = ShardSet::EMPTY;
        for location in &self.directory.routes_and_gateways {
            let link = self.directory.get(*location);
            if link.is_some_and(|link| link.kind == kind) {
                shards.insert(location.shard);
            }
        }
        shards
    }

    /// The routes and gateways of all shards. A migrating link may appear twice.
    pub fn peers(&self) -> impl Iterator<Item = &OpenLink> {
        let local = self.routes().chain(self.gateways());
        local.chain(self.directory.routes_and_gateways())
    }
}

/// Adds a link to this shard, and to the directories of the others.
pub fn open_link(router: &mut Router, link: OpenLink) {
    debug_assert!(
        router.links.accepts_links(),
        "a link waits until its shard is"
    );
    let slot = link.id.slot;
    router.links.add(link);
    publish_link(router, slot);
}

/// Sends a link's current policy and round-trip time to the other shards.
pub fn publish_link(router: &mut Router, slot: Slot) {
    if let Some(link) = router.links.get(slot).map(OpenLink::for_directory) {
        link_mail::broadcast_control(router, || LinkControl::Open(Arc::clone(&link)));
    }
}

/// Stops delivering to a link. The interest that it announced must still be removed separately.
pub fn close_link(router: &mut Router, slot: Slot) {
    let open_requests = &mut router.links.open_requests;
    open_requests.handle_link_closed(slot, router.now);

    if let Some(key) = relay::remove_link(router, slot) {
        link_mail::broadcast_control(router, || LinkControl::Closed(slot));
        reply_routes::refresh_link_reply_routes(router, key);
    }
}

/// Handles [`LinkControl::Open`].
pub fn handle_link_opened(router: &mut Router, shard: ShardId, link: Arc<OpenLink>) {
    router.interest.budget.charge(cost::SUBSCRIPTION);
    router.links.directory.set(shard, Arc::clone(&link));
    handle_directory_change(router, shard, &link);
}

/// Handles [`LinkControl::Closed`].
pub fn handle_link_closed(router: &mut Router, location: LinkLocation) {
    router.interest.budget.charge(cost::SUBSCRIPTION);
    if let Some(link) = router.links.directory.remove(location) {
        handle_directory_change(router, location.shard, &link);
    }
}

/// Updates dependent state after a link was added to or removed from another shard.
fn handle_directory_change(router: &mut Router, shard: ShardId, link: &OpenLink) {
    reply_routes::refresh_link_reply_routes(router, link.key());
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
            edge.announced_accounts.clear();
        }
        Arc::new(copy)
    }
}
