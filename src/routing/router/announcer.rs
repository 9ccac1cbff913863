//! Tells the links of this shard of the subscriptions that begin and end. *When one does.*
//!
//! Invariants
//! - New interest of any shard is written to the links before any message that is published later.
//!   So a request never overtakes the subscription for its reply.
//! - Interest that ends on another shard is taken back only after the drain. A connection that
//!   moves ends its subscriptions on one shard and begins them on another, and the two lanes race.
//! - A line of interest is written only if it changes what the other server knows. While a link
//!   gets the list of all subscriptions, a line may come twice.

use super::links::{Change, Links};
use super::{LinkTerms, Outboxes, Router};
use crate::interest::{Cursor, Entry, Interest, InterestUpdate};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::Slot;

/// Ends of interest that may wait for the end of a drain. Further ones push others out.
const FADING_MAX: usize = 4096;

/// Writes lines of interest to the links of this shard. It sends nothing to other shards.
#[derive(Debug)]
pub struct Announcer<'a> {
    pub(super) interest: &'a mut Interest,
    pub(super) links: &'a mut Links,
    pub(super) outboxes: &'a mut Outboxes,
    pub(super) now: Now,
}

impl Router {
    #[inline]
    pub fn announcer(&mut self) -> Announcer<'_> {
        Announcer {
            interest: &mut self.interest,
            links: &mut self.links,
            outboxes: &mut self.outboxes,
            now: self.now,
        }
    }
}

impl Announcer<'_> {
    /// Tells a link of the next pattern of this server, unless `is_skipped`. Takes it back if only
    /// the permissions `before` have imported it. Returns `false` at the end.
    pub fn tell_link_next(
        &mut self,
        slot: Slot,
        cursor: &mut Cursor,
        before: Option<&LinkTerms>,
        mut is_skipped: impl FnMut(Entry<'_>) -> bool,
    ) -> bool {
        let Self {
            interest,
            links,
            outboxes,
            ..
        } = self;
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
        links.has_listed = true;
        match has_more {
            true => links.listing.insert(slot),
            false => links.listing.remove(&slot),
        };
        has_more
    }

    /// Takes back some interest that has ended on another shard.
    pub fn take_back_faded(&mut self) {
        if let Some((change, _)) = self.links.fading.pop_first() {
            self.links.moving.note_of_clients(change.entry());
            let weight = self.weight_on_links(change.entry());
            self.tell_links(change.entry(), weight);
        }
    }

    /// Tells the links of the changes that [`Links::note`] has noted.
    #[inline]
    pub(super) fn tell_links_noted(&mut self) {
        while let Some((change, has_ended)) = self.links.noted.pop() {
            self.tell_links_own(&change, has_ended);
        }
    }

    #[inline(never)]
    fn tell_links_own(&mut self, change: &Change, has_ended: bool) {
        let entry = change.entry();
        self.links.moving.note_of_clients(entry);
        let holders = self.interest.ledger_weight(entry);
        self.interest.budget.charge(price::SUBSCRIPTION);
        let weight = on_link(entry, holders);
        let is_news = match self.links.take_fading(change) {
            Some(told) => told != weight,
            // Of plain subscriptions, only the first and the last one are news.
            None => !entry.queue.is_empty() || holders == u32::from(!has_ended),
        };
        if is_news {
            self.tell_links(entry, weight);
        }
    }

    /// The weight of the server, before it notes an announcement of another shard. `None` if that
    /// concerns no link.
    #[inline]
    pub(super) fn weight_before(&mut self, wants: &InterestUpdate<'_>) -> Option<u32> {
        let entry = Entry {
            account: wants.layer.account(),
            pattern: wants.pattern,
            queue: wants.queue,
        };
        let is_concerned = self.links.are_concerned_by(wants);
        is_concerned.then(|| self.weight_on_links(entry))
    }

    /// Tells the links what another shard has announced. `before` is [`Announcer::weight_before`].
    #[inline(never)]
    pub(super) fn tell_links_of_peer(&mut self, wants: &InterestUpdate<'_>, before: u32) {
        let change = Change::of(wants);
        self.links.moving.note_of_clients(change.entry());
        let weight = self.weight_on_links(change.entry());
        let told = self.links.take_fading(&change).unwrap_or(before);
        if told == weight {
            return;
        }
        if wants.weight > 0 {
            return self.tell_links(change.entry(), weight);
        }
        if self.links.fading.len() >= FADING_MAX {
            self.take_back_faded();
        }
        self.links.fading.insert(change, told);
    }

    #[inline(never)]
    pub(super) fn weight_on_links(&mut self, entry: Entry<'_>) -> u32 {
        self.interest.budget.charge(price::SUBSCRIPTION / 2);
        on_link(entry, self.interest.ledger_weight(entry))
    }

    /// Writes one line of interest to each link that has the account.
    pub(super) fn tell_links(&mut self, entry: Entry<'_>, weight: u32) {
        let Self {
            interest,
            links,
            outboxes,
            ..
        } = self;
        for link in links
            .iter()
            .filter(|link| link.terms.imports(entry.account, entry.pattern))
        {
            link.tell(entry, b"", weight, interest.accounts(), outboxes);
        }
        let each = price::OPERATION + entry.pattern.len() / price::COPIED;
        interest.budget.charge(each * links.all.len());
        if self.links.has_interest_tables() {
            self.relay_of_clients(entry, weight);
        }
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
