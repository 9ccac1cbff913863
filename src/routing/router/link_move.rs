//! Migration of links (connections to other servers) to another shard. *Per migration, not per
//! message.*
//!
//! A link migrates like a client (`shard::connection_move`): it briefly exists on both shards, and
//! the gates of its two outboxes decide which shard delivers each message. There are three
//! differences.
//!
//! - **Its queue groups** switch location atomically on each shard, with the [`Migration`]. So no
//!   shard picks the link at a location where it would not get the message.
//! - **Interest lines** are written by both shards during the migration, and each sees changes in
//!   its own order. So both record the *names* (pattern and queue group) that changed, and the new
//!   shard sends their weights (subscription counts) again afterwards. The new shard withdraws a
//!   name in only two cases: it has seen the removal itself, or the old shard has not sent the
//!   withdrawal yet. Otherwise the old shard may simply have seen an addition first. A spoke's
//!   reply routes and a leaf node's implicit interest are exceptions, and may always be withdrawn.
//! - **The interest tables** do not change, because they do not store a link's location.
//!
//! Invariant: a link's interest does not change until all shards have processed its [`Migration`].

use super::delivery::Delivering;
use super::lost_requests::LinkRequests;
use super::outbox::GateVerdict;
use super::relay::{InterestName, interest_name};
use super::{LinkControl, Links, OpenLink, Router, Watch, link_directory, link_mail, relay};
use crate::interest::{
    AnnouncedPattern, Answer, Interest, InterestUpdate, LinkInterest, LinkLayer, LinkLocation,
    OwnedSubscription,
};
use crate::lanes::Migration;
use crate::links::{InterestSource, LinkKind};
use crate::router::relay::{interest_updates, reply_routes};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ShardSet, Slot};

/// For this long after a migration, other shards may still send a link's messages to its old shard
/// as well as to its new one.
const MOVE_OVERLAP: Duration = Duration::from_secs(1);
/// A link does not migrate while its pending bytes exceed its `max_pending` divided by this.
const PENDING_DIVISOR: usize = 4;

/// The links that are migrating to or from this shard.
#[derive(Debug, Default)]
pub(super) struct MovingLinks {
    entries: Vec<MovingLink>,
    /// The new shards of links that left recently.
    recent_destinations: ShardSet,
    /// When `recent_destinations` expires.
    recent_until: MonoTime,
}

#[derive(Debug)]
struct MovingLink {
    slot: Slot,
    kind: LinkKind,
    /// Set for a leaf node.
    account: Option<AccountId>,
    side: Side,
    dirty: DirtyInterest,
}

/// This shard's role in a link's migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    OldShard,
    NewShard,
}

/// The names for which a link may have a wrong weight, each with whether it may need to be
/// withdrawn.
#[derive(Debug, Default)]
pub struct DirtyInterest(BTreeMap<ChangedInterestKey, bool>);

/// A name whose weight has changed in an account.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangedInterestKey {
    account: AccountId,
    name: InterestName,
    /// Set for the subscriptions of leaf nodes, on a route.
    origin: Option<Arc<[u8]>>,
}

/// The router's state for a link, in transit to another shard.
#[derive(Debug)]
pub struct MovedLink {
    link: OpenLink,
    layer: LinkLayer,
    subscriptions: Vec<OwnedSubscription>,
    open_requests: Option<LinkRequests>,
    /// The leaf node's implicit interest: patterns that its account accepts from it without a
    /// subscription.
    implicit: BTreeSet<InterestName>,
}

/// The old shard's final state for a link, sent once all other shards have processed the migration.
#[derive(Debug, Default)]
pub struct LinkMoveRemainder {
    dirty: DirtyInterest,
    dropped: u64,
}

/// Notifies the other shards of a link's migration.
#[derive(Debug)]
pub struct LinkMove {
    pub moved: Migration,
    pub link: Arc<OpenLink>,
    groups: Vec<OwnedSubscription>,
}

