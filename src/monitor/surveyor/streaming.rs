//! Queries for NATS Streaming clients, which are all served by one shard.

use super::Scan;
use crate::reply::Refusal;
use std::ops::ControlFlow;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::limits::SURVEYED_RECORDS;
use trunkline_shards::shard::survey::{SurveyPage, SurveyQuery};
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
    pub(crate) async fn adapter(&self, account: AccountId) -> Result<Option<Adapter>, Refusal> {
        for shard in self.surveyor.shards() {
            let query = SurveyQuery::StreamingCounts { account };
            if let SurveyPage::StreamingCounts(Some(counts)) =
                self.surveyor.ask(shard, query).await?
            {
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
    ) -> Result<(), Refusal> {
        let mut from: Option<Box<str>> = Some(after.into());
        while let Some(after) = from.take() {
            let account = adapter.account;
            let query = SurveyQuery::StreamingClients { account, after };
            let page = self.surveyor.ask(adapter.shard, query).await?;
            if let SurveyPage::StreamingClients(clients) = page {
                // Only a full page can be followed by another.
                let last = clients.get(SURVEYED_RECORDS - 1);
                let next = last.map(|last| last.id.as_str().into());
                let flow = clients.into_iter().try_for_each(&mut visit);
                from = next.filter(|_| flow.is_continue());
            }
        }
        Ok(())
    }
}
