//! This server's rows (its *part*) of the cluster-wide account list. Merging sums the numbers in a
//! row, except for its `limits`.

use super::listing::{ListQuery, Part};
use super::parts::matches_filter;
use serde_json::json;
use std::collections::BTreeMap;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Refusal;
use trunkline_monitor::troubles::account_limits::{self, Limit};
use trunkline_monitor::troubles::census::Census;

/// Returns all matching rows, unsorted and with a sort value of 0, because their order is known
/// only after the servers' numbers have been summed.
pub(super) async fn part(
    context: &MonitorContext,
    census: &Census,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let figures = context.surveyor.scan().await?.accounts().await?;
    let stored = account_limits::stored(census);
    let all = context.accounts().filter(|(_, one)| {
        matches_filter(query, "acc", &one.name)
            && wanted.matches_search(&format!("{} {}", one.name, one.tag()).to_lowercase())
    });
    let rows = all.map(|(id, account)| {
        let own = figures.of(id);
        let stored = stored.get(&*account.name).copied().unwrap_or_default();
        let limits = Limit::ALL.into_iter();
        let limits: BTreeMap<_, _> = limits
            .filter_map(|it| Some((it.key(), it.of(account)?)))
            .collect();
        let row = json!({
            "account": account.name,
            "name": account.tag(),
            "connections": own.sums.connections,
            "leafnodes": context.server_state.accounts.get(id).map_or(0, |it| it.leafnodes()),
            "subscriptions": own.subscriptions,
            "in_msgs": own.received().messages,
            "out_msgs": own.sent().messages,
            "slow_consumers": own.ended.slow_consumers,
            "streams": stored.streams,
            "bytes": stored.bytes,
            "file_bytes": stored.file_bytes,
            "memory_bytes": stored.memory_bytes,
            "limits": limits,
        });
        ((0, format!("{} {}", account.tag(), account.name)), row)
    });
    let rows: Vec<_> = rows.collect();
    Ok(Part {
        total: rows.len(),
        rows,
        age: 0,
    })
}
