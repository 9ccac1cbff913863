//! Lists a shard's edges (its leaf node and gateway links), a page at a time. *Control path,
//! between the steps of a turn.*

use super::{Survey, SurveyPage};
use crate::session::route::{RemoteSubscription, Route, RouteRecord};
use std::collections::{BTreeMap, HashSet};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ClientNumber, Slot};
use trunkline_base::limits::{
    SURVEYED_CONNECTIONS, SURVEYED_RECORDS, SURVEYED_SUBSCRIPTION_BYTES, SURVEYED_SUBSCRIPTIONS,
};
use trunkline_routing::interest::Entry;
use trunkline_routing::links::Family;
use trunkline_routing::router::OpenLink;

/// The work limit of a page, in units of scanned subscriptions, and the cost of other steps in
/// those units.
const WORK_MAX: usize = SURVEYED_SUBSCRIPTIONS as usize;
const WORK_OF_RECORD: usize = WORK_MAX / SURVEYED_RECORDS;
const WORK_OF_UNWANTED: usize = WORK_MAX / SURVEYED_CONNECTIONS as usize;
const WORK_OF_LISTED: usize = 4;
const BYTES_PER_WORK: usize = SURVEYED_SUBSCRIPTION_BYTES / WORK_MAX;

/// Selects the links to list, and the level of detail.
#[derive(Clone, Debug)]
pub struct EdgeFilter {
    pub family: Family,
    /// For leaf nodes, selects the links of this account. For gateways, selects the subscriptions
    /// in this account.
    pub account: Option<AccountId>,
    /// Only the links with these connection numbers.
    pub numbers: Option<HashSet<ClientNumber>>,
    pub detail: EdgeDetail,
}

/// How much to report about the subscriptions behind a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EdgeDetail {
    None,
    Counted,
    Listed,
}

/// A cursor in a list of links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EdgeCursor {
    slot: u32,
    /// If the last page ended within the link in `slot`: that link, and its next subscription.
    within: Option<(ClientNumber, RemoteSubscription)>,
}

/// A link, and some of its subscriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeRecord {
    pub link: RouteRecord,
    /// The subscriptions by account. An inbound gateway has an empty entry for each account that
    /// has been announced to it.
    pub accounts: BTreeMap<AccountId, AccountInterest>,
}

/// The subscriptions behind a link in one account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountInterest {
    pub count: usize,
    /// How many of the subscriptions are queue groups.
    pub groups: usize,
    pub listed: Vec<RemoteSubscription>,
}

impl EdgeFilter {
    /// Selects all links of a family, without their subscriptions.
    pub fn all(family: Family) -> EdgeFilter {
        EdgeFilter {
            family,
            account: None,
            numbers: None,
            detail: EdgeDetail::None,
        }
    }

    fn takes(&self, link: &OpenLink) -> bool {
        link.kind.family() == self.family && self.takes_link(link.number, account_of(link))
    }

    /// Whether the filter matches a link. `account` is that of a leaf node.
    fn takes_link(&self, number: ClientNumber, account: Option<AccountId>) -> bool {
        let accounts = account.zip(self.account);
        accounts.is_none_or(|(own, wanted)| own == wanted)
            && (self.numbers.as_ref()).is_none_or(|numbers| numbers.contains(&number))
    }
}

impl EdgeRecord {
    /// Merges in the next page of the same link.
    pub fn extend(&mut self, rest: EdgeRecord) {
        for (account, more) in rest.accounts {
            let own = self.accounts.entry(account).or_default();
            own.count += more.count;
            own.groups += more.groups;
            own.listed.extend(more.listed);
        }
    }

    pub fn subscriptions(&self) -> impl Iterator<Item = &RemoteSubscription> {
        self.accounts.values().flat_map(|one| &one.listed)
    }

