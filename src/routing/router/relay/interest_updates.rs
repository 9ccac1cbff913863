//! Generates the interest lines for links from the interest tables, which hold a weight (a number
//! of subscriptions) for each name (a pattern and an optional queue group). *Runs when a
//! subscription is added or removed.*
//!
//! Invariant: a line is written only if it changes the other server's state. While a link is
//! receiving its initial subscription list, a line may be duplicated.

use super::interest_table::{self, InterestTable, Name, TableCursor, WeightChange};
use super::{Links, OpenLink, Router};
use crate::account::{Accounts, ServiceImports};
use crate::interest::Entry;
use crate::links::{LinkKind, Source};
use crate::router::{LinkPolicy, Outboxes, announcer};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::Mappings;
use trunkline_protocols::protocol::route::writer;

/// The position in a link's initial subscription list.
#[derive(Clone, Debug, Default)]
pub struct RelayCursor {
    account: AccountId,
    table: TableCursor,
}

/// The patterns that an account accepts from leaf nodes without a subscription.
#[derive(Debug, Default)]
pub(super) struct ImplicitInterest {
    patterns: BTreeSet<Box<[u8]>>,
    made_from: Option<(Arc<ServiceImports>, Arc<Mappings>)>,
}

pub(super) fn entry_of(account: AccountId, name: &[u8]) -> Entry<'_> {
    let (pattern, queue) = interest_table::split(name);
    Entry {
        account,
        pattern,
        queue,
    }
}

/// Sets the weight of this server's clients for `entry`.
pub(in crate::router) fn relay_of_clients(router: &mut Router, entry: Entry<'_>, weight: u32) {
    let name = interest_table::name_of(entry.pattern, entry.queue);
    relay_clients(router, entry.account, &name, weight);
}

pub(super) fn relay_clients(router: &mut Router, account: AccountId, name: &[u8], after: u32) {
    let table = router
        .links
        .relay
        .as_ref()
        .and_then(|it| it.tables.get(&account));
    let before = table.map_or(0, |table| table.of_clients(name));
    change_inner_weight(router, account, name, Source::Clients, before, after);
}

pub(super) fn change_inner_weight(
    router: &mut Router,
    account: AccountId,
    name: &[u8],
    source: Source,
    before: u32,
    after: u32,
) {
    let change = WeightChange {
        name,
        source,
        origin: None,
        before,
        after,
    };
    shift(router, account, &change);
}

/// Announces an account's service imports and mappings to its leaf nodes, if they have changed,
/// along with the loop detection subject. Imports of the JetStream API are announced in the queue
/// group `api_group`, unless that is empty.
pub fn renew_implicit_interest(
    router: &mut Router,
    account: AccountId,
    loop_subject: &[u8],
    api_group: &[u8],
) {
    let accounts = Arc::clone(router.interest.accounts());
    let leafs = router
        .links
        .relay
        .as_mut()
        .and_then(|it| it.leafs.get_mut(&account));
    let (Some(own), Some(leafs)) = (accounts.get(account), leafs) else {
        return;
    };
    let is_current = |(services, mappings): &(Arc<ServiceImports>, Arc<Mappings>)| {
        Arc::ptr_eq(services, &own.services) && Arc::ptr_eq(mappings, &own.mappings)
    };
    if leafs.implicit.made_from.as_ref().is_some_and(is_current) {
        return;
    }
    let imports = own.services.iter().map(|import| {
        if import.is_of_jetstream_api() {
            interest_table::name_of(import.here(), api_group)
        } else {
            import.here().into()
        }
    });
    let mappings = own.model().mappings.iter().map(|it| it.source.as_bytes());
    let patterns = imports.chain(mappings.chain([loop_subject]).map(Box::from));
    let after = ImplicitInterest {
        patterns: patterns.collect(),
        made_from: Some((Arc::clone(&own.services), Arc::clone(&own.mappings))),
    };
    let before = std::mem::take(&mut leafs.implicit);
    update_implicit_interest(router, account, &before, &after);
    if let Some(leafs) = router
        .links
        .relay
        .as_mut()
        .and_then(|it| it.leafs.get_mut(&account))
    {
        leafs.implicit = after;
    }
}

pub(super) fn update_implicit_interest(
    router: &mut Router,
    account: AccountId,
    before: &ImplicitInterest,
    after: &ImplicitInterest,
) {
    for name in after.patterns.difference(&before.patterns) {
        change_inner_weight(router, account, name, Source::Account, 0, 1);
    }
    for name in before.patterns.difference(&after.patterns) {
        change_inner_weight(router, account, name, Source::Account, 1, 0);
    }
}