impl ChangedInterestKey {
    pub(super) fn new(account: AccountId, name: InterestName, origin: Option<Arc<[u8]>>) -> Self {
        ChangedInterestKey {
            account,
            name,
            origin,
        }
    }
}

impl DirtyInterest {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a name. Once a name may be withdrawn, it stays so.
    fn add(&mut self, key: ChangedInterestKey, may_withdraw: bool) {
        *self.0.entry(key).or_default() |= may_withdraw;
    }

    /// Adds a name that is withdrawn if its weight turns out to be 0.
    fn add_withdrawable(&mut self, key: ChangedInterestKey) {
        self.0.insert(key, true);
    }
}

impl MovingLink {
    /// Records a change that this shard has seen. A change that only the old shard has seen allows
    /// no withdrawal, because it may be an addition that has yet to reach the new shard.
    fn record_change(&mut self, key: ChangedInterestKey) {
        let may_withdraw = self.side == Side::NewShard;
        self.dirty.add(key, may_withdraw);
    }

    fn receives_client_interest(&self, account: AccountId) -> bool {
        self.kind.receives_interest_from(InterestSource::Clients)
            && self
                .account
                .is_none_or(|leaf_account| leaf_account == account)
    }
}

impl MovingLinks {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.entries.iter().any(|entry| entry.slot == slot)
    }

    /// Whether a link's session is on its new shard, or in transit to it.
    #[inline]
    pub(super) fn has_left(&self, slot: Slot) -> bool {
        self.entries
            .iter()
            .any(|entry| entry.slot == slot && entry.side == Side::OldShard)
    }

    /// Records a change in this server's client subscriptions for `entry`.
    #[inline]
    pub(super) fn record_client_change(&mut self, entry: AnnouncedPattern<'_>) {
        for moving in &mut self.entries {
            if moving.receives_client_interest(entry.account) {
                moving.record_change(client_key(entry));
            }
        }
    }

    /// The slots of all migrating links, for [`MovingLinks::record_change`].
    pub(super) fn slots(&self) -> Vec<Slot> {
        self.entries.iter().map(|entry| entry.slot).collect()
    }

    /// Records that the interest tables changed the weight of `key` for a link.
    pub(super) fn record_change(&mut self, slot: Slot, key: ChangedInterestKey) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.slot == slot) {
            entry.record_change(key);
        }
    }

    pub(super) fn take_dirty(&mut self, slot: Slot) -> DirtyInterest {
        self.take(slot).map(|entry| entry.dirty).unwrap_or_default()
    }

    pub(super) fn check_invariants(&self, links: &Links) {
        let Self {
            entries,
            // No invariant applies to these fields.
            recent_destinations: _,
            recent_until: _,
        } = self;
        for entry in entries {
            assert!(
                links.get(entry.slot).is_some(),
                "a link stays until its move is over"
            );
        }
    }

    fn take(&mut self, slot: Slot) -> Option<MovingLink> {
        self.entries
            .extract_if(.., |entry| entry.slot == slot)
            .next()
    }
}

impl Links {
    /// Starts recording changed names for a link.
    fn start_move(&mut self, link: &OpenLink, side: Side) {
        let mut moving = MovingLink {
            slot: link.id.slot,
            kind: link.kind,
            account: link.leaf_identity().map(|(account, _)| account),
            side,
            dirty: DirtyInterest::default(),
        };

        if side == Side::NewShard {
            self.mark_deferred_withdrawals(&mut moving);
        }
        if link.kind == LinkKind::Spoke
            && let Some(account) = moving.account
        {
            for reply in self.reply_routes_in(account) {
                let key = ChangedInterestKey::new(account, reply, None);
                moving.dirty.add_withdrawable(key);
            }
        }

        self.moving.entries.push(moving);
    }

    /// Marks this shard's deferred withdrawals as dirty for the link, because the other shard may
    /// already have sent them.
    fn mark_deferred_withdrawals(&self, link: &mut MovingLink) {
        for entry in self.deferred_withdrawals() {
            if link.receives_client_interest(entry.account) {
                link.dirty.add_withdrawable(client_key(entry));
            }
        }
    }
}

