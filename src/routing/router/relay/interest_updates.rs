//! Generates the interest lines for links from the interest tables, which hold a weight (a number
//! of subscriptions) for each name (a pattern and an optional queue group). *Runs when a
//! subscription is added or removed.*
//!
//! Invariant: a line is written only if it changes the other server's state. While a link is
//! receiving its initial subscription list, a line may be duplicated.

use super::interest_table::{self, InterestName, InterestTable, TableCursor, WeightChange};
use super::{Links, OpenLink, Relay, Router};
use crate::account::{Accounts, ServiceImports};
use crate::interest::AnnouncedPattern;
use crate::links::{InterestSource, LinkKind};
use crate::router::link_move::ChangedInterestKey;
use crate::router::{LinkPolicy, Outboxes, announcer};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::budget::cost;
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
    compiled_from: Option<ImplicitSources>,
}

/// The parts of an account's configuration from which its [`ImplicitInterest`] was compiled.
#[derive(Debug)]
struct ImplicitSources {
    services: Arc<ServiceImports>,
    mappings: Arc<Mappings>,
}

pub(super) fn entry_of(account: AccountId, name: &[u8]) -> AnnouncedPattern<'_> {
    let (pattern, queue) = interest_table::split_name(name);
    AnnouncedPattern {
        account,
        pattern,
        queue,
    }
}

/// Sets the weight of this server's clients for `entry`.
pub(in crate::router) fn relay_client_entry(
    router: &mut Router,
    entry: AnnouncedPattern<'_>,
    weight: u32,
) {
    let name = interest_table::interest_name(entry.pattern, entry.queue);
    set_client_weight(router, entry.account, &name, weight);
}

pub(super) fn set_client_weight(router: &mut Router, account: AccountId, name: &[u8], after: u32) {
    let relay = router.links.relay.as_ref();
    let table = relay.and_then(|relay| relay.tables.get(&account));
    let before = table.map_or(0, |table| table.client_weight(name));
    let source = InterestSource::Clients;
    change_non_leaf_weight(router, account, name, source, before, after);
}

pub(super) fn change_non_leaf_weight(
    router: &mut Router,
    account: AccountId,
    name: &[u8],
    source: InterestSource,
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
    apply_change(router, account, &change);
}

/// Announces an account's service imports and mappings to its leaf nodes, if they have changed,
/// along with the loop detection subject. Imports of the JetStream API are announced in the queue
/// group `api_group`, unless that is empty.
pub fn refresh_implicit_interest(
    router: &mut Router,
    account: AccountId,
    loop_subject: &[u8],
    api_group: &[u8],
) {
    let accounts = Arc::clone(router.interest.accounts());
    let leafs = router.links.account_leafs_mut(account);
    let (Some(config), Some(leafs)) = (accounts.get(account), leafs) else {
        return;
    };
    if let Some(sources) = &leafs.implicit.compiled_from
        && Arc::ptr_eq(&sources.services, &config.services)
        && Arc::ptr_eq(&sources.mappings, &config.mappings)
    {
        return;
    }

    let mut patterns = BTreeSet::from([loop_subject.into()]);
    for import in config.services.iter() {
        let queue = if import.is_jetstream_api() {
            api_group
        } else {
            b""
        };
        patterns.insert(interest_table::interest_name(import.local_pattern(), queue));
    }
    for mapping in &config.model().mappings {
        patterns.insert(mapping.source.as_bytes().into());
    }
    let after = ImplicitInterest {
        patterns,
        compiled_from: Some(ImplicitSources {
            services: Arc::clone(&config.services),
            mappings: Arc::clone(&config.mappings),
        }),
    };

    let before = std::mem::take(&mut leafs.implicit);
    update_implicit_interest(router, account, &before, &after);
    if let Some(leafs) = router.links.account_leafs_mut(account) {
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
        change_non_leaf_weight(router, account, name, InterestSource::Account, 0, 1);
    }
    for name in before.patterns.difference(&after.patterns) {
        change_non_leaf_weight(router, account, name, InterestSource::Account, 1, 0);
    }
}

