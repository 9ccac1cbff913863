//! Lists a shard's edges (its leaf node and gateway links), a page at a time. *Control path,
//! between the steps of a turn.*

use super::{StatsPage, StatsView};
use crate::session::route::{RemoteSubscription, Route, RouteRecord};
use std::collections::{BTreeMap, HashSet};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ClientNumber, Slot};
use trunkline_base::limits::{
    MONITOR_CONNECTIONS_PER_TURN, MONITOR_RECORDS_PER_TURN, MONITOR_SUBSCRIPTION_BYTES,
    MONITOR_SUBSCRIPTIONS_PER_TURN,
};
use trunkline_routing::interest::AnnouncedPattern;
use trunkline_routing::links::LinkFamily;
use trunkline_routing::router::OpenLink;

/// The work limit of a page, in units of scanned subscriptions, and the cost of other steps in
/// those units.
const MAX_PAGE_COST: usize = MONITOR_SUBSCRIPTIONS_PER_TURN as usize;
const RECORD_COST: usize = MAX_PAGE_COST / MONITOR_RECORDS_PER_TURN;
const SKIPPED_LINK_COST: usize = MAX_PAGE_COST / MONITOR_CONNECTIONS_PER_TURN as usize;
const LISTED_COST: usize = 4;
const BYTES_PER_COST: usize = MONITOR_SUBSCRIPTION_BYTES / MAX_PAGE_COST;

/// Selects the links to list, and the level of detail.
#[derive(Clone, Debug)]
pub struct EdgeFilter {
    pub family: LinkFamily,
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
    /// Set if the last page ended within the link in `slot`.
    resume_at: Option<ResumePoint>,
}

/// The first subscription of a link that did not fit on a page.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ResumePoint {
    link: ClientNumber,
    subscription: RemoteSubscription,
}

impl EdgeCursor {
    /// Where to start listing the subscriptions of `link`, in `account` or in all accounts.
    fn start_in(&self, link: &OpenLink, account: Option<AccountId>) -> AnnouncedPattern<'_> {
        match &self.resume_at {
            Some(point) if point.link == link.number => AnnouncedPattern {
                account: point.subscription.account,
                pattern: &point.subscription.pattern,
                queue: &point.subscription.queue,
            },
            _ => AnnouncedPattern {
                account: account.unwrap_or_default(),
                pattern: b"",
                queue: b"",
            },
        }
    }
}

/// A link, and some of its subscriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeRecord {
    pub link: RouteRecord,
    /// The subscriptions by account. An inbound gateway has an entry, possibly empty, for each
    /// account that has been announced to it.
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
    pub fn all(family: LinkFamily) -> EdgeFilter {
        EdgeFilter {
            family,
            account: None,
            numbers: None,
            detail: EdgeDetail::None,
        }
    }

    fn matches(&self, link: &OpenLink) -> bool {
        link.kind.family() == self.family && self.matches_link(link.number, account_of(link))
    }

    /// Whether the filter matches a link. `account` is that of a leaf node.
    fn matches_link(&self, number: ClientNumber, account: Option<AccountId>) -> bool {
        let accounts = account.zip(self.account);
        accounts.is_none_or(|(actual, expected)| actual == expected)
            && (self.numbers.as_ref()).is_none_or(|numbers| numbers.contains(&number))
    }
}

impl EdgeRecord {
    /// Merges in the next page of the same link.
    pub fn merge_page(&mut self, rest: EdgeRecord) {
        for (account, next_page) in rest.accounts {
            let merged = self.accounts.entry(account).or_default();
            merged.count += next_page.count;
            merged.groups += next_page.groups;
            merged.listed.extend(next_page.listed);
        }
    }

    pub fn subscriptions(&self) -> impl Iterator<Item = &RemoteSubscription> {
        self.accounts.values().flat_map(|interest| &interest.listed)
    }