    /// Adds the subscriptions from `first` on, until the page is full. Returns the first one that
    /// did not fit.
    fn add_subscriptions(
        &mut self,
        route: &Route,
        first: Entry<'_>,
        wanted: (Option<AccountId>, EdgeDetail),
        work: &mut usize,
    ) -> Option<RemoteSubscription> {
        let (account, detail) = wanted;
        let is_wanted = |entry: &Entry<'_>| account.is_none_or(|own| own == entry.account);
        for entry in route.subscriptions_from(first).take_while(is_wanted) {
            let owned = || RemoteSubscription {
                account: entry.account,
                pattern: entry.pattern.into(),
                queue: entry.queue.into(),
            };
            if *work >= WORK_MAX {
                return Some(owned());
            }
            let interest = self.accounts.entry(entry.account).or_default();
            interest.count += 1;
            interest.groups += usize::from(!entry.queue.is_empty());
            *work += 1 + (entry.pattern.len() + entry.queue.len()) / BYTES_PER_WORK;
            if detail == EdgeDetail::Listed {
                interest.listed.push(owned());
                *work += WORK_OF_LISTED;
            }
        }
        None
    }
}

impl Survey<'_> {
    pub(super) fn edges(&self, from: &EdgeCursor, wanted: &EdgeFilter) -> SurveyPage {
        let links = &self.sessions.router.links;
        let first = Slot(from.slot);
        if wanted.family == Family::Leafs {
            return self.edges_among(links.edges_from(first), from, wanted);
        }
        // Find the few gateways without scanning the many leaf nodes.
        let gateways = links.gateways().filter(|link| link.id.slot >= first);
        let mut gateways: Vec<&OpenLink> = gateways.collect();
        gateways.sort_cold_by_key(|link| link.id.slot);
        self.edges_among(gateways.into_iter(), from, wanted)
    }

    fn edges_among<'l>(
        &self,
        links: impl Iterator<Item = &'l OpenLink>,
        from: &EdgeCursor,
        wanted: &EdgeFilter,
    ) -> SurveyPage {
        let mut edges = Vec::new();
        let mut next = None;
        let mut work = 0;
        for link in links {
            let slot = link.id.slot.0;
            if work >= WORK_MAX {
                next = Some(EdgeCursor { slot, within: None });
                break;
            }
            let Some(route) = self.sessions.route(link.id).filter(|_| wanted.takes(link)) else {
                work += WORK_OF_UNWANTED;
                continue;
            };
            let mut record = EdgeRecord {
                link: route.record(&self.sessions.router),
                accounts: BTreeMap::new(),
            };
            work += WORK_OF_RECORD;
            if wanted.detail != EdgeDetail::None {
                let account = account_of(link).or(wanted.account);
                let within = from.within.as_ref().filter(|(it, _)| *it == link.number);
                let first = within.map(|(_, first)| first);
                let first = Entry {
                    account: first.map(|it| it.account).or(account).unwrap_or_default(),
                    pattern: first.map_or(b"", |it| &it.pattern),
                    queue: first.map_or(b"", |it| &it.queue),
                };
                let rest =
                    record.add_subscriptions(route, first, (account, wanted.detail), &mut work);
                next = rest.map(|rest| EdgeCursor {
                    slot,
                    within: Some((link.number, rest)),
                });
                let heard_of = link.edge.iter().flat_map(|edge| &edge.begun);
                for heard in heard_of.filter(|heard| account.is_none_or(|own| own == **heard)) {
                    record.accounts.entry(*heard).or_default();
                    work += 1;
                }
            }
            edges.push(record);
            if next.is_some() {
                break;
            }
        }
        let left = self.sessions.links_just_left(wanted.family);
        let is_wanted = |record: &&RouteRecord| {
            let named = record.facts.share.pinned_account();
            let accounts = &self.sessions.settings.accounts;
            let account = named.and_then(|name| accounts.named(name.as_bytes()));
            // Links that have just moved away are only reported on the last page.
            next.is_none() && wanted.takes_link(record.facts.link.number, account)
        };
        let left = left.filter(is_wanted).cloned().collect();
        SurveyPage::Edges { edges, left, next }
    }
}

/// The account of a leaf node.
fn account_of(link: &OpenLink) -> Option<AccountId> {
    link.edge.as_ref()?.account
}
