//! Queries all shards for the links to other servers.

use super::{Scan, Surveyor};
use crate::reply::Refusal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ClientNumber;
use trunkline_routing::links::Link;
use trunkline_shards::session::route::{RemoteSubscription, RouteRecord};
use trunkline_shards::shard::command::{Command, Outcome};
use trunkline_shards::shard::survey::{
    EdgeCursor, EdgeFilter, EdgeRecord, SurveyPage, SurveyQuery,
};

const FLUSH_CHECKED_EVERY: Duration = Duration::from_millis(1);

impl Surveyor {
    /// All routes, oldest first.
    pub(crate) async fn links(&self) -> Result<Vec<RouteRecord>, Refusal> {
        let mut all = Vec::new();
        let mut left = Vec::new();
        for shard in self.shards() {
            if let Outcome::Routes(own, gone) = self.run(shard, Command::Routes).await? {
                all.extend(own);
                left.extend(gone);
            }
        }
        all.extend(left);
        sort_and_dedup_links(&mut all, |record| record);
        Ok(all)
    }

    /// Waits until the other servers have received all of this server's current subscriptions. A
    /// link that closes is not waited for, because its replacement starts by sending all
    /// subscriptions.
    pub(crate) async fn flush_links(&self) -> Result<(), Refusal> {
        let mut ends = self.begin_flushes().await?;
        let is_missed = |one: &RouteRecord| !ends.contains_key(&one.facts.link.number);
        // Start again if a link was missed because it was migrating between shards.
        if self.links().await?.iter().any(is_missed) {
            ends = self.begin_flushes().await?;
        }
        // A link without a target yields `None`, which is less than any `Some`, so it counts as
        // flushed.
        let is_behind = |one: &RouteRecord| ends.get(&one.facts.link.number) > Some(&one.flushed);
        while self.links().await?.iter().any(is_behind) {
            sleep(FLUSH_CHECKED_EVERY).await;
        }
        Ok(())
    }

    /// Starts a flush on every route. Returns the position at which each route's flush is complete.
    async fn begin_flushes(&self) -> Result<BTreeMap<ClientNumber, u64>, Refusal> {
        let mut ends = BTreeMap::new();
        for shard in self.shards() {
            if let Outcome::Flushing(some) = self.run(shard, Command::FlushRoutes).await? {
                ends.extend(some);
            }
        }
        Ok(ends)
    }
}

impl Surveyor {
    /// The edges (leaf node or gateway links), oldest first. `check` is called on each record, and
    /// can abort the query.
    pub(crate) async fn edges(
        &self,
        wanted: EdgeFilter,
        check: impl Fn(&EdgeRecord) -> Result<(), Refusal>,
    ) -> Result<Vec<EdgeRecord>, Refusal> {
        let wanted = Arc::new(wanted);
        let mut all = Vec::<EdgeRecord>::new();
        let mut gone = Vec::new();
        for shard in self.shards() {
            let mut from = Some(EdgeCursor::default());
            while let Some(next) = from.take() {
                let wanted = Arc::clone(&wanted);
                let page = self.ask(shard, SurveyQuery::Edges { from: next, wanted });
                if let SurveyPage::Edges { edges, left, next } = page.await? {
                    edges.iter().try_for_each(&check)?;
                    edges.into_iter().for_each(|edge| add(edge, &mut all));
                    gone.extend(left);
                    from = next;
                }
            }
        }
        all.extend(gone.into_iter().map(|link| EdgeRecord {
            link,
            accounts: BTreeMap::new(),
        }));
        sort_and_dedup_links(&mut all, |edge| &edge.link);
        Ok(all)
    }
}

impl Scan<'_> {
    /// The leaf node or gateway links, oldest first.
    pub(crate) async fn edges(&self, wanted: EdgeFilter) -> Result<Vec<EdgeRecord>, Refusal> {
        let check = |edge: &EdgeRecord| {
            let bytes = edge.subscriptions().map(RemoteSubscription::json_bytes);
            self.count_listed(bytes.sum(), "retry without subs, or for one account")
        };
        self.surveyor.edges(wanted, check).await
    }

    /// The subscriptions that the other server has sent over a link, in no particular order. Empty
    /// if the link has closed.
    pub(crate) async fn remote_subscriptions(
        &self,
        link: Link,
    ) -> Result<Vec<RemoteSubscription>, Refusal> {
        let mut all = Vec::new();
        let mut from = Some(0);
        while let Some(next) = from.take() {
            let command = Command::RouteSubscriptions(link.number, next);
            if let Outcome::RouteSubscriptions(page, next) =
                self.surveyor.run(link.shard, command).await?
            {
                let bytes = page.iter().map(RemoteSubscription::json_bytes).sum();
                self.count_listed(bytes, "retry without subs")?;
                all.extend(page);
                from = next;
            }
        }
        Ok(all)
    }
}

/// Appends a record. If it continues the previous record, because a link spans two pages, the two
/// are merged.
fn add(edge: EdgeRecord, all: &mut Vec<EdgeRecord>) {
    match all.last_mut() {
        Some(last) if last.link.facts.link == edge.link.facts.link => last.extend(edge),
        _ => all.push(edge),
    }
}

/// Sorts records by link number and removes duplicates. A link that migrated between shards may
/// occur twice. Its first record is kept.
fn sort_and_dedup_links<T>(all: &mut Vec<T>, record: impl Fn(&T) -> &RouteRecord) {
    all.sort_cold_by_key(|one| record(one).facts.link.number);
    all.dedup_by_key(|one| record(one).facts.link.number);
}
