//! Tells the links of this shard of the subscriptions that begin and end. *When one does.*
//!
//! Invariants
//! - New interest of any shard is written to the links before any message that is published later.
//!   So a request never overtakes the subscription for its reply.
//! - Interest that ends on another shard is taken back only after the drain. A connection that
//!   moves ends its subscriptions on one shard and begins them on another, and the two lanes race.
//! - A line of interest is written only if it changes what the other server knows. While a link
//!   gets the list of all subscriptions, a line may come twice.

use super::links::Links;
use super::{LinkTerms, Router};
use crate::interest::{Cursor, Entry, InterestUpdate};
use crate::router::relay::interest_updates;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};

/// Ends of interest that may wait for the end of a drain. Further ones push others out.
const FADING_MAX: usize = 4096;
/// For a weight that the links were told: it differs from any other.
const UNKNOWN: u32 = u32::MAX;

/// The changes of interest that the links have not been told yet.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    /// Changes of this shard's subscriptions that the links have not been told, and whether none of
    /// these subscriptions is left.
    noted: Vec<(Change, bool)>,
    /// Interest that has ended on another shard, with the weight that the links were told last.
    fading: BTreeMap<Change, u32>,
    /// The links that have got a part of the list of all subscriptions.
    listing: BTreeSet<Slot>,
    /// A list may have told a link something else than `fading` says.
    has_listed: bool,
}

/// Subscriptions of one shard that have begun or ended.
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
            // These have no rule here.
            has_listed: _,
        } = self;
        assert!(noted.is_empty(), "own changes are told at once");
        assert!(fading.len() <= FADING_MAX);
        assert!(listing.iter().all(|slot| links.get(*slot).is_some()));
    }
}

impl Links {
    /// Whether `take_back_faded` has something to do.
    pub fn has_fading(&self) -> bool {
        !self.announcer.fading.is_empty()
    }

    /// A link is told a weight apart from the others, so it may know something else than `fading`
    /// says.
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

    /// The interest whose end the links have not been told.
    pub(super) fn fading(&self) -> impl Iterator<Item = Entry<'_>> {
        self.announcer.fading.keys().map(Change::entry)
    }

    /// Notes what this shard announces to the other shards.
    #[inline]
    pub(super) fn note(&mut self, wants: &InterestUpdate<'_>) {
        // That there are many plain subscriptions concerns the shards only.
        if self.are_concerned_by(wants) && (wants.weight <= 1 || !wants.queue.is_empty()) {
            self.announcer
                .noted
                .push((Change::of(wants), wants.weight == 0));
        }
    }

    /// Cancels the delayed end of an interest, and returns the weight that the links last got.
    fn take_fading(&mut self, change: &Change) -> Option<u32> {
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

/// Tells a link of the next pattern of this server, unless `is_skipped`. Takes it back if only
/// the permissions `before` have imported it. Returns `false` at the end.
pub fn tell_link_next(
    router: &mut Router,
    slot: Slot,
    cursor: &mut Cursor,
    before: Option<&LinkTerms>,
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

/// Takes back some interest that has ended on another shard.
pub fn take_back_faded(router: &mut Router) {
    if let Some((change, _)) = router.links.announcer.fading.pop_first() {
        router.links.moving.note_of_clients(change.entry());
        let weight = weight_on_links(router, change.entry());
        tell_links(router, change.entry(), weight);
    }
}

/// Tells the links of the changes that [`Links::note`] has noted.
#[inline]
pub(super) fn tell_links_noted(router: &mut Router) {
    while let Some((change, has_ended)) = router.links.announcer.noted.pop() {
        tell_links_own(router, &change, has_ended);
    }
}

#[inline(never)]
fn tell_links_own(router: &mut Router, change: &Change, has_ended: bool) {
    let entry = change.entry();
    router.links.moving.note_of_clients(entry);
    let holders = router.interest.ledger_weight(entry);
    router.interest.budget.charge(price::SUBSCRIPTION);
    let weight = on_link(entry, holders);
    let is_news = match router.links.take_fading(change) {
        Some(told) => told != weight,
        // Of plain subscriptions, only the first and the last one are news.
        None => !entry.queue.is_empty() || holders == u32::from(!has_ended),
    };
    if is_news {
        tell_links(router, entry, weight);
    }
}

/// The weight of the server, before it notes an announcement of another shard. `None` if that
/// concerns no link.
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

/// Tells the links what another shard has announced. `before` is [`weight_before`].
#[inline(never)]
pub(super) fn tell_links_of_peer(router: &mut Router, wants: &InterestUpdate<'_>, before: u32) {
    let change = Change::of(wants);
    router.links.moving.note_of_clients(change.entry());
    let weight = weight_on_links(router, change.entry());
    let told = router.links.take_fading(&change).unwrap_or(before);
    if told == weight {
        return;
    }
    if wants.weight > 0 {
        return tell_links(router, change.entry(), weight);
    }
    if router.links.announcer.fading.len() >= FADING_MAX {
        take_back_faded(router);
    }
    router.links.announcer.fading.insert(change, told);
}

#[inline(never)]
pub(super) fn weight_on_links(router: &mut Router, entry: Entry<'_>) -> u32 {
    router.interest.budget.charge(price::SUBSCRIPTION / 2);
    on_link(entry, router.interest.ledger_weight(entry))
}

/// Writes one line of interest to each link that has the account.
pub(super) fn tell_links(router: &mut Router, entry: Entry<'_>, weight: u32) {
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

/// An [`Interest::ledger_weight`] as links are told it: any number of plain subscriptions is 1.
///
/// [`Interest::ledger_weight`]: crate::interest::Interest::ledger_weight
fn on_link(entry: Entry<'_>, weight: u32) -> u32 {
    match entry.queue {
        b"" => weight.min(1),
        _ => weight,
    }
}