/// Applies a weight change to the interest table, and sends it to the links whose state it changes.
pub(super) fn shift(router: &mut Router, account: AccountId, shift: &WeightChange<'_>) {
    let Some(mut relay) = router.links.relay.take_if(|_| shift.before != shift.after) else {
        return;
    };
    router.links.record_for_migrating(account, shift);
    let entry = entry_of(account, shift.name);
    let table = relay.tables.entry(account).or_default();
    let is_covered = table.note(shift) && entry.queue.is_empty();
    let is_own = matches!(shift.source, Source::Clients | Source::Spoke);
    if is_own && shift.before == 0 && relay.gateway.is_some() {
        relay.subscribed_at.insert(account, router.now);
    }
    let leafs = relay.leafs.get(&account).into_iter().flat_map(|leafs| {
        let isolated = (!shift.source.is_leaf()).then_some(&leafs.isolated);
        leafs.open.iter().chain(isolated.into_iter().flatten())
    });
    let mut telling = InterestLine {
        accounts: router.interest.accounts(),
        outboxes: &mut router.outboxes,
        gateway: relay.gateway.as_ref().map_or("", |(name, _)| name),
        steps: price::SUBSCRIPTION,
    };
    for slot in leafs.chain(&relay.inbound).take_while(|_| !is_covered) {
        telling.steps += price::OPERATION;
        let link = router.links.get_mut(*slot);
        if let Some(link) = link.filter(|link| link.listener().is_concerned_by(shift)) {
            let weight = table.weight(shift.name, link.listener());
            // Always send while the list is incomplete: a name can move from a part of the table
            // that is still to be listed into a part that has already been listed.
            let is_listed = link.edge.as_ref().is_some_and(|edge| edge.is_listed);
            // The list will include this name. An account's implicit interest is added before a
            // link's list starts.
            let is_early = shift.source == Source::Account
                && link.edge.as_ref().is_some_and(|edge| !edge.has_list_begun);
            if is_early {
                continue;
            }
            if !is_listed || is_news(link.kind, entry, shift, weight) {
                telling.tell(link, entry, weight);
            }
        }
    }
    if let Some(origin) = shift.origin.filter(|_| shift.source == Source::Spoke) {
        let weight = table.of_spokes(shift.name, origin);
        if is_news(LinkKind::Route, entry, shift, weight) {
            for route in router.links.iter() {
                telling.send_to_route(route, entry, origin, weight);
            }
        }
    }
    let steps = telling.steps;
    if table.is_empty() {
        relay.tables.remove(&account);
    }
    router.links.relay = Some(relay);
    router.interest.budget.charge(steps);
}

/// Sends a link the current weight of a name, even if it is unchanged. For a route, that is the
/// weight of the leaf nodes with `origin`, or else of the clients. A weight of 0 is sent only if
/// `takes_back` is set.
pub(in crate::router) fn send_weight(
    router: &mut Router,
    slot: Slot,
    account: AccountId,
    name: &[u8],
    origin: Option<&[u8]>,
    takes_back: bool,
) {
    let entry = entry_of(account, name);
    router.links.note_listed();
    let of_responses = u32::from(router.interest.is_for_responses(entry));
    let of_clients = u64::from(announcer::weight_on_links(router, entry).max(of_responses));
    let is_fading = router.links.is_fading(entry);
    let relay = router.links.relay.take();
    let table = relay.as_ref().and_then(|relay| relay.tables.get(&account));
    let gateway = relay.as_ref().and_then(|relay| relay.gateway.as_ref());
    let mut telling = InterestLine {
        accounts: router.interest.accounts(),
        outboxes: &mut router.outboxes,
        gateway: gateway.map_or("", |(name, _)| name),
        steps: price::LOOK_UP,
    };
    if let Some(link) = router.links.get_mut(slot) {
        let weight = match (link.kind, origin) {
            // The subscriber may just be migrating. The link is updated once that is settled.
            (LinkKind::Route, None) => Some(of_clients).filter(|_| !is_fading),
            (_, Some(origin)) => Some(table.map_or(0, |table| table.of_spokes(name, origin))),
            (_, None) => Some(table.map_or(0, |table| table.weight(name, link.listener()))),
        };
        match weight.filter(|weight| *weight > 0 || takes_back) {
            Some(weight) if link.kind == LinkKind::Route => {
                telling.send_to_route(link, entry, origin.unwrap_or_default(), weight);
            }
            Some(weight) => telling.tell(link, entry, weight),
            None => {}
        }
    }
    let steps = telling.steps;
    router.links.relay = relay;
    router.interest.budget.charge(steps);
}

/// Sends a link the next name from the interest tables. Withdraws the name instead if `old_policy`
/// imported it and the current permissions do not. Returns `false` at the end.
pub fn send_next_relayed_interest(
    router: &mut Router,
    slot: Slot,
    cursor: &mut RelayCursor,
    before: Option<&LinkPolicy>,
) -> bool {
    let Some(relay) = router.links.relay.take() else {
        return false;
    };
    let mut telling = InterestLine {
        accounts: router.interest.accounts(),
        outboxes: &mut router.outboxes,
        gateway: relay.gateway.as_ref().map_or("", |(name, _)| name),
        steps: price::LOOK_UP,
    };
    let has_more = telling.list_next(&relay.tables, &mut router.links, slot, cursor, before);
    let steps = telling.steps;
    router.links.relay = Some(relay);
    router.interest.budget.charge(steps);
    if let Some(edge) = router.links.get_mut(slot).and_then(|it| it.edge.as_mut()) {
        edge.has_list_begun = true;
        edge.is_listed = has_more.is_none();
    }
    has_more.is_some()
}

