//! The lines of interest that follow from the book. *When a subscription begins or ends.*
//!
//! Invariant: a line is written only if it changes what the other server knows. While a link gets
//! its list, a line may come twice.

use super::book::{self, Book, BookCursor, Shift};
use super::{Links, OpenLink, Router};
use crate::account::{Accounts, ServiceImports};
use crate::interest::Entry;
use crate::links::{LinkKind, Source};
use crate::router::{LinkTerms, Outboxes};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::Mappings;
use trunkline_protocols::protocol::route::writer;

/// What one link has put into the books, so that it can be taken out.
#[derive(Debug)]
pub struct Relayed {
    kind: LinkKind,
    origin: Arc<[u8]>,
    /// For what stream imports make of a leaf node's subscriptions. It is another origin, so that
    /// the same leaf node hears of these in the exporting account.
    origin_of_shadows: Arc<[u8]>,
    weights: BTreeMap<Tagged, u32>,
}

/// An account, a name and a tag. On a route, the tag is the origin. On the link of a leaf node it
/// is empty, or the pattern for which a stream import has made this one.
type Tagged = (AccountId, Box<[u8]>, Box<[u8]>);

/// How far the list of a link has come.
#[derive(Clone, Debug, Default)]
pub struct RelayCursor {
    account: AccountId,
    book: BookCursor,
}

/// The patterns that an account takes from leaf nodes without a subscription.
#[derive(Debug, Default)]
pub(super) struct ImplicitInterest {
    patterns: BTreeSet<Box<[u8]>>,
    made_from: Option<(Arc<ServiceImports>, Arc<Mappings>)>,
}

impl Relayed {
    pub fn new(kind: LinkKind, origin: Arc<[u8]>) -> Relayed {
        Relayed {
            kind,
            origin_of_shadows: [&*origin, b"+"].concat().into(),
            origin,
            weights: BTreeMap::new(),
        }
    }

    /// All that it has, each with its tag and its weight.
    pub fn iter(&self) -> impl Iterator<Item = (Entry<'_>, &[u8], u32)> {
        let all = self.weights.iter();
        all.map(|((account, name, tag), weight)| (entry_of(*account, name), &**tag, *weight))
    }

    /// What it has from `first` on, by account and name.
    pub fn iter_from(&self, first: Entry<'_>) -> impl Iterator<Item = Entry<'_>> + use<'_> {
        let name = book::name_of(first.pattern, first.queue);
        let rest = self.weights.range((first.account, name, Box::default())..);
        rest.map(|((account, name, _), _)| entry_of(*account, name))
    }

    fn source_of(&self, tag: &[u8]) -> (Source, Option<Arc<[u8]>>) {
        match self.kind {
            LinkKind::Route if tag.is_empty() => (Source::Route, None),
            LinkKind::Route => (Source::RoutedSpoke, Some(tag.into())),
            LinkKind::Spoke if tag.is_empty() => (Source::Spoke, Some(Arc::clone(&self.origin))),
            LinkKind::Spoke => (Source::Spoke, Some(Arc::clone(&self.origin_of_shadows))),
            LinkKind::Hub => (Source::Hub, Some(Arc::clone(&self.origin))),
            LinkKind::GatewayIn | LinkKind::GatewayOut => (Source::Gateway, None),
        }
    }
}

fn entry_of(account: AccountId, name: &[u8]) -> Entry<'_> {
    let (pattern, queue) = book::split(name);
    Entry {
        account,
        pattern,
        queue,
    }
}

impl Router {
    /// Passes on what a link has announced.
    pub fn relay(&mut self, relayed: &mut Relayed, entry: Entry<'_>, tag: &[u8], weight: u32) {
        if !self.links.relays() {
            return;
        }
        let name = book::name_of(entry.pattern, entry.queue);
        let key = (entry.account, name.clone(), tag.into());
        let before = match weight {
            0 => relayed.weights.remove(&key),
            _ => relayed.weights.insert(key, weight),
        };
        let (source, origin) = relayed.source_of(tag);
        let shift = Shift {
            name: &name,
            source,
            origin: origin.as_ref(),
            before: before.unwrap_or(0),
            after: weight,
        };
        self.shift(entry.account, &shift);
    }

    /// Takes back what a link has announced, as far as the budget allows. Returns whether that was
    /// all.
    pub fn end_some_relayed(&mut self, relayed: &mut Relayed) -> bool {
        while let Some(((account, name, tag), before)) = relayed.weights.pop_first() {
            let (source, origin) = relayed.source_of(&tag);
            let shift = Shift {
                name: &name,
                source,
                origin: origin.as_ref(),
                before,
                after: 0,
            };
            self.shift(account, &shift);
            if self.is_spent() {
                break;
            }
        }
        relayed.weights.is_empty()
    }

