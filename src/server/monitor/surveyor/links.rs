//! The links to other servers, from all shards.

use super::{Scan, Surveyor};
use crate::monitor::reply::Refusal;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use trunkline_routing::cluster::Link;
use trunkline_shards::session::route::{RemoteSubscription, RouteRecord};
use trunkline_shards::shard::command::{Command, Outcome};

const FLUSH_CHECKED_EVERY: Duration = Duration::from_millis(1);

impl Surveyor {
    /// All links, the oldest first.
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

impl Scan<'_> {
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
