//! The slow consumers that the shards have recently closed, for the metrics and the console.

use super::context::MonitorContext;
use super::reply::Refusal;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_shards::session::slow_consumer::SlowConsumer;

/// The `count` most recent slow consumers across all shards, newest first.
pub async fn newest_slow_consumers(
    context: &MonitorContext,
    count: usize,
) -> Result<Vec<SlowConsumer>, Refusal> {
    let mut all = context.surveyor.scan().await?.slow_consumers().await?;
    all.sort_cold_by_key(|one| Reverse(one.closed_at));
    all.truncate(count);
    Ok(all)
}
