//! This server's rows (its *part*) of the cluster-wide account list. Merging sums the numbers in a
//! row, except for its `limits`.

use super::listing::{ListQuery, Part};
use super::parts::matches_filter;
use serde_json::json;
use std::collections::BTreeMap;
use trunkline_monitor::alerts::account_limits::{self, Limit};
use trunkline_monitor::alerts::snapshot::Snapshot;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;

/// Returns all matching rows, unsorted and with a sort value of 0, because their order is known
/// only after the servers' numbers have been summed.
pub(super) async fn part(
    context: &MonitorContext,
    snapshot: &Snapshot,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let stats = context.collector.scan().await?.accounts().await?;
    let stream_usage = account_limits::stream_usage(snapshot);

    let accounts = context.accounts().filter(|(_, account)| {
        let text = format!("{} {}", account.name, account.display_name());
        matches_filter(query, "acc", &account.name)
            && list_query.matches_search(&text.to_lowercase())
    });

    let rows = accounts.map(|(id, account)| {
        let account_stats = stats.get(id);
        let stream_usage = stream_usage
            .get(&*account.name)
            .copied()
            .unwrap_or_default();
        let limits: BTreeMap<_, _> = Limit::ALL
            .into_iter()
            .filter_map(|limit| Some((limit.key(), limit.value_for(account)?)))
            .collect();
        let live_account = context.server_state.accounts.get(id);
        let leafnodes = live_account.map_or(0, |account| account.leafnodes());

        let row = json!({
            "account": account.name,
            "name": account.display_name(),
            "connections": account_stats.open.connections,
            "leafnodes": leafnodes,
            "subscriptions": account_stats.subscriptions,
            "in_msgs": account_stats.received().messages,
            "out_msgs": account_stats.sent().messages,
            "slow_consumers": account_stats.closed.slow_consumers,
            "streams": stream_usage.streams,
            "bytes": stream_usage.bytes,
            "file_bytes": stream_usage.file_bytes,
            "memory_bytes": stream_usage.memory_bytes,
            "limits": limits,
        });
        let name = format!("{} {}", account.display_name(), account.name);
        ((0, name), row)
    });

    let rows: Vec<_> = rows.collect();
    Ok(Part {
        total: rows.len(),
        rows,
        age: 0,
    })
}