/// Applies a weight change to the interest table, and sends it to the links whose state it changes.
pub(super) fn apply_change(router: &mut Router, account: AccountId, change: &WeightChange<'_>) {
    if change.before == change.after {
        return;
    }
    // The relay is taken out so that the links can be changed while it is borrowed.
    let Some(mut relay) = router.links.relay.take() else {
        return;
    };
    router.links.record_for_migrating(account, change);

    let entry = entry_of(account, change.name);
    let table = relay.tables.entry(account).or_default();
    let is_masked = table.apply(change) && entry.queue.is_empty();
    let is_local = matches!(
        change.source,
        InterestSource::Clients | InterestSource::Spoke
    );
    if is_local && change.before == 0 && relay.local_mark.is_some() {
        relay.subscribed_at.insert(account, router.now);
    }

    // Send the change to the account's leaf nodes, then to the inbound gateways.
    let mut line_writer = InterestWriter {
        accounts: router.interest.accounts(),
        outboxes: &mut router.outboxes,
        gateway_name: &relay.gateway_name,
        steps: cost::SUBSCRIPTION,
    };
    if !is_masked {
        let leafs = relay.leafs.get(&account).into_iter().flat_map(|leafs| {
            let isolated = (!change.source.is_leaf()).then_some(&leafs.isolated);
            std::iter::chain(&leafs.non_isolated, isolated.into_iter().flatten())
        });
        for slot in leafs.chain(&relay.inbound_gateways) {
            line_writer.steps += cost::OPERATION;
            if let Some(link) = router.links.get_mut(*slot) {
                line_writer.send_change_to_edge(link, table, entry, change);
            }
        }
    }

    // Routes get only the interest of spokes from the tables.
    if change.source == InterestSource::Spoke
        && let Some(origin) = change.origin
    {
        let weight = table.spoke_weight(change.name, origin);
        if should_send(LinkKind::Route, entry, change, weight) {
            for route in router.links.routes() {
                line_writer.send_to_route(route, entry, origin, weight);
            }
        }
    }

    let steps = line_writer.steps;
    if table.is_empty() {
        relay.tables.remove(&account);
    }
    router.links.relay = Some(relay);
    router.interest.budget.charge(steps);
}

/// Sends a link the current weight of a name, even if it is unchanged. For a route, that is the
/// weight of the leaf nodes with `origin`, or else of the clients. A weight of 0 is sent only if
/// `may_withdraw` is set.
pub(in crate::router) fn send_weight(
    router: &mut Router,
    slot: Slot,
    account: AccountId,
    name: &[u8],
    origin: Option<&[u8]>,
    may_withdraw: bool,
) {
    let entry = entry_of(account, name);
    router.links.mark_list_sent();
    let response_weight = u32::from(router.interest.is_response_pattern(entry));
    let client_weight = u64::from(announcer::weight_on_links(router, entry).max(response_weight));
    let is_deferred = router.links.is_withdrawal_deferred(entry);

    let relay = router.links.relay.take();
    let table = relay.as_ref().and_then(|relay| relay.tables.get(&account));
    let mut line_writer = InterestWriter {
        accounts: router.interest.accounts(),
        outboxes: &mut router.outboxes,
        gateway_name: relay.as_ref().map_or("", |relay| &relay.gateway_name),
        steps: cost::LOOKUP,
    };

    if let Some(link) = router.links.get_mut(slot) {
        let weight = match (link.kind, origin) {
            // The subscriber may just be migrating. The link is updated once that is settled.
            (LinkKind::Route, None) => (!is_deferred).then_some(client_weight),
            (_, Some(origin)) => Some(table.map_or(0, |table| table.spoke_weight(name, origin))),
            (_, None) => Some(table.map_or(0, |table| table.weight(name, link.as_recipient()))),
        };
        if let Some(weight) = weight
            && (weight > 0 || may_withdraw)
        {
            match link.kind {
                LinkKind::Route => {
                    line_writer.send_to_route(link, entry, origin.unwrap_or_default(), weight)
                }
                _ => line_writer.send_to_edge(link, entry, weight),
            }
        }
    }

    let steps = line_writer.steps;
    router.links.relay = relay;
    router.interest.budget.charge(steps);
}

