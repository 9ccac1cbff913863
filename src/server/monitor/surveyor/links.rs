//! The links to other servers, from all shards.

use super::{Scan, Surveyor};
use crate::monitor::reply::Refusal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use trunkline_routing::links::{EDGE_SHARD, Link};
use trunkline_shards::session::route::{RemoteSubscription, RouteRecord};
use trunkline_shards::shard::command::{Command, Outcome};
use trunkline_shards::shard::survey::{
    EdgeCursor, EdgeRecord, SurveyPage, SurveyQuery, WantedEdges,
};

const FLUSH_CHECKED_EVERY: Duration = Duration::from_millis(1);

impl Surveyor {
    /// All routes, the oldest first.
    pub(in crate::monitor) async fn links(&self) -> Result<Vec<RouteRecord>, Refusal> {
        let mut all = Vec::new();
        for shard in self.shards() {
            if let Outcome::Routes(records) = self.run(shard, Command::Routes).await? {
                all.extend(records);
            }
        }
        all.sort_unstable_by_key(|record| record.facts.link.number);
        Ok(all)
    }

    /// Waits until the other servers have all subscriptions that this one has now. A link that ends
    /// is not waited for: the next one begins with all subscriptions.
    pub(in crate::monitor) async fn flush_links(&self) -> Result<(), Refusal> {
        let mut ends = BTreeMap::new();
        for shard in self.shards() {
            if let Outcome::Flushing(some) = self.run(shard, Command::FlushRoutes).await? {
                ends.extend(some);
            }
        }
        let is_behind = |one: &RouteRecord| ends.get(&one.facts.link.number) > Some(&one.flushed);
        while self.links().await?.iter().any(is_behind) {
            sleep(FLUSH_CHECKED_EVERY).await;
        }
        Ok(())
    }
}

impl Surveyor {
    /// Leaf nodes or gateways, the oldest first. `check` sees each page, and may refuse it.
    pub(in crate::monitor) async fn edges(
        &self,
        wanted: WantedEdges,
        check: impl Fn(&EdgeRecord) -> Result<(), Refusal>,
    ) -> Result<Vec<EdgeRecord>, Refusal> {
        let (wanted, mut all) = (Arc::new(wanted), Vec::<EdgeRecord>::new());
        let mut from = Some(EdgeCursor::default());
        while let Some(next) = from.take() {
            let wanted = Arc::clone(&wanted);
            let survey_query = SurveyQuery::Edges { from: next, wanted };
            if let SurveyPage::Edges { edges, next } = self.ask(EDGE_SHARD, survey_query).await? {
                for edge in edges {
                    check(&edge)?;
                    match all.last_mut() {
                        Some(last) if last.link.facts.link == edge.link.facts.link => {
                            last.extend(edge)
                        }
                        _ => all.push(edge),
                    }
                }
                from = next;
            }
        }
        all.sort_by_cached_key(|edge| edge.link.facts.link.number);
        Ok(all)
    }
}

impl Scan<'_> {
    /// Leaf nodes or gateways, the oldest first.
    pub(in crate::monitor) async fn edges(
        &self,
        wanted: WantedEdges,
    ) -> Result<Vec<EdgeRecord>, Refusal> {
        let check = |edge: &EdgeRecord| {
            let bytes = edge.subscriptions().map(RemoteSubscription::json_bytes);
            self.count_listed(bytes.sum(), "ask without subs, or for one account")
        };
        self.surveyor.edges(wanted, check).await
    }

    /// The subscriptions behind a link, in any order. None if it has ended.
    pub(in crate::monitor) async fn remote_subscriptions(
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
                self.count_listed(bytes, "ask without subs")?;
                all.extend(page);
                from = next;
            }
        }
        Ok(all)
    }
}
