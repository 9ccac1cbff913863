//! This server's rows (its *part*) of the cluster-wide list of recent failures, such as rejected or
//! lost work.
//!
//! The query parameters `acc`, `stream`, `consumer` and `failure` filter rows by exact name. Some
//! failures are part of an application's normal operation. These are listed only if `expected` is
//! set, or if `failure` names them.

use super::listing::{ListQuery, Part, largest_first};
use super::parts::matches_filter;
use serde_json::json;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Refusal;
use trunkline_monitor::troubles::failures::{self, Listed};

pub(super) async fn part(
    context: &MonitorContext,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let recent = failures::recent(context).await?;
    let with_expected = query.boolean("expected")?;
    let rows = recent.iter().map(|row| Listed::new(context, row));
    let rows = rows.filter(|one| {
        let names = [
            ("acc", one.account),
            ("stream", one.stream),
            ("consumer", one.consumer),
            ("failure", &one.failure),
        ];
        (with_expected || !one.expected || !query.text("failure").is_empty())
            && names
                .iter()
                .all(|(argument, name)| matches_filter(query, argument, name))
    });
    let keyed: Vec<_> = rows.map(|one| (one.words(), one)).collect();
    let found = keyed
        .iter()
        .filter(|(key, _)| wanted.matches_search(&key.to_lowercase()));
    let figure = |one: &Listed<'_>| match wanted.sort {
        "last" => one.quiet_millis,
        _ => largest_first(one.count),
    };
    Ok(
        wanted.part(found.map(|(key, one)| (figure(one), &**key, one)), |one| {
            json!(one)
        }),
    )
}