fn client_key(entry: AnnouncedPattern<'_>) -> ChangedInterestKey {
    let name = interest_name(entry.pattern, entry.queue);
    ChangedInterestKey::new(entry.account, name, None)
}

impl<W: Watch> Delivering<'_, W> {
    /// Whether a link is migrating, and receives this message from the other shard.
    #[inline]
    pub(super) fn is_served_by_peer(&self, slot: Slot) -> bool {
        self.links.moving.contains(slot)
            && matches!(
                self.outboxes.gate_verdict(slot),
                GateVerdict::OldShard | GateVerdict::NewShard(_)
            )
    }

    /// Whether a message without a local recipient may have been for a link that just left, and was
    /// also sent to its new shard.
    #[cold]
    pub(super) fn has_link_left(&self, answer: &Answer) -> bool {
        let moving = &self.links.moving;
        self.outboxes.now() < moving.recent_until
            && answer.shards().without(moving.recent_destinations) != answer.shards()
    }
}

impl Router {
    /// Whether the router allows a link to migrate now.
    pub fn is_link_movable(&self, slot: Slot) -> bool {
        let Some(link) = self.links.get(slot) else {
            return false;
        };
        self.outboxes.pending(slot) <= link.policy.pending_max / PENDING_DIVISOR
            && !self.links.open_requests.is_down(slot)
    }
}

/// Starts a migration on the old shard, as the link's session leaves. The link itself stays until
/// `finish_link_move`.
pub fn detach_link(router: &mut Router, slot: Slot, link_interest: &LinkInterest) -> MovedLink {
    let link = router
        .links
        .get(slot)
        .expect("the caller has checked that the link exists and is movable")
        .clone();
    router.links.start_move(&link, Side::OldShard);

    MovedLink {
        layer: link_interest.layer(),
        subscriptions: link_interest.export(&router.interest),
        open_requests: router.links.open_requests.take_link(slot),
        implicit: router.links.implicit_interest_of(&link),
        link,
    }
}

/// Completes a migration on the old shard, once all messages that it must deliver to the link have
/// arrived.
pub fn finish_link_move(
    router: &mut Router,
    moved: Migration,
    mut link_interest: LinkInterest,
) -> LinkMoveRemainder {
    let slot = moved.old_id.slot;
    let links = &mut router.links;
    let mut moving = links
        .moving
        .take(slot)
        .expect("`detach_link` has registered the migration");
    links.mark_deferred_withdrawals(&mut moving);
    let dirty = moving.dirty;

    // Other shards may keep sending the link's messages here for a while.
    if router.now >= links.moving.recent_until {
        links.moving.recent_destinations = ShardSet::EMPTY;
    }
    links.moving.recent_destinations.insert(moved.to);
    links.moving.recent_until = router.now.after(MOVE_OVERLAP);

    // Remove the link and its interest from this shard.
    let dropped = links.get(slot).map_or(0, |link| link.dropped);
    if let Some(key) = relay::remove_link(router, slot) {
        reply_routes::refresh_link_reply_routes(router, key);
    }
    let interest = &mut router.interest;
    let lanes = &mut router.lanes;
    while link_interest.remove_next(interest, &mut plain_only(|update| lanes.announce(update))) {}
    LinkMoveRemainder { dirty, dropped }
}

/// Handles [`LinkControl::Moved`].
pub fn handle_link_moved(router: &mut Router, link_move: &LinkMove) {
    let (old, new) = locations_of(link_move.moved);
    let is_old_shard = old.shard == router.lanes.shard();

    // Move the link's queue groups to its new location.
    for group in &link_move.groups {
        let key = (group.layer, &*group.pattern, &*group.queue);
        router.interest.set_peer_link_weight(key, new, group.weight);
        if is_old_shard {
            let announce = &mut |update: &InterestUpdate<'_>| router.lanes.announce_change(update);
            Interest::announce_moved_group(group, old.slot, new.shard, announce);
        } else {
            router.interest.set_peer_link_weight(key, old, 0);
        }
    }

    // Update the directories. The new shard gets no `Moved`, so the old one notifies it.
    if is_old_shard {
        link_mail::send_control(router, new.shard, LinkControl::Closed(old.slot));
    }
    router.links.directory.remove(old);
    link_directory::handle_link_opened(router, new.shard, Arc::clone(&link_move.link));
}

