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
//!   withdrawal yet. Otherwise the old shard may simply have seen an addition first.
//! - **The interest tables** do not change, because they do not store a link's location.
//!
//! Invariant: a link's interest does not change until all shards have processed its [`Migration`].

use super::delivery::Delivering;
use super::lost_requests::LinkRequests;
use super::outbox::GateVerdict;
use super::relay::{Name, name_of};
use super::{LinkControl, Links, OpenLink, Router, Watch, link_directory, link_mail, relay};
use crate::interest::{
    Answer, Entry, Interest, InterestUpdate, LinkInterest, LinkLayer, LinkLocation,
    OwnedSubscription,
};
use crate::lanes::Move;
use crate::links::{LinkKind, Source};
use crate::router::relay::{interest_updates, reply_routes};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ShardSet, Slot};

/// For this long after a migration, other shards may still send a link's messages to its old shard
/// as well as to its new one.
const MOVE_OVERLAP: Duration = Duration::from_secs(1);
/// A link does not migrate while its pending bytes exceed its `max_pending` divided by this.
const PENDING_PART: usize = 4;

/// The links that are migrating to or from this shard.
#[derive(Debug, Default)]
pub(super) struct MovingLinks {
    all: Vec<Moving>,
    /// The new shards of links that left recently, and when that information expires.
    left_for: (ShardSet, Now),
}

#[derive(Debug)]
struct Moving {
    slot: Slot,
    kind: LinkKind,
    /// Set for a leaf node.
    account: Option<AccountId>,
    has_left: bool,
    touched: Touched,
}

/// The names for which a link may have a wrong weight, each with whether it may need to be
/// withdrawn.
#[derive(Debug, Default)]
pub struct Touched(BTreeMap<ChangedInterestKey, bool>);

/// An account and a name. On a route, leaf node subscriptions also have an origin.
type ChangedInterestKey = (AccountId, Name, Option<Arc<[u8]>>);

/// The router's state for a link, in transit to another shard.
#[derive(Debug)]
pub struct MovedLink {
    link: OpenLink,
    layer: LinkLayer,
    wishes: Vec<OwnedSubscription>,
    awaited: Option<LinkRequests>,
    /// The leaf node's implicit interest: patterns that its account accepts from it without a
    /// subscription.
    implicit: BTreeSet<Name>,
}

/// The old shard's final state for a link, sent once all other shards have processed the migration.
#[derive(Debug, Default)]
pub struct LinkMoveRemainder {
    touched: Touched,
    dropped: u64,
}

/// Notifies the other shards of a link's migration.
#[derive(Debug)]
pub struct LinkMove {
    pub moved: Move,
    pub link: Arc<OpenLink>,
    groups: Vec<OwnedSubscription>,
}

impl Touched {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, name: ChangedInterestKey, may_be_stale: bool) {
        *self.0.entry(name).or_default() |= may_be_stale;
    }
}

impl Moving {
    fn receives_client_interest(&self, account: AccountId) -> bool {
        self.kind.receives_interest_from(Source::Clients)
            && self.account.is_none_or(|own| own == account)
    }
}

impl MovingLinks {
    #[inline]
    pub(super) fn has(&self, slot: Slot) -> bool {
        self.all.iter().any(|one| one.slot == slot)
    }

    /// Whether a link's session is on its new shard, or in transit to it.
    #[inline]
    pub(super) fn has_left(&self, slot: Slot) -> bool {
        self.all.iter().any(|one| one.slot == slot && one.has_left)
    }

    /// Records a change in this server's client subscriptions for `entry`.
    #[inline]
    pub(super) fn note_of_clients(&mut self, entry: Entry<'_>) {
        for one in &mut self.all {
            if one.receives_client_interest(entry.account) {
                one.touched.add(of_clients(entry), !one.has_left);
            }
        }
    }

    /// The slots of all migrating links, for [`MovingLinks::note`].
    pub(super) fn slots(&self) -> Vec<Slot> {
        self.all.iter().map(|one| one.slot).collect()
    }

    /// Records that the interest tables changed the weight of `name` for a link.
    pub(super) fn note(&mut self, slot: Slot, name: ChangedInterestKey) {
        if let Some(one) = self.all.iter_mut().find(|one| one.slot == slot) {
            one.touched.add(name, !one.has_left);
        }
    }

