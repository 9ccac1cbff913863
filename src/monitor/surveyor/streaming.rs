//! Queries for NATS Streaming clients, which are all served by one shard.

use super::Scan;
use crate::reply::Rejection;
use std::ops::ControlFlow;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::limits::MONITOR_RECORDS_PER_TURN;
use trunkline_shards::shard::stats::{StatsPage, StatsQuery};
use trunkline_stan::report::{ClientReport, Counts};

/// The location and counters of the adapter, which is the part of the server that serves NATS
/// Streaming clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Adapter {
    shard: ShardId,
    account: AccountId,
    pub(crate) counts: Counts,
}

impl Scan<'_> {
    /// Finds the adapter. Returns `None` if it is not currently running on this server.
    pub(crate) async fn adapter(&self, account: AccountId) -> Result<Option<Adapter>, Rejection> {
        let query = StatsQuery::StreamingCounts { account };
        let mut responses = self.collector.query_all(&[query]).await?;
        while let Some((shard, page)) = responses.next().await? {
            if let StatsPage::StreamingCounts(Some(counts)) = page {
                return Ok(Some(Adapter {
                    shard,
                    account,
                    counts,
                }));
            }
        }
        Ok(None)
    }

    /// Calls `visit` for each client whose ID sorts after `after`, in order, until it returns
    /// `Break`.
    pub(crate) async fn visit_clients(
        &self,
        adapter: &Adapter,
        after: &str,
        mut visit: impl FnMut(ClientReport) -> ControlFlow<()>,
    ) -> Result<(), Rejection> {
        let mut cursor: Option<Box<str>> = Some(after.into());
        while let Some(after) = cursor.take() {
            let account = adapter.account;
            let query = StatsQuery::StreamingClients { account, after };
            let page = self.collector.query_page(adapter.shard, query).await?;
            if let Some(StatsPage::StreamingClients(clients)) = page {
                // Only a full page can be followed by another.
                let last = clients.get(MONITOR_RECORDS_PER_TURN - 1);
                let next = last.map(|last| last.id.as_str().into());
                if clients.into_iter().try_for_each(&mut visit).is_continue() {
                    cursor = next;
                }
            }
        }
        Ok(())
    }
}