    /// The clients of this server have this weight now.
    pub(in crate::router) fn relay_of_clients(&mut self, entry: Entry<'_>, weight: u32) {
        let name = book::name_of(entry.pattern, entry.queue);
        self.relay_clients(entry.account, &name, weight);
    }

    pub(super) fn relay_clients(&mut self, account: AccountId, name: &[u8], after: u32) {
        let book = self
            .links
            .relay
            .as_ref()
            .and_then(|it| it.books.get(&account));
        let before = book.map_or(0, |book| book.of_clients(name));
        self.shift_inner(account, name, Source::Clients, [before, after]);
    }

    pub(super) fn shift_inner(
        &mut self,
        account: AccountId,
        name: &[u8],
        source: Source,
        [before, after]: [u32; 2],
    ) {
        let shift = Shift {
            name,
            source,
            origin: None,
            before,
            after,
        };
        self.shift(account, &shift);
    }

    /// Tells the leaf nodes of an account of its service imports and mappings, if these are new,
    /// and of the subject that finds loops. Imports of the JetStream API are in the queue group
    /// `api_group`, unless that is empty.
    pub fn renew_implicit_interest(
        &mut self,
        account: AccountId,
        loop_subject: &[u8],
        api_group: &[u8],
    ) {
        let accounts = Arc::clone(self.interest.accounts());
        let leafs = self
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
        let imports = own
            .services
            .iter()
            .map(|import| match import.is_of_jetstream_api() {
                true => book::name_of(import.here(), api_group),
                false => import.here().into(),
            });
        let mappings = own.model().mappings.iter().map(|it| it.source.as_bytes());
        let patterns = imports.chain(mappings.chain([loop_subject]).map(Box::from));
        let after = ImplicitInterest {
            patterns: patterns.collect(),
            made_from: Some((Arc::clone(&own.services), Arc::clone(&own.mappings))),
        };
        let before = std::mem::take(&mut leafs.implicit);
        self.shift_implicit_interest(account, &before, &after);
        if let Some(leafs) = self
            .links
            .relay
            .as_mut()
            .and_then(|it| it.leafs.get_mut(&account))
        {
            leafs.implicit = after;
        }
    }

    pub(super) fn shift_implicit_interest(
        &mut self,
        account: AccountId,
        before: &ImplicitInterest,
        after: &ImplicitInterest,
    ) {
        for name in after.patterns.difference(&before.patterns) {
            self.shift_inner(account, name, Source::Account, [0, 1]);
        }
        for name in before.patterns.difference(&after.patterns) {
            self.shift_inner(account, name, Source::Account, [1, 0]);
        }
    }

