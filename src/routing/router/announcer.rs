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
use crate::interest::{Cursor, Entry, InterestUpdate};
use crate::router::relay::interest_updates;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};

/// Maximum number of withdrawals deferred to the end of a drain. Beyond it, each new one forces out
/// another.
const DEFERRED_WITHDRAWALS_MAX: usize = 4096;
/// A placeholder for the weight (subscription count) last sent to the links, when that is unknown.
/// It differs from every real weight, so the next one is always sent.
const UNKNOWN: u32 = u32::MAX;

/// Interest changes that have not been sent to the links yet.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    /// Pending changes to local subscriptions, each with whether no such subscription remains.
    noted: Vec<(Change, bool)>,
    /// Deferred withdrawals of interest removed on another shard, with the weight last sent to the
    /// links.
    fading: BTreeMap<Change, u32>,
    /// The links that have received only part of the subscription list.
    listing: BTreeSet<Slot>,
    /// Whether the initial subscription list may have given some link a weight that differs from
    /// the one recorded in `deferred_withdrawals`.
    has_listed: bool,
}

/// The account, pattern and queue group whose subscriptions changed on one shard.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    account: AccountId,
    pattern: Box<[u8]>,
    queue: Box<[u8]>,
}

impl Change {
    fn of(wants: &InterestUpdate<'_>) -> Change {
        Change {
            account: wants.layer.account(),
            pattern: wants.pattern.into(),
            queue: wants.queue.into(),
        }
    }

    fn entry(&self) -> Entry<'_> {
        Entry {
            account: self.account,
            pattern: &self.pattern,
            queue: &self.queue,
        }
    }
}

impl Announcer {
    pub(super) fn end_list(&mut self, slot: Slot) {
        self.listing.remove(&slot);
    }

    pub(super) fn check_invariants(&self, links: &Links) {
        let Self {
            noted,
            fading,
            listing,
            // No invariant applies to this field.
            has_listed: _,
        } = self;
        assert!(noted.is_empty(), "own changes are told at once");
        assert!(fading.len() <= DEFERRED_WITHDRAWALS_MAX);
        assert!(listing.iter().all(|slot| links.get(*slot).is_some()));
    }
}

impl Links {
    /// Whether `send_deferred_withdrawal` has something to do.
    pub fn has_deferred_withdrawals(&self) -> bool {
        !self.announcer.fading.is_empty()
    }

    /// Records that one link was sent a weight separately, so its state may differ from `fading`.
    pub(super) fn note_listed(&mut self) {
        self.announcer.has_listed = true;
    }

    pub(super) fn is_fading(&self, entry: Entry<'_>) -> bool {
        self.announcer.fading.contains_key(&Change {
            account: entry.account,
            pattern: entry.pattern.into(),
            queue: entry.queue.into(),
        })
    }

    /// The interest whose withdrawal has not been sent to the links yet.
    pub(super) fn fading(&self) -> impl Iterator<Item = Entry<'_>> {
        self.announcer.fading.keys().map(Change::entry)
    }

    /// Queues an update that this shard announces to other shards, for sending to the links too.
    #[inline]
    pub(super) fn note(&mut self, wants: &InterestUpdate<'_>) {
        // Links need to know only whether a pattern has plain subscriptions. Counts above 1 matter
        // only to other shards.
        if self.are_concerned_by(wants) && (wants.weight <= 1 || !wants.queue.is_empty()) {
            self.announcer
                .noted
                .push((Change::of(wants), wants.weight == 0));
        }
    }

    /// Cancels a deferred withdrawal, and returns the weight that was last sent to the links.
    fn take_deferred_withdrawal(&mut self, change: &Change) -> Option<u32> {
        if self.announcer.fading.is_empty() {
            self.announcer.has_listed = !self.announcer.listing.is_empty();
        }
        let told = self.announcer.fading.remove(change)?;
        Some(if self.announcer.has_listed {
            UNKNOWN
        } else {
            told
        })
    }

    #[inline]
    fn are_concerned_by(&self, wants: &InterestUpdate<'_>) -> bool {
        (!self.all.is_empty() || self.has_interest_tables()) && !wants.layer.is_links()
    }
}

