//! The streams that mirror or source a given stream in the same account. The cached JetStream
//! snapshot identifies them, and the state of their links is fetched live.

use super::listing::{ListQuery, Part, largest_first};
use super::parts::severity_key;
use serde_json::json;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Refusal;
use trunkline_monitor::troubles::census::{Census, local_origins};

/// Returns this server's part of the cluster-wide list: the mirrors and sourcing streams of the
/// stream that the query parameters `acc` and `stream` name, those with alerts first. Each row's
/// `origin` holds the state of its link to that stream.
pub(super) async fn part(
    context: &MonitorContext,
    census: &Census,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let account = query.text("acc");
    let origin = query.text("stream");
    let Some((id, _)) = context.account_named(account) else {
        return Ok(Part::default());
    };
    let rows = census.streams.iter();
    let rows = rows.filter(|row| {
        row.shown.account == account && row.shown.origins.iter().any(|it| it == origin)
    });
    let rows = rows.map(|row| {
        let figure = severity_key(row.shown.trouble.as_ref(), 0);
        (largest_first(figure), &*row.key, &row.shown)
    });
    let mut part = wanted.part(rows, |one| json!(one));
    let scan = context.surveyor.scan().await?;
    for (_, row) in &mut part.rows {
        let name = row["name"].as_str().unwrap_or_default();
        if let Some((_, info)) = scan.stream(id, name).await? {
            row["is_mirror"] = json!(info.mirror.is_some());
            row["origin"] = json!(local_origins(&info).find(|one| one.name == origin));
        }
    }
    Ok(part)
}