/// Sends a link the next name from the interest tables. Withdraws the name instead if `old_policy`
/// imported it and the current permissions do not. Returns `false` at the end.
pub fn send_next_relayed_interest(
    router: &mut Router,
    slot: Slot,
    cursor: &mut RelayCursor,
    old_policy: Option<&LinkPolicy>,
) -> bool {
    let Some(relay) = router.links.relay.take() else {
        return false;
    };

    let mut line_writer = InterestWriter {
        accounts: router.interest.accounts(),
        outboxes: &mut router.outboxes,
        gateway_name: &relay.gateway_name,
        steps: cost::LOOKUP,
    };
    let has_more = line_writer.send_next(&relay, &mut router.links, slot, cursor, old_policy);

    let steps = line_writer.steps;
    router.links.relay = Some(relay);
    router.interest.budget.charge(steps);

    if let Some(edge) = router.links.edge_mut(slot) {
        edge.has_list_started = true;
        edge.is_synced = !has_more;
    }
    has_more
}

impl Links {
    /// The patterns that a leaf node's account accepts from it without a subscription.
    pub(in crate::router) fn implicit_interest_of(
        &self,
        link: &OpenLink,
    ) -> BTreeSet<InterestName> {
        link.leaf_identity()
            .and_then(|(account, _)| self.account_leafs(account))
            .map_or_default(|leafs| leafs.implicit.patterns.clone())
    }

    /// Records a weight change for the migrating links that it affects.
    #[inline]
    fn record_for_migrating(&mut self, account: AccountId, change: &WeightChange<'_>) {
        for slot in self.moving.slots() {
            let Some(link) = self.get(slot) else {
                continue;
            };

            let (is_affected, origin) = if link.kind == LinkKind::Route {
                (change.source == InterestSource::Spoke, change.origin)
            } else {
                let is_in_account = link.leaf_identity().is_none_or(|(own, _)| own == account);
                let is_affected = is_in_account && link.as_recipient().is_affected_by(change);
                (is_affected, None)
            };
            if is_affected {
                let key = ChangedInterestKey::new(account, change.name.into(), origin.cloned());
                self.moving.record_change(slot, key);
            }
        }
    }
}

/// Whether a change that leaves a link with `weight` must be sent to it. Gateways are not sent
/// weights.
fn should_send(
    kind: LinkKind,
    entry: AnnouncedPattern<'_>,
    change: &WeightChange<'_>,
    weight: u64,
) -> bool {
    let has_weight = !entry.queue.is_empty() && kind != LinkKind::GatewayIn;
    // Without weights, only the last and the first subscription change the other server's state.
    has_weight || weight == 0 || change.before == 0 && weight == u64::from(change.after)
}

/// Writes interest lines, and sums up their cost in budget steps.
struct InterestWriter<'a> {
    accounts: &'a Accounts,
    outboxes: &'a mut Outboxes,
    /// The name of this server's gateway.
    gateway_name: &'a str,
    steps: usize,
}

