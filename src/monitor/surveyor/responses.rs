//! Sends queries to several shards at once, and yields their pages.

use super::{Collector, receive};
use crate::reply::Rejection;
use tokio::sync::oneshot;
use trunkline_base::ids::ShardId;
use trunkline_runtime::directive::Directive;
use trunkline_runtime::pulse::PumpStats;
use trunkline_runtime::stats_request::{StatsRequest, StatsResponse};
use trunkline_shards::shard::stats::{StatsPage, StatsQuery};

/// All pages for some queries: shard by shard, and for each shard in the order of the queries.
/// Empty pages may be omitted.
///
/// Only the current shard is asked for more than its first response, which bounds the memory.
#[derive(Debug)]
pub(super) struct Responses<'a> {
    collector: &'a Collector,
    /// The unread responses. The next one is last.
    pending: Vec<(ShardId, Pending)>,
    /// The current shard, and the unread pages of its latest response.
    shard: ShardId,
    pages: std::vec::IntoIter<StatsPage>,
    pump_stats: PumpStats,
}

#[derive(Debug)]
enum Pending {
    Ready(Box<StatsResponse>),
    Sent(oneshot::Receiver<StatsResponse>),
}

impl Collector {
    pub(super) async fn query(
        &self,
        shard: ShardId,
        query: StatsQuery,
    ) -> Result<Responses<'_>, Rejection> {
        self.query_each(vec![(shard, vec![query])]).await
    }

    /// The response to a query that has one page. `None` stands for an empty page.
    pub(super) async fn query_page(
        &self,
        shard: ShardId,
        query: StatsQuery,
    ) -> Result<Option<StatsPage>, Rejection> {
        let first = self.query(shard, query).await?.next().await?;
        Ok(first.map(|(_, page)| page))
    }

    pub(super) async fn query_all(
        &self,
        queries: &[StatsQuery],
    ) -> Result<Responses<'_>, Rejection> {
        let requests = self.shards().map(|shard| (shard, queries.to_vec()));
        self.query_each(requests.collect()).await
    }

    /// Sends each of the given shards its own queries.
    pub(super) async fn query_each(
        &self,
        requests: Vec<(ShardId, Vec<StatsQuery>)>,
    ) -> Result<Responses<'_>, Rejection> {
        let now = self.clock.now();

        // The shard that is awaited first gets its request last. When it has responded, the others
        // usually have too, so the monitor's thread sleeps only once.
        let mut responses = Responses::new(self);
        for (shard, queries) in requests.into_iter().rev() {
            match self.doorbells.respond_for_sleeping(shard, &queries, now) {
                Some(response) => {
                    let ready = Pending::Ready(Box::new(response));
                    responses.pending.push((shard, ready));
                }
                None => responses.send(shard, queries).await?,
            }
        }
        Ok(responses)
    }

    /// Like [`Collector::query_all`], but wakes every shard.
    pub(super) async fn wake_and_query_all(
        &self,
        query: StatsQuery,
    ) -> Result<Responses<'_>, Rejection> {
        let mut responses = Responses::new(self);
        for shard in self.shards().rev() {
            responses.send(shard, vec![query.clone()]).await?;
        }
        Ok(responses)
    }
}

impl<'a> Responses<'a> {
    fn new(collector: &'a Collector) -> Responses<'a> {
        Responses {
            collector,
            pending: Vec::new(),
            shard: ShardId(0),
            pages: Default::default(),
            pump_stats: PumpStats::default(),
        }
    }

    /// Sends a request, whose response will be read before the other pending ones.
    async fn send(&mut self, shard: ShardId, queries: Vec<StatsQuery>) -> Result<(), Rejection> {
        let (request, response) = StatsRequest::new(queries);
        self.pending.push((shard, Pending::Sent(response)));
        self.collector
            .send_directive(shard, Directive::Query(request))
            .await
    }

    /// The next page, and the shard that it describes.
    pub(super) async fn next(&mut self) -> Result<Option<(ShardId, StatsPage)>, Rejection> {
        loop {
            if let Some(page) = self.pages.next() {
                return Ok(Some((self.shard, page)));
            }

            let Some((shard, pending)) = self.pending.pop() else {
                return Ok(None);
            };
            let response = match pending {
                Pending::Ready(response) => *response,
                Pending::Sent(response) => receive(shard, response).await?,
            };
            if !response.remaining.is_empty() {
                self.send(shard, response.remaining).await?;
            }

            self.shard = shard;
            self.pages = response.pages.into_iter();
            self.pump_stats = response.pump_stats;
        }
    }

    /// The event loop statistics of the shard that sent the last page.
    pub(super) fn pump_stats(&self) -> &PumpStats {
        &self.pump_stats
    }
}