/// Sends a link the next pattern of this server's subscription list, unless `is_skipped`. If the
/// link's permissions have changed so that only `old_policy` allows the pattern, withdraws it
/// instead. Returns `false` at the end.
pub fn send_next_interest(
    router: &mut Router,
    slot: Slot,
    cursor: &mut Cursor,
    before: Option<&LinkPolicy>,
    mut is_skipped: impl FnMut(Entry<'_>) -> bool,
) -> bool {
    let Router {
        interest,
        links,
        outboxes,
        ..
    } = router;
    let Some(link) = links.get(slot) else {
        return false;
    };
    let mut steps = price::OPERATION;
    let has_more = interest.walk_ledger(cursor, |entry, weight| {
        steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
        if link.terms.imports(entry.account, entry.pattern) {
            if !is_skipped(entry) {
                link.tell(entry, b"", weight, interest.accounts(), outboxes);
            }
        } else if before.is_some_and(|before| before.imports(entry.account, entry.pattern)) {
            link.tell(entry, b"", 0, interest.accounts(), outboxes);
        }
    });
    interest.budget.charge(steps);
    links.announcer.has_listed = true;
    if has_more {
        links.announcer.listing.insert(slot)
    } else {
        links.announcer.listing.remove(&slot)
    };
    has_more
}

/// Sends one deferred withdrawal of interest that was removed on another shard.
pub fn send_deferred_withdrawal(router: &mut Router) {
    if let Some((change, _)) = router.links.announcer.fading.pop_first() {
        router.links.moving.note_of_clients(change.entry());
        let weight = weight_on_links(router, change.entry());
        send_interest_to_links(router, change.entry(), weight);
    }
}

/// Sends the links the changes queued by [`Links::note`].
#[inline]
pub(super) fn flush_interest_to_links(router: &mut Router) {
    while let Some((change, has_ended)) = router.links.announcer.noted.pop() {
        propagate_local_change(router, &change, has_ended);
    }
}

#[inline(never)]
fn propagate_local_change(router: &mut Router, change: &Change, has_ended: bool) {
    let entry = change.entry();
    router.links.moving.note_of_clients(entry);
    let holders = router.interest.ledger_weight(entry);
    router.interest.budget.charge(price::SUBSCRIPTION);
    let weight = on_link(entry, holders);
    let is_news = match router.links.take_deferred_withdrawal(change) {
        Some(told) => told != weight,
        // For plain subscriptions, only adding the server's first one or removing its last one
        // changes the links' state.
        None => !entry.queue.is_empty() || holders == u32::from(!has_ended),
    };
    if is_news {
        send_interest_to_links(router, entry, weight);
    }
}

/// The server's weight before another shard's announcement is applied. `None` if no link is
/// affected.
#[inline]
pub(super) fn weight_before(router: &mut Router, wants: &InterestUpdate<'_>) -> Option<u32> {
    let entry = Entry {
        account: wants.layer.account(),
        pattern: wants.pattern,
        queue: wants.queue,
    };
    let is_concerned = router.links.are_concerned_by(wants);
    is_concerned.then(|| weight_on_links(router, entry))
}

/// Propagates another shard's announcement to the links. `before` is from [`weight_before`].
#[inline(never)]
pub(super) fn propagate_peer_change(router: &mut Router, wants: &InterestUpdate<'_>, before: u32) {
    let change = Change::of(wants);
    router.links.moving.note_of_clients(change.entry());
    let weight = weight_on_links(router, change.entry());
    let told = router
        .links
        .take_deferred_withdrawal(&change)
        .unwrap_or(before);
    if told == weight {
        return;
    }
    if wants.weight > 0 {
        return send_interest_to_links(router, change.entry(), weight);
    }
    if router.links.announcer.fading.len() >= DEFERRED_WITHDRAWALS_MAX {
        send_deferred_withdrawal(router);
    }
    router.links.announcer.fading.insert(change, told);
}

#[inline(never)]
pub(super) fn weight_on_links(router: &mut Router, entry: Entry<'_>) -> u32 {
    router.interest.budget.charge(price::SUBSCRIPTION / 2);
    on_link(entry, router.interest.ledger_weight(entry))
}

/// Writes one interest line to each link that carries the account.
pub(super) fn send_interest_to_links(router: &mut Router, entry: Entry<'_>, weight: u32) {
    let Router {
        interest,
        links,
        outboxes,
        ..
    } = router;
    for link in links
        .iter()
        .filter(|link| link.terms.imports(entry.account, entry.pattern))
    {
        link.tell(entry, b"", weight, interest.accounts(), outboxes);
    }
    let each = price::OPERATION + entry.pattern.len() / price::COPIED;
    interest.budget.charge(each * links.all.len());
    if router.links.has_interest_tables() {
        interest_updates::relay_of_clients(router, entry, weight);
    }
}

/// Converts an [`Interest::ledger_weight`] to the weight sent on links, where any number of plain
/// subscriptions is 1.
///
/// [`Interest::ledger_weight`]: crate::interest::Interest::ledger_weight
fn on_link(entry: Entry<'_>, weight: u32) -> u32 {
    match entry.queue {
        b"" => weight.min(1),
        _ => weight,
    }
}
