//! The statistics that a shard without connections reports in advance. *Control path, before such a
//! shard sleeps.*
//!
//! At light load, most shards of a large machine have no sessions, or only idle streams. Waking one
//! costs more than most queries do, and its state cannot change while it sleeps.
//!
//! Invariant: [`IdleStats::respond`] yields the same data as the shard would, until its next turn.

use super::{AccountCounts, AccountStreams, Counts, StatsPage, StatsQuery, StatsView};
use super::{StreamCursor, StreamListing};
use crate::shard::Shard;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::host::StreamTotals;
use trunkline_routing::links::LinkFamily;

/// Maximum number of accounts that are reported in advance. With more, that would cost more than
/// the wakeup that it may save.
const ACCOUNTS_MAX: usize = 64;

/// The data for the most frequent queries to a shard whose only sessions are those of JetStream.
#[derive(Debug)]
pub struct IdleStats {
    counts: Counts,
    /// `None` if there are too many accounts.
    account_counts: Option<Vec<AccountCounts>>,
    /// The sequence number of the next closed connection.
    next_close_seq: u64,
    /// Whether there are records of past connections, of failures, or of streams that wait for
    /// their account.
    has_records: bool,
    has_jetstream: bool,
    stream_totals: StreamTotals,
    /// The list of streams, which has no infos. `None` if it takes more than one page.
    streams: Option<Vec<AccountStreams>>,
    has_sums: bool,
}

impl Shard {
    /// Returns `None` if the shard has connections, replicas or unfinished file I/O. `with_sums`
    /// includes [`StreamListing::Sums`], which costs up to a page of work.
    pub fn idle_stats(&self, with_sums: bool) -> Option<IdleStats> {
        let view = StatsView::new(self);
        if !view.has_only_local_streams() || self.has_file_io_in_flight() {
            return None;
        }

        let StatsPage::StreamTotals { totals, next: None } =
            view.stream_totals(AccountId::default())
        else {
            return None;
        };
        let listing = if with_sums {
            StreamListing::Sums
        } else {
            StreamListing::Health
        };
        let streams = match view.streams(&StreamCursor::default(), listing) {
            StatsPage::Streams {
                accounts,
                next: None,
            } => Some(accounts),
            _ => None,
        };

        let accounts = &self.common.settings.accounts;
        let mut account_counts = None;
        if accounts.iter().nth(ACCOUNTS_MAX).is_none()
            && let StatsPage::Accounts { counts, .. } = view.account_counts(0)
        {
            account_counts = Some(counts);
        }

        let counts = view.counts();
        let next_close_seq = self.connections.history.closed.next_seq();
        let mut waiting_streams = self.storage.unhosted.after("");
        let has_records = next_close_seq > 0
            || self.slow_consumers().next().is_some()
            || !counts.failures.is_empty()
            || waiting_streams.next().is_some();
        Some(IdleStats {
            counts,
            account_counts,
            next_close_seq,
            has_records,
            has_jetstream: !self.is_unused(),
            stream_totals: totals,
            streams,
            has_sums: with_sums,
        })
    }
}

impl StatsView<'_> {
    /// Whether the shard only has the hosts of a few accounts with unreplicated streams.
    fn has_only_local_streams(&self) -> bool {
        if self.common.slots.len() > ACCOUNTS_MAX {
            return false;
        }

        let hosts = self.storage.accounts_from(AccountId::default());
        let local_hosts = hosts.filter(|(_, jetstream)| jetstream.replica_count() == 0);
        if local_hosts.count() < self.common.slots.len() {
            return false;
        }

        // A link that has just moved away is still reported here.
        [LinkFamily::Routes, LinkFamily::Leafs, LinkFamily::Gateways]
            .into_iter()
            .all(|family| self.recently_departed_links(family).next().is_none())
    }
}

impl IdleStats {
    /// The pages for `queries`. Empty ones may be omitted. Returns `None` if the shard itself must
    /// respond.
    pub fn respond(&self, queries: &[StatsQuery]) -> Option<Vec<StatsPage>> {
        let mut pages = Vec::new();
        for query in queries {
            match query {
                StatsQuery::Counts => pages.push(StatsPage::Counts(Box::new(self.counts.clone()))),
                StatsQuery::Accounts { from } => {
                    let mut counts = self.account_counts.clone()?;
                    counts.retain(|counts| counts.account >= AccountId(*from));
                    pages.push(StatsPage::Accounts {
                        counts,
                        ended: self.next_close_seq,
                        next: None,
                    });
                }
                StatsQuery::StreamTotals { from } if *from == AccountId::default() => {
                    let totals = self.stream_totals;
                    pages.push(StatsPage::StreamTotals { totals, next: None });
                }
                StatsQuery::Streams { from, listing } if self.has_list(from, *listing) => {
                    let accounts = self.streams.clone()?;
                    pages.push(StatsPage::Streams {
                        accounts,
                        next: None,
                    });
                }

                StatsQuery::Closed { .. }
                | StatsQuery::SlowConsumers
                | StatsQuery::Failures { .. }
                | StatsQuery::UnservedStreams { .. } => {
                    if self.has_records {
                        return None;
                    }
                }
                StatsQuery::StreamTotals { .. }
                | StatsQuery::Streams { .. }
                | StatsQuery::Stream { .. }
                | StatsQuery::Replicas { .. }
                | StatsQuery::Consumers { .. }
                | StatsQuery::AllConsumers { .. }
                | StatsQuery::InFlight { .. }
                | StatsQuery::ConsumersOfClient { .. }
                | StatsQuery::StoredSubjects { .. }
                | StatsQuery::StreamingCounts { .. }
                | StatsQuery::StreamingClients { .. } => {
                    if self.has_jetstream {
                        return None;
                    }
                }

                // Clients, links and the meta group have sessions of their own.
                StatsQuery::ConnectionTotals { .. }
                | StatsQuery::Connections { .. }
                | StatsQuery::Records { .. }
                | StatsQuery::Subscriptions { .. }
                | StatsQuery::Subjects { .. }
                | StatsQuery::Routes
                | StatsQuery::Edges { .. }
                | StatsQuery::MetaGroup
                | StatsQuery::DeadLetterSubjects { .. }
                | StatsQuery::UsageInCluster { .. } => {}
            }
        }
        Some(pages)
    }

    fn has_list(&self, from: &StreamCursor, listing: StreamListing) -> bool {
        let has_listing = match listing {
            StreamListing::Health => true,
            StreamListing::Sums => self.has_sums,
            StreamListing::InfosOf(_) | StreamListing::Infos => false,
        };
        has_listing && *from == StreamCursor::default()
    }
}