impl Links {
    /// The patterns that a leaf node's account accepts from it without a subscription.
    pub(in crate::router) fn implicit_interest_of(&self, link: &OpenLink) -> BTreeSet<Name> {
        let both = self.relay.as_ref().zip(link.leaf_of());
        let leafs = both.and_then(|(relay, (account, _))| relay.leafs.get(&account));
        leafs.map_or_else(BTreeSet::new, |leafs| leafs.implicit.patterns.clone())
    }

    /// Records a weight change for the migrating links that it affects.
    #[inline]
    fn record_for_migrating(&mut self, account: AccountId, shift: &WeightChange<'_>) {
        for slot in self.moving.slots() {
            let Some(link) = self.get(slot) else {
                continue;
            };
            let origin = match link.kind {
                LinkKind::Route if shift.source == Source::Spoke => shift.origin.cloned(),
                LinkKind::Route => continue,
                _ if link.leaf_of().is_some_and(|(own, _)| own != account) => continue,
                _ if link.listener().is_concerned_by(shift) => None,
                _ => continue,
            };
            self.moving.note(slot, (account, shift.name.into(), origin));
        }
    }
}

/// Whether a change that leaves a link with `weight` must be sent to it. Gateways are not sent
/// weights.
fn is_news(kind: LinkKind, entry: Entry<'_>, shift: &WeightChange<'_>, weight: u64) -> bool {
    let has_weight = !entry.queue.is_empty() && kind != LinkKind::GatewayIn;
    // Without weights, only the last and the first subscription change the other server's state.
    has_weight || weight == 0 || shift.before == 0 && weight == u64::from(shift.after)
}

struct InterestLine<'a> {
    accounts: &'a Accounts,
    outboxes: &'a mut Outboxes,
    /// The name of this server's gateway.
    gateway: &'a str,
    steps: usize,
}

impl InterestLine<'_> {
    /// Advances a link's subscription list by one step. Returns `None` at the end of the list.
    fn list_next(
        &mut self,
        tables: &BTreeMap<AccountId, InterestTable>,
        links: &mut Links,
        slot: Slot,
        cursor: &mut RelayCursor,
        before: Option<&LinkPolicy>,
    ) -> Option<()> {
        let link = links
            .get_mut(slot)
            .filter(|it| it.kind != LinkKind::GatewayOut)?;
        let only = link.edge.as_ref().and_then(|edge| edge.account);
        let first = only.map_or(cursor.account, |only| only.max(cursor.account));
        let (account, table) = tables.range(first..).next()?;
        if only.is_some_and(|only| only != *account) {
            return None;
        }
        if cursor.account != *account {
            cursor.account = *account;
            cursor.table = TableCursor::default();
        }
        let Some(name) = table.next(&mut cursor.table, link.listener()) else {
            cursor.account = AccountId(account.0 + 1);
            cursor.table = TableCursor::default();
            return Some(());
        };
        let entry = entry_of(*account, name);
        if link.kind == LinkKind::Route {
            let imports = |terms: &LinkPolicy| terms.imports(entry.account, entry.pattern);
            let is_withdrawn = before.is_some_and(imports) && !imports(&link.terms);
            for (origin, weight) in table.spokes(name) {
                if is_withdrawn {
                    self.steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
                    link.tell(entry, origin, 0, self.accounts, self.outboxes);
                } else {
                    self.send_to_route(link, entry, origin, weight);
                }
            }
        } else if let weight @ 1.. = table.weight(name, link.listener()) {
            self.tell(link, entry, weight);
        }
        Some(())
    }

    /// Sends a weight to a leaf node or gateway.
    fn tell(&mut self, link: &mut OpenLink, entry: Entry<'_>, weight: u64) {
        self.steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
        if !link.terms.asks_for(entry.account, entry.pattern) {
            return;
        }
        let mut weight = u32::try_from(weight).unwrap_or(u32::MAX);
        if link.kind == LinkKind::GatewayIn {
            weight = weight.min(1);
            // nats-server ignores an account's plain subscriptions until it has received this line.
            if link
                .edge
                .as_mut()
                .is_some_and(|edge| edge.begun.insert(entry.account))
            {
                let name = self.accounts.name(entry.account);
                link.write(self.outboxes, |into| {
                    writer::write_empty_list(self.gateway, name, into);
                });
            }
        }
        link.tell(entry, b"", weight, self.accounts, self.outboxes);
    }

    fn send_to_route(&mut self, route: &OpenLink, entry: Entry<'_>, origin: &[u8], weight: u64) {
        self.steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
        if route.terms.imports(entry.account, entry.pattern) {
            let weight = u32::try_from(weight).unwrap_or(u32::MAX);
            route.tell(entry, origin, weight, self.accounts, self.outboxes);
        }
    }
}