    /// Notes a shift, and tells the links for which it is news.
    fn shift(&mut self, account: AccountId, shift: &Shift<'_>) {
        let Some(mut relay) = self.links.relay.take_if(|_| shift.before != shift.after) else {
            return;
        };
        let entry = entry_of(account, shift.name);
        let book = relay.books.entry(account).or_default();
        let is_covered = book.note(shift) && entry.queue.is_empty();
        let is_own = matches!(shift.source, Source::Clients | Source::Spoke);
        if is_own && shift.before == 0 && relay.gateway.is_some() {
            relay.subscribed_at.insert(account, self.now);
        }
        let leafs = relay.leafs.get(&account).into_iter().flat_map(|leafs| {
            let isolated = (!shift.source.is_leaf()).then_some(&leafs.isolated);
            leafs.open.iter().chain(isolated.into_iter().flatten())
        });
        let mut telling = Telling {
            accounts: self.interest.accounts(),
            outboxes: &mut self.outboxes,
            gateway: relay.gateway.as_ref().map_or("", |(name, _)| name),
            steps: price::SUBSCRIPTION,
        };
        for slot in leafs.chain(&relay.inbound).take_while(|_| !is_covered) {
            telling.steps += price::OPERATION;
            let link = self.links.get_mut(*slot);
            if let Some(link) = link.filter(|link| link.listener().is_concerned_by(shift)) {
                let weight = book.weight(shift.name, link.listener());
                // A name can move from a part of the book that the list has not reached to one that
                // it has passed.
                let is_listed = link.edge.as_ref().is_some_and(|edge| edge.is_listed);
                // The list will have it. A link hears of its account before that begins.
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
            let weight = book.of_spokes(shift.name, origin);
            if is_news(LinkKind::Route, entry, shift, weight) {
                for route in self.links.iter() {
                    telling.tell_route(route, entry, origin, weight);
                }
            }
        }
        let steps = telling.steps;
        if book.is_empty() {
            relay.books.remove(&account);
        }
        self.links.relay = Some(relay);
        self.charge(steps);
    }

    /// Tells a link of the next name in the books. Takes it back if only the permissions `before`
    /// have imported it. Returns `false` at the end.
    pub fn tell_relayed_next(
        &mut self,
        slot: Slot,
        cursor: &mut RelayCursor,
        before: Option<&LinkTerms>,
    ) -> bool {
        let Some(relay) = self.links.relay.take() else {
            return false;
        };
        let mut telling = Telling {
            accounts: self.interest.accounts(),
            outboxes: &mut self.outboxes,
            gateway: relay.gateway.as_ref().map_or("", |(name, _)| name),
            steps: price::LOOK_UP,
        };
        let has_more = telling.list_next(&relay.books, &mut self.links, slot, cursor, before);
        let steps = telling.steps;
        self.links.relay = Some(relay);
        self.charge(steps);
        if let Some(edge) = self.links.get_mut(slot).and_then(|it| it.edge.as_mut()) {
            (edge.has_list_begun, edge.is_listed) = (true, has_more.is_none());
        }
        has_more.is_some()
    }
}

/// Whether a link that has this weight after a shift must hear of it. Gateways hear no weights.
fn is_news(kind: LinkKind, entry: Entry<'_>, shift: &Shift<'_>, weight: u64) -> bool {
    let has_weight = !entry.queue.is_empty() && kind != LinkKind::GatewayIn;
    has_weight || weight == 0 || shift.before == 0 && weight == u64::from(shift.after)
}

struct Telling<'a> {
    accounts: &'a Accounts,
    outboxes: &'a mut Outboxes,
    /// The name of this server's gateway.
    gateway: &'a str,
    steps: usize,
}

impl Telling<'_> {
    fn list_next(
        &mut self,
        books: &BTreeMap<AccountId, Book>,
        links: &mut Links,
        slot: Slot,
        cursor: &mut RelayCursor,
        before: Option<&LinkTerms>,
    ) -> Option<()> {
        let link = links
            .get_mut(slot)
            .filter(|it| it.kind != LinkKind::GatewayOut)?;
        let only = link.edge.as_ref().and_then(|edge| edge.account);
        let first = only.map_or(cursor.account, |only| only.max(cursor.account));
        let (account, book) = books.range(first..).next()?;
        if only.is_some_and(|only| only != *account) {
            return None;
        }
        if cursor.account != *account {
            (cursor.account, cursor.book) = (*account, BookCursor::default());
        }
        let Some(name) = book.next(&mut cursor.book, link.listener()) else {
            (cursor.account, cursor.book) = (AccountId(account.0 + 1), BookCursor::default());
            return Some(());
        };
        let entry = entry_of(*account, name);
        if link.kind == LinkKind::Route {
            let imports = |terms: &LinkTerms| terms.imports(entry.account, entry.pattern);
            let is_withdrawn = before.is_some_and(imports) && !imports(&link.terms);
            for (origin, weight) in book.spokes(name) {
                if is_withdrawn {
                    self.steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
                    link.tell(entry, origin, 0, self.accounts, self.outboxes);
                } else {
                    self.tell_route(link, entry, origin, weight);
                }
            }
        } else if let weight @ 1.. = book.weight(name, link.listener()) {
            self.tell(link, entry, weight);
        }
        Some(())
    }

    fn tell(&mut self, link: &mut OpenLink, entry: Entry<'_>, weight: u64) {
        self.steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
        if !link.terms.asks_for(entry.account, entry.pattern) {
            return;
        }
        let mut weight = u32::try_from(weight).unwrap_or(u32::MAX);
        if link.kind == LinkKind::GatewayIn {
            weight = weight.min(1);
            // nats-server ignores the plain subscriptions of an account until it has heard this.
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

    fn tell_route(&mut self, route: &OpenLink, entry: Entry<'_>, origin: &[u8], weight: u64) {
        self.steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
        if route.terms.imports(entry.account, entry.pattern) {
            let weight = u32::try_from(weight).unwrap_or(u32::MAX);
            route.tell(entry, origin, weight, self.accounts, self.outboxes);
        }
    }
}
