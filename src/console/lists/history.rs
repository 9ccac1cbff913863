//! The list of history events, newest first. Each server has the events of the whole cluster.
//!
//! The query parameters `acc`, `stream` and `consumer` select rows by their exact names. `major`
//! selects the events for the overview, and `clients` adds who requested each change.

use super::listing::{ListQuery, Part, largest_first};
use super::parts::{matches_filter, resource_nouns};
use trunkline_jetstream::history::Event;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::events::{is_major, public_json, summary};
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;

pub(super) fn part(
    context: &MonitorContext,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let only_major = query.boolean("major")?;
    let with_clients = query.boolean("clients")?;
    let is_search = !query.text("search").is_empty();

    let table = context.events();
    let events = table.all().filter(|event| {
        matches_filter(query, "acc", &event.account)
            && matches_filter(query, "stream", &event.stream)
            && matches_filter(query, "consumer", &event.consumer)
            && (!only_major || is_major(event))
            && (!is_search || list_query.matches_search(&searched_text(event, with_clients)))
    });

    // Events from one iteration of a shard's event loop share a timestamp, so their IDs break the
    // tie. The ID's bytes are inverted, so that the newest sorts first.
    let mut keyed = Vec::new();
    for event in events {
        let key: String = event.id.bytes().map(|byte| char::from(!byte)).collect();
        keyed.push((key, event));
    }
    let rows = keyed.iter().map(|(key, event)| {
        let time = event.time.nanos().try_into().unwrap_or(0);
        (largest_first(time), &**key, *event)
    });
    Ok(list_query.build_part(rows, |event| public_json(event, with_clients)))
}

fn searched_text(event: &Event, with_clients: bool) -> String {
    let nouns = resource_nouns(&event.stream, &event.consumer);
    let mut terms = vec![summary(event), nouns.to_owned(), event.server.clone()];
    terms.extend([&event.account, &event.stream, &event.consumer].map(String::clone));
    let changes = event.changes.to_vec().into_iter();
    terms.extend(changes.map(|change| format!("{} {} {}", change.field, change.old, change.new)));
    if with_clients && let Some(by) = &event.by {
        terms.push(format!("{} {} {} {}", by.user, by.name, by.lang, by.host));
    }

    terms.join(" ").to_lowercase()
}
