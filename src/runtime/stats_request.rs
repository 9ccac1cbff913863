//! Monitoring queries on their way through a shard. *Control path.*
//!
//! Waking a thread costs as much as a page of statistics does. A request therefore carries several
//! queries, and the shard collects their pages before it wakes the monitor. It produces one page
//! per turn (one pass of its event loop), and then puts the request back into its own mailbox.
//!
//! A shard without connections need not wake at all, if it has published its statistics for the
//! duration of its sleep.

use super::pulse::PumpStats;
use std::collections::VecDeque;
use tokio::sync::oneshot;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ConnectionId;
use trunkline_shards::session::route::SendQueue;
use trunkline_shards::shard::Shard;
use trunkline_shards::shard::stats::{IdleStats, StatsPage, StatsQuery, StreamListing};

/// Maximum number of pages in a response. It bounds the memory of a response, and the work that a
/// shard does for a request that was cancelled.
const PAGES_MAX: usize = 16;

/// Queries for one shard, and the pages that it has produced so far.
#[derive(Debug)]
pub struct StatsRequest {
    queries: VecDeque<StatsQuery>,
    pages: Vec<StatsPage>,
    reply: oneshot::Sender<StatsResponse>,
}

/// A shard's response to a [`StatsRequest`].
#[derive(Debug, Default)]
pub struct StatsResponse {
    /// The pages, in the order of the queries. Empty pages may be omitted.
    pub pages: Vec<StatsPage>,
    /// The queries for the pages that did not fit.
    pub remaining: Vec<StatsQuery>,
    pub pump_stats: PumpStats,
}

/// The statistics of a sleeping shard.
#[derive(Debug)]
pub(super) struct PublishedStats {
    pub(super) shard: IdleStats,
    pub(super) pump_stats: PumpStats,
    /// When the shard's next timer is due.
    pub(super) expires_at: MonoTime,
}

/// Whether a shard publishes its statistics before its next sleep. It does so only after a query,
/// and when it trims its memory after a quiet second. Messages thus cause no such work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Publishing {
    #[default]
    NotDue,
    WithoutSums,
    /// Also the sums over its streams.
    WithSums,
}

impl PublishedStats {
    pub(super) fn respond(&self, queries: &[StatsQuery], now: MonoTime) -> Option<StatsResponse> {
        if now >= self.expires_at {
            return None;
        }

        Some(StatsResponse {
            pages: self.shard.respond(queries)?,
            remaining: Vec::new(),
            pump_stats: self.pump_stats.clone(),
        })
    }
}

impl StatsRequest {
    /// Creates a request for all pages of `queries`, and the receiver of its response.
    pub fn new(queries: Vec<StatsQuery>) -> (StatsRequest, oneshot::Receiver<StatsResponse>) {
        let (reply, response) = oneshot::channel();
        let request = StatsRequest {
            queries: queries.into(),
            pages: Vec::new(),
            reply,
        };
        (request, response)
    }

    /// The statistics that the shard should publish, in case the current query is repeated.
    pub(super) fn publishing(&self) -> Publishing {
        match self.queries.front() {
            Some(StatsQuery::Streams {
                listing: StreamListing::Sums,
                ..
            }) => Publishing::WithSums,
            _ => Publishing::WithoutSums,
        }
    }

    /// Adds the next page. Returns whether the response should get another.
    pub(super) fn add_page(
        &mut self,
        shard: &Shard,
        send_queue_of: impl Fn(ConnectionId) -> Option<SendQueue>,
    ) -> bool {
        if let Some(query) = self.queries.pop_front() {
            let mut page = shard.query_stats(&query);
            if let StatsPage::Records(records) = &mut page {
                for record in records.iter_mut().filter(|record| record.sent.bytes > 0) {
                    let queue = send_queue_of(record.id);
                    record.send_queue_bytes = queue.map_or(0, |queue| queue.unsent);
                }
            }

            if let Some(next) = query.next(&page) {
                self.queries.push_front(next);
            }
            self.pages.push(page);
        }

        !self.queries.is_empty() && self.pages.len() < PAGES_MAX
    }

    /// Sends the pages that the request has so far.
    pub(super) fn respond(self, pump_stats: &PumpStats) {
        // The HTTP request may have been cancelled.
        let _ = self.reply.send(StatsResponse {
            pages: self.pages,
            remaining: self.queries.into(),
            pump_stats: pump_stats.clone(),
        });
    }
}