/// The new shard's side of a migration.
impl Router {
    /// Adopts a migrated link, and notifies all other shards. `refresh` refreshes the implicit
    /// interest of a leaf node's account. Returns the link's interest.
    pub fn adopt_link(
        &mut self,
        moved: Migration,
        arrival: MovedLink,
        refresh: impl FnOnce(&mut Router),
    ) -> LinkInterest {
        let MovedLink {
            mut link,
            layer,
            mut subscriptions,
            open_requests,
            implicit,
        } = arrival;
        let (old, LinkLocation { slot, .. }) = locations_of(moved);

        link.id = moved.new_id;
        link.dropped = 0;
        let directory_entry = link.for_directory();
        self.add_synced_link(link, refresh);
        self.links.start_move(&directory_entry, Side::NewShard);

        // The two shards may differ in an account's implicit interest, so the difference is resent.
        if let Some((account, _)) = directory_entry.leaf_identity() {
            let current = self.links.implicit_interest_of(&directory_entry);
            for name in current.symmetric_difference(&implicit) {
                let key = ChangedInterestKey::new(account, name.clone(), None);
                self.links.moving.record_change(slot, key);
            }
        }
        if let Some(open_requests) = open_requests {
            self.links.open_requests.put_link(slot, open_requests);
        }

        // Take over the link's subscriptions. Its queue groups leave the old location at once.
        let mut link_interest = LinkInterest::new(slot, layer);
        for subscription in &subscriptions {
            let announce = &mut plain_only(|update| self.lanes.announce(update));
            link_interest.adopt(&mut self.interest, subscription, announce);
        }
        subscriptions.retain(|subscription| !subscription.queue.is_empty());
        for group in &subscriptions {
            let key = (group.layer, &*group.pattern, &*group.queue);
            self.interest.set_peer_link_weight(key, old, 0);
        }
        reply_routes::refresh_link_reply_routes(self, directory_entry.key());

        let link_move = Arc::new(LinkMove {
            moved,
            link: directory_entry,
            groups: subscriptions,
        });
        link_mail::broadcast_control(self, || LinkControl::Moved(Arc::clone(&link_move)));
        link_interest
    }
}

impl Links {
    /// Completes a migration on the new shard. Returns the names to pass to
    /// `resend_changed_interest`.
    pub fn complete_link_move(
        &mut self,
        slot: Slot,
        mut remainder: LinkMoveRemainder,
    ) -> DirtyInterest {
        if let Some(link) = self.get_mut(slot) {
            link.dropped += remainder.dropped;
        }
        for (key, may_withdraw) in self.moving.take_dirty(slot).0 {
            remainder.dirty.add(key, may_withdraw);
        }
        remainder.dirty
    }
}

/// Sends a link the current weight of the next name in `dirty`.
pub fn resend_changed_interest(router: &mut Router, slot: Slot, dirty: &mut DirtyInterest) {
    if let Some((key, may_withdraw)) = dirty.0.pop_first() {
        let origin = key.origin.as_deref();
        interest_updates::send_weight(router, slot, key.account, &key.name, origin, may_withdraw);
    }
}

/// A link's old and new location.
fn locations_of(moved: Migration) -> (LinkLocation, LinkLocation) {
    let location = |shard, slot| LinkLocation { shard, slot };
    (
        location(moved.from, moved.old_id.slot),
        location(moved.to, moved.new_id.slot),
    )
}

/// Filters out queue group announcements, because groups migrate with the [`LinkMove`].
fn plain_only(mut announce: impl FnMut(&InterestUpdate<'_>)) -> impl FnMut(&InterestUpdate<'_>) {
    move |update| {
        if update.queue.is_empty() {
            announce(update);
        }
    }
}
