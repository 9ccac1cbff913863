//! The slow consumers that the shards have recently closed, for the metrics and the console.

use super::context::MonitorContext;
use super::reply::Rejection;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_shards::session::slow_consumer::SlowConsumer;

/// The `count` most recent slow consumers across all shards, newest first.
pub async fn newest_slow_consumers(
    context: &MonitorContext,
    count: usize,
) -> Result<Vec<SlowConsumer>, Rejection> {
    let mut consumers = context.collector.scan().await?.slow_consumers().await?;
    consumers.sort_cold_by_key(|consumer| Reverse(consumer.closed_at));
    consumers.truncate(count);
    Ok(consumers)
}