impl InterestWriter<'_> {
    /// Advances a link's subscription list by one step. Returns `false` at the end of the list.
    fn send_next(
        &mut self,
        relay: &Relay,
        links: &mut Links,
        slot: Slot,
        cursor: &mut RelayCursor,
        old_policy: Option<&LinkPolicy>,
    ) -> bool {
        let link = links.get_mut(slot);
        let Some(link) = link.filter(|link| link.kind != LinkKind::GatewayOut) else {
            return false;
        };

        // Find the next table. A leaf node is sent only that of its own account.
        let leaf_account = link.edge.as_ref().and_then(|edge| edge.account);
        let first = leaf_account.map_or(cursor.account, |own| own.max(cursor.account));
        let Some((account, table)) = relay.tables.range(first..).next() else {
            return false;
        };
        if leaf_account.is_some_and(|own| own != *account) {
            return false;
        }
        if cursor.account != *account {
            cursor.account = *account;
            cursor.table = TableCursor::default();
        }

        let Some(name) = table.next_name(&mut cursor.table, link.as_recipient()) else {
            cursor.account = AccountId(account.0 + 1);
            cursor.table = TableCursor::default();
            return true;
        };

        let entry = entry_of(*account, name);
        if link.kind == LinkKind::Route {
            let imports = |policy: &LinkPolicy| policy.imports(entry.account, entry.pattern);
            let is_withdrawn = old_policy.is_some_and(imports) && !imports(&link.policy);
            for (origin, weight) in table.spokes(name) {
                if is_withdrawn {
                    self.steps += cost::LOOKUP + entry.pattern.len() / cost::COPIED_BYTES_PER_STEP;
                    link.send_interest(entry, origin, 0, self.accounts, self.outboxes);
                } else {
                    self.send_to_route(link, entry, origin, weight);
                }
            }
        } else if let weight @ 1.. = table.weight(name, link.as_recipient()) {
            self.send_to_edge(link, entry, weight);
        }
        true
    }

    /// Sends a leaf node or gateway its new weight, if `change` (already in `table`) requires that.
    fn send_change_to_edge(
        &mut self,
        link: &mut OpenLink,
        table: &InterestTable,
        entry: AnnouncedPattern<'_>,
        change: &WeightChange<'_>,
    ) {
        // An account's implicit interest is added before a link's list starts, and the list will
        // include it.
        let edge = link.edge.as_ref();
        let is_before_list = change.source == InterestSource::Account
            && edge.is_some_and(|edge| !edge.has_list_started);
        if is_before_list || !link.as_recipient().is_affected_by(change) {
            return;
        }

        // Always send while the list is incomplete: a name can move from a part of the table that
        // is still to be listed into a part that has already been listed.
        let is_synced = edge.is_some_and(|edge| edge.is_synced);
        let weight = table.weight(change.name, link.as_recipient());
        if !is_synced || should_send(link.kind, entry, change, weight) {
            self.send_to_edge(link, entry, weight);
        }
    }

    /// Sends a weight to a leaf node or gateway.
    fn send_to_edge(&mut self, link: &mut OpenLink, entry: AnnouncedPattern<'_>, weight: u64) {
        self.steps += cost::LOOKUP + entry.pattern.len() / cost::COPIED_BYTES_PER_STEP;
        if !link.policy.should_announce(entry.account, entry.pattern) {
            return;
        }

        let mut weight = u32::try_from(weight).unwrap_or(u32::MAX);
        if link.kind == LinkKind::GatewayIn {
            weight = weight.min(1);
            // nats-server ignores an account's plain subscriptions until it has received this line.
            if let Some(edge) = &mut link.edge
                && edge.announced_accounts.insert(entry.account)
            {
                let name = self.accounts.name(entry.account);
                link.write(self.outboxes, |out| {
                    writer::write_empty_list(self.gateway_name, name, out);
                });
            }
        }
        link.send_interest(entry, b"", weight, self.accounts, self.outboxes);
    }

    fn send_to_route(
        &mut self,
        route: &OpenLink,
        entry: AnnouncedPattern<'_>,
        origin: &[u8],
        weight: u64,
    ) {
        self.steps += cost::LOOKUP + entry.pattern.len() / cost::COPIED_BYTES_PER_STEP;
        if route.policy.imports(entry.account, entry.pattern) {
            let weight = u32::try_from(weight).unwrap_or(u32::MAX);
            route.send_interest(entry, origin, weight, self.accounts, self.outboxes);
        }
    }
}
