//! This server's rows (its *part*) of the cluster-wide list of recent failures, such as rejected or
//! lost work.
//!
//! The query parameters `acc`, `stream`, `consumer` and `failure` filter rows by exact name. Some
//! failures are part of an application's normal operation. These are listed only if `expected` is
//! set, or if `failure` names them.

use super::listing::{ListQuery, Part, largest_first};
use super::parts::matches_filter;
use serde_json::json;
use trunkline_monitor::alerts::failures::{self, FailureRow};
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;

pub(super) async fn part(
    context: &MonitorContext,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let recent = failures::recent(context).await?;
    let with_expected = query.boolean("expected")?;

    let rows = recent.iter().map(|row| FailureRow::new(context, row));
    let rows = rows.filter(|row| {
        let names = [
            ("acc", row.account),
            ("stream", row.stream),
            ("consumer", row.consumer),
            ("failure", &row.failure),
        ];
        (with_expected || !row.expected || !query.text("failure").is_empty())
            && names
                .iter()
                .all(|(parameter, name)| matches_filter(query, parameter, name))
    });

    let keyed: Vec<_> = rows.map(|row| (row.search_text(), row)).collect();
    let matching = keyed
        .iter()
        .filter(|(key, _)| list_query.matches_search(&key.to_lowercase()));

    let sort_value = |row: &FailureRow<'_>| match list_query.sort {
        "last" => row.quiet_millis,
        _ => largest_first(row.count),
    };
    let rows = matching.map(|(key, row)| (sort_value(row), &**key, row));
    Ok(list_query.build_part(rows, |row| json!(row)))
}
