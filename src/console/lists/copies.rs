//! The streams that mirror or source a given stream in the same account. The cached JetStream
//! snapshot identifies them, and the state of their links is fetched live.
//!
//! Only copies in the same cluster are found. A copy elsewhere shows this stream as its origin on
//! its own page.

use super::listing::{ListQuery, Part, largest_first};
use super::parts::severity_key;
use serde_json::json;
use trunkline_monitor::alerts::snapshot::{Snapshot, local_origins};
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;

/// Returns this server's part of the cluster-wide list: the mirrors and sourcing streams of the
/// stream that the query parameters `acc` and `stream` name, those with alerts first. Each row's
/// `origin` holds the state of its link to that stream.
pub(super) async fn part(
    context: &MonitorContext,
    snapshot: &Snapshot,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let account = query.text("acc");
    let origin = query.text("stream");
    let Some((account_id, _)) = context.account_named(account) else {
        return Ok(Part::default());
    };

    let rows = snapshot.streams.iter().filter(|row| {
        row.data.account == account && row.data.origins.iter().any(|name| name == origin)
    });
    let rows = rows.map(|row| {
        let sort_value = severity_key(row.data.trouble.as_ref(), 0);
        (largest_first(sort_value), &*row.key, &row.data)
    });
    let mut part = list_query.build_part(rows, |item| json!(item));

    let scan = context.collector.scan().await?;
    for (_, row) in &mut part.rows {
        let name = row["name"].as_str().unwrap_or_default();
        if let Some((_, info)) = scan.stream(account_id, name).await? {
            row["is_mirror"] = json!(info.mirror.is_some());
            row["origin"] = json!(local_origins(&info).find(|item| item.name == origin));
        }
    }
    Ok(part)
}
