//! Queries all shards for the links to other servers.

use super::{Collector, Scan};
use crate::reply::Rejection;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ClientNumber;
use trunkline_routing::links::Link;
use trunkline_shards::session::route::{RemoteSubscription, RouteRecord};
use trunkline_shards::shard::command::{Command, CommandResponse};
use trunkline_shards::shard::stats::{EdgeCursor, EdgeFilter, EdgeRecord, StatsPage, StatsQuery};

const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Collector {
    /// All routes, oldest first.
    pub(crate) async fn links(&self) -> Result<Vec<RouteRecord>, Rejection> {
        let mut responses = self.query_all(&[StatsQuery::Routes]).await?;

        let mut records = Vec::new();
        let mut migrated = Vec::new();
        while let Some((_, StatsPage::Routes { routes, departed })) = responses.next().await? {
            records.extend(routes);
            migrated.extend(departed);
        }
        records.extend(migrated);
        sort_and_dedup_links(&mut records, |record| record);
        Ok(records)
    }

    /// Waits until the other servers have received all of this server's current subscriptions. A
    /// link that closes is not waited for, because its replacement starts by sending all
    /// subscriptions.
    pub(crate) async fn flush_links(&self) -> Result<(), Rejection> {
        let mut flush_targets = self.start_flushes().await?;
        let is_missed = |link: &RouteRecord| !flush_targets.contains_key(&link.info.link.number);
        // Start again if a link was missed because it was migrating between shards.
        if self.links().await?.iter().any(is_missed) {
            flush_targets = self.start_flushes().await?;
        }

        // A link without a target yields `None`, which is less than any `Some`, so it counts as
        // flushed.
        let is_unflushed =
            |link: &RouteRecord| flush_targets.get(&link.info.link.number) > Some(&link.flushed);
        while self.links().await?.iter().any(is_unflushed) {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts a flush on every route. Returns the position at which each route's flush is complete.
    async fn start_flushes(&self) -> Result<BTreeMap<ClientNumber, u64>, Rejection> {
        let mut flush_targets = BTreeMap::new();
        for shard in self.shards() {
            if let CommandResponse::Flushing(targets) =
                self.run(shard, Command::FlushRoutes).await?
            {
                flush_targets.extend(targets);
            }
        }
        Ok(flush_targets)
    }

    /// The edges (leaf node or gateway links), oldest first. `check` is called on each record, and
    /// can abort the query.
    pub(crate) async fn edges(
        &self,
        filter: EdgeFilter,
        check: impl Fn(&EdgeRecord) -> Result<(), Rejection>,
    ) -> Result<Vec<EdgeRecord>, Rejection> {
        let query = StatsQuery::Edges {
            from: EdgeCursor::default(),
            filter: Arc::new(filter),
        };
        let mut responses = self.query_all(&[query]).await?;

        let mut records = Vec::<EdgeRecord>::new();
        let mut all_migrated = Vec::new();
        while let Some((_, page)) = responses.next().await? {
            if let StatsPage::Edges {
                edges, departed, ..
            } = page
            {
                for edge in edges {
                    check(&edge)?;
                    push_or_merge(edge, &mut records);
                }
                all_migrated.extend(departed);
            }
        }

        records.extend(all_migrated.into_iter().map(|link| EdgeRecord {
            link,
            accounts: BTreeMap::new(),
        }));
        sort_and_dedup_links(&mut records, |edge| &edge.link);
        Ok(records)
    }
}

impl Scan<'_> {
    /// The leaf node or gateway links, oldest first.
    pub(crate) async fn edges(&self, filter: EdgeFilter) -> Result<Vec<EdgeRecord>, Rejection> {
        let check = |edge: &EdgeRecord| {
            let bytes = edge.subscriptions().map(RemoteSubscription::json_bytes);
            self.add_listed_bytes(bytes.sum(), "retry without subs, or for one account")
        };
        self.collector.edges(filter, check).await
    }

    /// The subscriptions that the other server has sent over a link, in no particular order. Empty
    /// if the link has closed.
    pub(crate) async fn remote_subscriptions(
        &self,
        link: Link,
    ) -> Result<Vec<RemoteSubscription>, Rejection> {
        let mut records = Vec::new();
        let mut cursor = Some(0);
        while let Some(next) = cursor.take() {
            let command = Command::RouteSubscriptions(link.number, next);
            if let CommandResponse::RouteSubscriptions(page, next) =
                self.collector.run(link.shard, command).await?
            {
                let bytes = page.iter().map(RemoteSubscription::json_bytes).sum();
                self.add_listed_bytes(bytes, "retry without subs")?;
                records.extend(page);
                cursor = next;
            }
        }
        Ok(records)
    }
}

/// Appends a record. If it continues the previous record, because a link spans two pages, the two
/// are merged.
fn push_or_merge(edge: EdgeRecord, records: &mut Vec<EdgeRecord>) {
    match records.last_mut() {
        Some(last) if last.link.info.link == edge.link.info.link => last.merge_page(edge),
        _ => records.push(edge),
    }
}

/// Sorts records by link number and removes duplicates. A link that migrated between shards may
/// occur twice. Its first record is kept.
fn sort_and_dedup_links<T>(records: &mut Vec<T>, link_of: impl Fn(&T) -> &RouteRecord) {
    records.sort_cold_by_key(|link| link_of(link).info.link.number);
    records.dedup_by_key(|link| link_of(link).info.link.number);
}
