//! Propagates subscription changes to this shard's links (connections to other servers). *Runs when
//! a subscription is added or removed.*
//!
//! Invariants
//! - New interest from any shard is written to the links before any message that is published
//!   later, so a request never overtakes the subscription for its reply.
//! - Interest removed on another shard is withdrawn only at the end of the drain (the pass over the
//!   queues from other shards). A migrating connection unsubscribes on one shard and subscribes on
//!   another, and the two announcements can arrive in either order.
//! - An interest line is written only if it changes the other server's state. While a link is
//!   receiving the initial subscription list, a line may be duplicated.

use super::links::Links;
use super::{LinkPolicy, Router};
use crate::interest::{AnnouncedCursor, AnnouncedPattern, InterestUpdate};
use crate::router::relay::interest_updates;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, Slot};

/// Maximum number of withdrawals deferred to the end of a drain. Beyond it, each new one forces out
/// another.
const DEFERRED_WITHDRAWALS_MAX: usize = 4096;
/// A placeholder for the weight (subscription count) last sent to the links, when that is unknown.
/// It differs from every real weight, so the next one is always sent.
const UNKNOWN_WEIGHT: u32 = u32::MAX;

/// Interest changes that have not been sent to the links yet.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    /// Pending changes to local subscriptions.
    pending: Vec<LocalChange>,
    /// Deferred withdrawals of interest removed on another shard, with the weight last sent to the
    /// links.
    deferred_withdrawals: BTreeMap<Change, u32>,
    /// The links that have received only part of the subscription list.
    syncing_links: BTreeSet<Slot>,
    /// Whether the initial subscription list may have given some link a weight that differs from
    /// the one recorded in `deferred_withdrawals`.
    has_sent_list: bool,
}

/// A change to this shard's subscriptions.
#[derive(Debug)]
struct LocalChange {
    change: Change,
    /// Whether no such subscription remains on this shard.
    has_ended: bool,
}

/// The account, pattern and queue group whose subscriptions changed on one shard.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    account: AccountId,
    pattern: Box<[u8]>,
    queue: Box<[u8]>,
}

impl Change {
    fn new(entry: AnnouncedPattern<'_>) -> Change {
        Change {
            account: entry.account,
            pattern: entry.pattern.into(),
            queue: entry.queue.into(),
        }
    }

    fn entry(&self) -> AnnouncedPattern<'_> {
        AnnouncedPattern {
            account: self.account,
            pattern: &self.pattern,
            queue: &self.queue,
        }
    }
}

impl Announcer {
    pub(super) fn end_list(&mut self, slot: Slot) {
        self.syncing_links.remove(&slot);
    }

    pub(super) fn check_invariants(&self, links: &Links) {
        let Self {
            pending,
            deferred_withdrawals,
            syncing_links,
            // No invariant applies to this field.
            has_sent_list: _,
        } = self;
        assert!(pending.is_empty(), "own changes are told at once");
        assert!(deferred_withdrawals.len() <= DEFERRED_WITHDRAWALS_MAX);
        assert!(syncing_links.iter().all(|slot| links.get(*slot).is_some()));
    }
}

impl Links {
    /// Whether this shard has a link of any kind, to which it must pass on the announcements of
    /// other shards, or needs them for a link that is on its way.
    pub fn needs_announcements(&self) -> bool {
        !self.by_key.is_empty() || !self.moving.is_empty() || self.preparation.is_collecting()
    }

    /// Whether `send_deferred_withdrawal` has something to do.
    pub fn has_deferred_withdrawals(&self) -> bool {
        !self.announcer.deferred_withdrawals.is_empty()
    }

    /// Records that one link was sent a weight separately, so its state may differ from
    /// `deferred_withdrawals`.
    pub(super) fn mark_list_sent(&mut self) {
        self.announcer.has_sent_list = true;
    }

    pub(super) fn is_withdrawal_deferred(&self, entry: AnnouncedPattern<'_>) -> bool {
        self.announcer
            .deferred_withdrawals
            .contains_key(&Change::new(entry))
    }

    /// The interest whose withdrawal has not been sent to the links yet.
    pub(super) fn deferred_withdrawals(&self) -> impl Iterator<Item = AnnouncedPattern<'_>> {
        self.announcer
            .deferred_withdrawals
            .keys()
            .map(Change::entry)
    }

    /// Queues an update that this shard announces to other shards, for sending to the links too.
    #[inline]
    pub(super) fn queue_update(&mut self, update: &InterestUpdate<'_>) {
        // Links need to know only whether a pattern has plain subscriptions. Counts above 1 matter
        // only to other shards.
        if self.are_affected_by(update) && (update.weight <= 1 || !update.queue.is_empty()) {
            self.announcer.pending.push(LocalChange {
                change: Change::new(entry_of(update)),
                has_ended: update.weight == 0,
            });
        }
    }

    /// Cancels a deferred withdrawal, and returns the weight that was last sent to the links.
    fn take_deferred_withdrawal(&mut self, change: &Change) -> Option<u32> {
        if self.announcer.deferred_withdrawals.is_empty() {
            self.announcer.has_sent_list = !self.announcer.syncing_links.is_empty();
        }

        let sent_weight = self.announcer.deferred_withdrawals.remove(change)?;
        if self.announcer.has_sent_list {
            return Some(UNKNOWN_WEIGHT);
        }
        Some(sent_weight)
    }

    #[inline]
    fn are_affected_by(&self, update: &InterestUpdate<'_>) -> bool {
        (!self.routes.is_empty() || self.has_interest_tables()) && !update.layer.is_links()
    }
}