    pub(super) fn end(&mut self, slot: Slot) -> Touched {
        self.take(slot).map(|one| one.touched).unwrap_or_default()
    }

    pub(super) fn check_invariants(&self, links: &Links) {
        let Self {
            all,
            // No invariant applies to this field.
            left_for: _,
        } = self;
        for one in all {
            assert!(
                links.get(one.slot).is_some(),
                "a link stays until its move is over"
            );
        }
    }

    fn take(&mut self, slot: Slot) -> Option<Moving> {
        self.all.extract_if(.., |one| one.slot == slot).next()
    }
}

impl Links {
    /// Starts recording changed names for a link.
    fn begin_move(&mut self, link: &OpenLink, has_left: bool) {
        let mut own = Moving {
            slot: link.id.slot,
            kind: link.kind,
            account: link.leaf_of().map(|(account, _)| account),
            has_left,
            touched: Touched::default(),
        };
        if !has_left {
            self.touch_fading(&mut own);
        }
        if let Some(account) = own.account.filter(|_| link.kind == LinkKind::Spoke) {
            for reply in self.reply_routes_in(account) {
                own.touched.add((account, reply, None), true);
            }
        }
        self.moving.all.push(own);
    }

    /// Marks this shard's deferred withdrawals as dirty for the link, because the other shard may
    /// already have sent them.
    fn touch_fading(&self, link: &mut Moving) {
        for entry in self.fading() {
            if link.receives_client_interest(entry.account) {
                link.touched.add(of_clients(entry), true);
            }
        }
    }
}

fn of_clients(entry: Entry<'_>) -> ChangedInterestKey {
    (entry.account, name_of(entry.pattern, entry.queue), None)
}

impl<W: Watch> Delivering<'_, W> {
    /// Whether a link is migrating, and receives this message from the other shard.
    #[inline]
    pub(super) fn is_served_elsewhere(&self, slot: Slot) -> bool {
        self.links.moving.has(slot)
            && matches!(
                self.outboxes.passage(slot),
                GateVerdict::OldShard | GateVerdict::NewShard(_)
            )
    }

    /// Whether a message without a local recipient may have been for a link that just left, and was
    /// also sent to its new shard.
    #[cold]
    pub(super) fn has_link_left(&self, answer: &Answer) -> bool {
        let (shards, until) = self.links.moving.left_for;
        self.outboxes.now() < until && answer.shards().without(shards) != answer.shards()
    }
}

impl Router {
    /// Whether the router allows a link to migrate now.
    pub fn is_link_movable(&self, slot: Slot) -> bool {
        let has_room =
            |link: &OpenLink| self.outboxes.pending(slot) <= link.terms.pending_max / PENDING_PART;
        self.links.get(slot).is_some_and(has_room) && !self.links.awaited.is_down(slot)
    }
}

/// Starts a migration on the old shard, as the link's session leaves. The link itself stays until
/// `finish_link_move`.
pub fn depart_link(router: &mut Router, slot: Slot, wanted: &LinkInterest) -> MovedLink {
    let link = router
        .links
        .get(slot)
        .expect("the caller has checked that the link exists and is movable")
        .clone();
    router.links.begin_move(&link, true);
    MovedLink {
        layer: wanted.layer(),
        wishes: wanted.wishes(&router.interest),
        awaited: router.links.awaited.take_link(slot),
        implicit: router.links.implicit_interest_of(&link),
        link,
    }
}

/// Completes a migration on the old shard, once all messages that it must deliver to the link have
/// arrived.
pub fn finish_link_move(
    router: &mut Router,
    moved: Move,
    mut wanted: LinkInterest,
) -> LinkMoveRemainder {
    let slot = moved.old_id.slot;
    let links = &mut router.links;
    let mut own = links.moving.take(slot).expect("`detach_link` has registered the migration");
    links.touch_fading(&mut own);
    let touched = own.touched;
    let (shards, until) = &mut links.moving.left_for;
    let lately = if router.now < *until {
        *shards
    } else {
        ShardSet::EMPTY
    };
    *shards = lately.union(ShardSet::only(moved.to));
    *until = router.now.after(MOVE_OVERLAP);
    let dropped = links.get(slot).map_or(0, |link| link.dropped);
    if let Some(name) = relay::remove_link(router, slot) {
        reply_routes::renew_reply_routes_on(router, name);
    }
    let interest = &mut router.interest;
    let lanes = &mut router.lanes;
    while wanted.end_one(interest, &mut plain_only(|wants| lanes.announce(wants))) {}
    LinkMoveRemainder { touched, dropped }
}