    /// Adds the subscriptions from `first` on, until the page is full. Returns the first one that
    /// did not fit.
    fn add_subscriptions(
        &mut self,
        route: &Route,
        first: AnnouncedPattern<'_>,
        account: Option<AccountId>,
        detail: EdgeDetail,
        cost: &mut usize,
    ) -> Option<RemoteSubscription> {
        let is_match = |entry: &AnnouncedPattern<'_>| account.is_none_or(|id| id == entry.account);
        for entry in route.subscriptions_from(first).take_while(is_match) {
            let owned = || RemoteSubscription {
                account: entry.account,
                pattern: entry.pattern.into(),
                queue: entry.queue.into(),
            };
            if *cost >= MAX_PAGE_COST {
                return Some(owned());
            }

            let interest = self.accounts.entry(entry.account).or_default();
            interest.count += 1;
            interest.groups += usize::from(!entry.queue.is_empty());
            *cost += 1 + (entry.pattern.len() + entry.queue.len()) / BYTES_PER_COST;
            if detail == EdgeDetail::Listed {
                interest.listed.push(owned());
                *cost += LISTED_COST;
            }
        }
        None
    }
}

impl StatsView<'_> {
    pub(super) fn edges(&self, from: &EdgeCursor, filter: &EdgeFilter) -> StatsPage {
        let links = &self.common.router.links;
        let first = Slot(from.slot);
        if filter.family == LinkFamily::Leafs {
            return self.edges_among(links.edges_from(first), from, filter);
        }

        // Find the few gateways without scanning the many leaf nodes.
        let gateways = links.gateways().filter(|link| link.id.slot >= first);
        let mut gateways: Vec<&OpenLink> = gateways.collect();
        gateways.sort_cold_by_key(|link| link.id.slot);
        self.edges_among(gateways.into_iter(), from, filter)
    }

    fn edges_among<'l>(
        &self,
        links: impl Iterator<Item = &'l OpenLink>,
        from: &EdgeCursor,
        filter: &EdgeFilter,
    ) -> StatsPage {
        let mut edges = Vec::new();
        let mut next = None;
        let mut cost = 0;
        for link in links {
            let slot = link.id.slot.0;
            if cost >= MAX_PAGE_COST {
                next = Some(EdgeCursor {
                    slot,
                    resume_at: None,
                });
                break;
            }
            let route = match self.connections.sessions.route(link.id) {
                Some(route) if filter.matches(link) => route,
                _ => {
                    cost += SKIPPED_LINK_COST;
                    continue;
                }
            };

            let mut record = EdgeRecord {
                link: route.record(&self.common.router),
                accounts: BTreeMap::new(),
            };
            cost += RECORD_COST;
            if filter.detail != EdgeDetail::None {
                let account = account_of(link).or(filter.account);
                let first = from.start_in(link, account);
                let rest =
                    record.add_subscriptions(route, first, account, filter.detail, &mut cost);
                next = rest.map(|subscription| EdgeCursor {
                    slot,
                    resume_at: Some(ResumePoint {
                        link: link.number,
                        subscription,
                    }),
                });

                // An announced account has an entry even if it has no subscriptions.
                let announced = link.edge.iter().flat_map(|edge| &edge.announced_accounts);
                for id in announced.filter(|id| account.is_none_or(|account| account == **id)) {
                    record.accounts.entry(*id).or_default();
                    cost += 1;
                }
            }

            edges.push(record);
            if next.is_some() {
                break;
            }
        }

        // Links that have just moved away are only reported on the last page.
        let departed = match next {
            Some(_) => Vec::new(),
            None => self.departed_edges(filter),
        };
        StatsPage::Edges {
            edges,
            departed,
            next,
        }
    }

    fn departed_edges(&self, filter: &EdgeFilter) -> Vec<RouteRecord> {
        let accounts = &self.common.settings.accounts;
        let matching = self
            .recently_departed_links(filter.family)
            .filter(|record| {
                let pinned = record.info.share.pinned_account();
                let account = pinned.and_then(|name| accounts.find_by_name(name.as_bytes()));
                filter.matches_link(record.info.link.number, account)
            });
        matching.cloned().collect()
    }
}

/// The account of a leaf node.
fn account_of(link: &OpenLink) -> Option<AccountId> {
    link.edge.as_ref()?.account
}