/// Sends a link the next pattern of this server's subscription list, unless `is_skipped`. If the
/// link's permissions have changed so that only `old_policy` allows the pattern, withdraws it
/// instead. Returns `false` at the end.
pub fn send_next_interest(
    router: &mut Router,
    slot: Slot,
    cursor: &mut AnnouncedCursor,
    old_policy: Option<&LinkPolicy>,
    mut is_skipped: impl FnMut(AnnouncedPattern<'_>) -> bool,
) -> bool {
    let interest = &mut router.interest;
    let links = &mut router.links;
    let outboxes = &mut router.outboxes;
    let Some(link) = links.get(slot) else {
        return false;
    };

    let mut steps = cost::OPERATION;
    let has_more = interest.walk_announced(cursor, |entry, weight| {
        steps += cost::LOOKUP + entry.pattern.len() / cost::COPIED_BYTES_PER_STEP;
        if link.policy.imports(entry.account, entry.pattern) {
            if !is_skipped(entry) {
                link.send_interest(entry, b"", weight, interest.accounts(), outboxes);
            }
        } else if old_policy.is_some_and(|old| old.imports(entry.account, entry.pattern)) {
            link.send_interest(entry, b"", 0, interest.accounts(), outboxes);
        }
    });
    interest.budget.charge(steps);

    links.announcer.has_sent_list = true;
    if has_more {
        links.announcer.syncing_links.insert(slot);
    } else {
        links.announcer.end_list(slot);
    }
    has_more
}

/// Sends one deferred withdrawal of interest that was removed on another shard.
pub fn send_deferred_withdrawal(router: &mut Router) {
    if let Some((change, _)) = router.links.announcer.deferred_withdrawals.pop_first() {
        router.links.moving.record_client_change(change.entry());
        let weight = weight_on_links(router, change.entry());
        send_interest_to_links(router, change.entry(), weight);
    }
}

/// Sends the links the changes queued by [`Links::queue_update`].
#[inline]
pub(super) fn flush_interest_to_links(router: &mut Router) {
    while let Some(local) = router.links.announcer.pending.pop() {
        propagate_local_change(router, &local.change, local.has_ended);
    }
}

#[inline(never)]
fn propagate_local_change(router: &mut Router, change: &Change, has_ended: bool) {
    let entry = change.entry();
    router.links.moving.record_client_change(entry);
    let total_weight = router.interest.announced_weight(entry);
    router.interest.budget.charge(cost::SUBSCRIPTION);

    let weight = to_link_weight(entry, total_weight);
    let should_send = match router.links.take_deferred_withdrawal(change) {
        Some(sent_weight) => sent_weight != weight,
        // For plain subscriptions, only adding the server's first one or removing its last one
        // changes the links' state.
        None => !entry.queue.is_empty() || total_weight == u32::from(!has_ended),
    };

    if should_send {
        send_interest_to_links(router, entry, weight);
    }
}

/// The server's weight before another shard's announcement is applied. `None` if no link is
/// affected.
#[inline]
pub(super) fn weight_before(router: &mut Router, update: &InterestUpdate<'_>) -> Option<u32> {
    let affects_links = router.links.are_affected_by(update);
    affects_links.then(|| weight_on_links(router, entry_of(update)))
}

/// Propagates another shard's announcement to the links. `old_weight` is from [`weight_before`].
#[inline(never)]
pub(super) fn propagate_peer_change(
    router: &mut Router,
    update: &InterestUpdate<'_>,
    old_weight: u32,
) {
    let change = Change::new(entry_of(update));
    router.links.moving.record_client_change(change.entry());
    let weight = weight_on_links(router, change.entry());
    let sent_weight = router
        .links
        .take_deferred_withdrawal(&change)
        .unwrap_or(old_weight);

    if sent_weight == weight {
        return;
    }
    if update.weight > 0 {
        return send_interest_to_links(router, change.entry(), weight);
    }

    // The subscriber may be migrating, so defer the withdrawal to the end of the drain.
    if router.links.announcer.deferred_withdrawals.len() >= DEFERRED_WITHDRAWALS_MAX {
        send_deferred_withdrawal(router);
    }
    let deferred = &mut router.links.announcer.deferred_withdrawals;
    deferred.insert(change, sent_weight);
}

#[inline(never)]
pub(super) fn weight_on_links(router: &mut Router, entry: AnnouncedPattern<'_>) -> u32 {
    router.interest.budget.charge(cost::SUBSCRIPTION / 2);
    to_link_weight(entry, router.interest.announced_weight(entry))
}

/// Writes one interest line to each link that carries the account.
pub(super) fn send_interest_to_links(
    router: &mut Router,
    entry: AnnouncedPattern<'_>,
    weight: u32,
) {
    let accounts = router.interest.accounts();
    for link in router.links.routes() {
        if link.policy.imports(entry.account, entry.pattern) {
            link.send_interest(entry, b"", weight, accounts, &mut router.outboxes);
        }
    }
    let cost_per_link = cost::OPERATION + entry.pattern.len() / cost::COPIED_BYTES_PER_STEP;
    router.charge(cost_per_link * router.links.routes.len());

    if router.links.has_interest_tables() {
        interest_updates::relay_client_entry(router, entry, weight);
    }
}

/// The account, pattern and queue group of an update.
#[inline]
pub(super) fn entry_of<'a>(update: &InterestUpdate<'a>) -> AnnouncedPattern<'a> {
    AnnouncedPattern {
        account: update.layer.account(),
        pattern: update.pattern,
        queue: update.queue,
    }
}

/// Converts an [`Interest::announced_weight`] to the weight sent on links, where any number of
/// plain subscriptions is 1.
///
/// [`Interest::announced_weight`]: crate::interest::Interest::announced_weight
fn to_link_weight(entry: AnnouncedPattern<'_>, weight: u32) -> u32 {
    match entry.queue {
        b"" => weight.min(1),
        _ => weight,
    }
}