/// Handles [`LinkControl::Moved`].
pub fn note_link_move(router: &mut Router, news: &LinkMove) {
    let (old, new) = places_of(news.moved);
    let is_old_shard = old.shard == router.lanes.shard();
    for wish in &news.groups {
        let group = (wish.layer, &*wish.pattern, &*wish.queue);
        router
            .interest
            .set_linked_elsewhere(group, new, wish.weight);
        if is_old_shard {
            let announce = &mut |wants: &InterestUpdate<'_>| router.lanes.announce_change(wants);
            Interest::announce_moved_group(wish, old.slot, new.shard, announce);
        } else {
            router.interest.set_linked_elsewhere(group, old, 0);
        }
    }
    if is_old_shard {
        link_mail::mail(router, new.shard, LinkControl::Closed(old.slot));
    }
    router.links.directory.remove(old);
    link_directory::handle_link_opened(router, new.shard, Arc::clone(&news.link));
}

/// The new shard's side of a migration.
impl Router {
    /// Adopts a migrated link, and notifies all other shards. `renew` refreshes the implicit
    /// interest of a leaf node's account. Returns the link's interest.
    pub fn arrive_link(
        &mut self,
        (moved, arrival): (Move, MovedLink),
        renew: impl FnOnce(&mut Router),
    ) -> LinkInterest {
        let MovedLink {
            mut link,
            layer,
            mut wishes,
            awaited,
            implicit,
        } = arrival;
        let (old, LinkLocation { slot, .. }) = places_of(moved);
        link.id = moved.new_id;
        link.dropped = 0;
        let shared = link.for_directory();
        self.add_listed_link(link, renew);
        self.links.begin_move(&shared, false);
        if let Some((account, _)) = shared.leaf_of() {
            let own = self.links.implicit_interest_of(&shared);
            for name in own.symmetric_difference(&implicit) {
                self.links.moving.note(slot, (account, name.clone(), None));
            }
        }
        if let Some(awaited) = awaited {
            self.links.awaited.put_link(slot, awaited);
        }
        let mut wanted = LinkInterest::new(slot, layer);
        let interest = &mut self.interest;
        let lanes = &mut self.lanes;
        for wish in &wishes {
            wanted.adopt(interest, wish, &mut plain_only(|it| lanes.announce(it)));
        }
        wishes.retain(|wish| !wish.queue.is_empty());
        for wish in &wishes {
            interest.set_linked_elsewhere((wish.layer, &wish.pattern, &wish.queue), old, 0);
        }
        reply_routes::renew_reply_routes_on(self, shared.name());
        let news = Arc::new(LinkMove {
            moved,
            link: shared,
            groups: wishes,
        });
        link_mail::mail_all(self, || LinkControl::Moved(Arc::clone(&news)));
        wanted
    }
}

impl Links {
    /// Completes a migration on the new shard. Returns the names to pass to
    /// `resend_changed_interest`.
    pub fn settle_link(&mut self, slot: Slot, mut rest: LinkMoveRemainder) -> Touched {
        if let Some(link) = self.get_mut(slot) {
            link.dropped += rest.dropped;
        }
        for (name, may_be_stale) in self.moving.end(slot).0 {
            rest.touched.add(name, may_be_stale);
        }
        rest.touched
    }
}

/// Sends a link the current weight of the next name in `touched`.
pub fn resend_changed_interest(router: &mut Router, slot: Slot, touched: &mut Touched) {
    if let Some(((account, name, origin), may_be_stale)) = touched.0.pop_first() {
        interest_updates::send_weight(
            router,
            slot,
            account,
            &name,
            origin.as_deref(),
            may_be_stale,
        );
    }
}

/// A link's old and new location.
fn places_of(moved: Move) -> (LinkLocation, LinkLocation) {
    let place = |shard, slot| LinkLocation { shard, slot };
    (
        place(moved.from, moved.old_id.slot),
        place(moved.to, moved.new_id.slot),
    )
}

/// Filters out queue group announcements, because groups migrate with the [`LinkMove`].
fn plain_only(mut announce: impl FnMut(&InterestUpdate<'_>)) -> impl FnMut(&InterestUpdate<'_>) {
    move |wants| {
        if wants.queue.is_empty() {
            announce(wants);
        }
    }
}
