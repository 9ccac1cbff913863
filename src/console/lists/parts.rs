//! This server's rows (its *part*) of each of the console's cluster-wide lists.
//!
//! The query parameters `acc`, `stream`, `consumer` and `server` filter rows by exact name. With
//! `detail`, the row of a stream or consumer includes its complete, current state and
//! configuration.

use super::listing::{ListKind, ListQuery, Part, largest_first};
use super::{accounts, copies, failures, flow, history as events, pairs};
use crate::summaries::edges::Link;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::cluster::report::StrandedReport;
use trunkline_monitor::alerts::history::{self, Sample};
use trunkline_monitor::alerts::link_rules::{stalled_disk_alert, stranded_alert};
use trunkline_monitor::alerts::rules::{self, Alert, Level};
use trunkline_monitor::alerts::snapshot::{self, Freshness, Snapshot};
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::uptime;
use trunkline_monitor::pages::connz;
use trunkline_monitor::pages::gatewayz::remote_cluster;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;
use trunkline_os::machine::usage;
use trunkline_shards::shard::stats::Inboxes;

/// How many alerts of each kind are moved to the front if the query has `varied`. The console needs
/// this many to fold them into an expandable row.
const FOLD_THRESHOLD: usize = 4;

pub(super) async fn local_part(
    context: &MonitorContext,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    if !matches_filter(query, "server", &context.server_state.info.server_name) {
        return Ok(Part::default());
    }

    // These lists need no JetStream snapshot.
    match list_query.list {
        ListKind::Servers => return server(context, query).await,
        ListKind::Links => return links(context, list_query, query).await,
        ListKind::Failures => return failures::part(context, list_query, query).await,
        ListKind::History => return events::part(context, list_query, query),
        ListKind::Silences => return Ok(silences(context, list_query, query)),
        ListKind::Pairs => return pairs::part(context, list_query).await,
        ListKind::Connections | ListKind::ClientsOfConsumer => {
            return connections(context, list_query, query).await;
        }
        _ => {}
    }

    let freshness = if query.boolean("fresh")? {
        Freshness::Fresh
    } else {
        Freshness::Normal
    };
    let snapshot = snapshot::get_or_refresh(context, freshness).await?;
    let mut part = match list_query.list {
        ListKind::Alerts => {
            let items = rules::evaluate(context, &snapshot).await?;
            alerts(items, list_query, query)?
        }
        ListKind::Consumers => consumers(&snapshot, list_query, query, |_| true),
        ListKind::ConsumersOfClient => {
            consumers_of_client(context, &snapshot, list_query, query).await?
        }
        ListKind::Copies => copies::part(context, &snapshot, list_query, query).await?,
        ListKind::Flow => flow::part(&snapshot, list_query, query),
        ListKind::DeadLetters => dead_letters(&snapshot, list_query, query),
        ListKind::Accounts => accounts::part(context, &snapshot, list_query, query).await?,
        _ => streams(context, &snapshot, list_query, query).await?,
    };

    if let ([(_, row)], true) = (&mut part.rows[..], query.boolean("detail")?) {
        row["detail"] = detail(context, query).await?;
    }
    part.age = snapshot
        .taken_at
        .map_or(0, |at| context.clock().since(at).as_secs());
    Ok(part)
}

/// The streams whose servers are all down. Every server in the cluster knows them, so only the one
/// that received the request adds them.
pub(super) async fn offline_streams(
    context: &MonitorContext,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    if !matches!(list_query.list, ListKind::Streams | ListKind::Stores)
        || !query.text("server").is_empty()
    {
        return Ok(Part::default());
    }

    let report = context.meta_report().await?.unwrap_or_default();
    let keyed: Vec<(String, &StrandedReport)> = report
        .stranded_streams
        .iter()
        .map(|item| (format!("{} {}", item.stream, item.account), item))
        .collect();
    let rows = keyed.iter().filter(|(key, item)| {
        let text = format!("{key} {}", item.subjects.join(" ")).to_lowercase();
        matches_filter(query, "acc", &item.account)
            && matches_filter(query, "stream", &item.stream)
            && (list_query.list == ListKind::Streams || snapshot::is_store(&item.stream))
            && (list_query.matches_with_alert(&text, Some(&stranded_alert(item)))
                || list_query.matches_subject(item.subjects.iter()))
    });

    let sort_value = |item| match list_query.sort {
        "trouble" => severity_key(Some(&stranded_alert(item)), 0),
        _ => 0,
    };
    let rows = rows.map(|(key, item)| (largest_first(sort_value(item)), &**key, *item));
    Ok(list_query.build_part(rows, |item| {
        json!({
            "account": item.account,
            "name": item.stream,
            "subjects": item.subjects,
            "storage": item.storage,
            "retention": item.retention,
            "replicas": item.replicas,
            "full": null,
            "offline": true,
            "trouble": stranded_alert(item),
        })
    }))
}

/// Adds `account_name` from the account's JWT to each row. In operator mode, `account` is only a
/// public key.
pub(super) fn add_account_names<'a>(
    context: &MonitorContext,
    rows: impl Iterator<Item = &'a mut Value>,
) {
    let accounts = context
        .accounts()
        .map(|(_, item)| (&*item.name, item.display_name()));
    let names: HashMap<&str, &str> = accounts.filter(|(key, name)| key != name).collect();
    for row in rows {
        if let Some(name) = row["account"].as_str().and_then(|key| names.get(key)) {
            row["account_name"] = json!(name);
        }
    }
}

/// The space-separated subjects in the `inboxes` parameter.
fn inboxes(query: &Query) -> impl Iterator<Item = &[u8]> + Clone {
    query
        .text("inboxes")
        .split_ascii_whitespace()
        .map(str::as_bytes)
}

/// Whether the filter `parameter` is absent or equals `name`.
pub(super) fn matches_filter(query: &Query, parameter: &str, name: &str) -> bool {
    ["", name].contains(&query.text(parameter))
}

/// The words with which the console introduces a stream or a consumer, for searches.
pub(super) fn resource_nouns(stream: &str, consumer: &str) -> &'static str {
    if !consumer.is_empty() {
        "consumer of"
    } else if !stream.is_empty() {
        "stream"
    } else {
        ""
    }
}

/// A sort value that ranks by alert severity first, and then by `size`.
pub(super) fn severity_key(alert: Option<&Alert>, size: u64) -> u64 {
    let rank = match alert.map(|alert| alert.level) {
        Some(Level::Critical) => 2,
        Some(Level::Warning) => 1,
        Some(Level::Notice) | None => 0,
    };
    rank << 62 | size.min((1 << 62) - 1)
}

/// Lists alerts. These query parameters apply:
/// - `acc` selects one account's alerts. They are not grouped, because the missing server's own
///   alert is not among them.
/// - `of_servers` omits the alerts of streams and consumers.
/// - `grouped` omits the alerts that are caused by a missing server.
/// - `cause` selects only the alerts that are caused by the missing server with this name.
/// - `varied` moves the first few alerts of each kind to the front, so that many alerts of one kind
///   do not hide the others.
fn alerts(mut items: Vec<Alert>, list_query: &ListQuery, query: &Query) -> Result<Part, Rejection> {
    if query.boolean("of_servers")? {
        items.retain(|item| item.stream.is_empty());
    }
    items.retain(|item| matches_filter(query, "acc", &item.account));
    let is_grouped = query.boolean("grouped")? && query.text("acc").is_empty();
    if !query.text("cause").is_empty() || is_grouped {
        items.retain(|item| item.cause == query.text("cause"));
    }

    let keys: Vec<String> = items.iter().map(Alert::key).collect();
    let matching = items.iter().zip(&keys).filter(|(item, key)| {
        let text = format!("{} {key}", resource_nouns(&item.stream, &item.consumer));
        list_query.matches_with_alert(&text.to_lowercase(), Some(item))
    });

    let is_varied = query.boolean("varied")?;
    let mut counts_by_group: HashMap<_, usize> = HashMap::new();
    let rows = matching.map(|(item, key)| {
        let count = counts_by_group.entry(item.group()).or_default();
        *count += 1;
        let is_overflow = is_varied && *count > FOLD_THRESHOLD;
        // Sort by level, but put the surplus alerts of each kind after all others.
        let sort_value = u64::from(is_overflow) << 8 | item.level as u64;
        (sort_value, &**key, item)
    });
    Ok(list_query.build_part(rows, |item| json!(item)))
}

fn silences(context: &MonitorContext, list_query: &ListQuery, query: &Query) -> Part {
    let silences = context.alert_state.silences.borrow();
    let rows = silences.list(query.text("acc"), context.unix_seconds());
    let keys: Vec<String> = rows
        .iter()
        .map(|row| format!("{} {}", row.name.key(), row.id))
        .collect();

    let matching = keys
        .iter()
        .zip(&rows)
        .filter(|(key, _)| list_query.matches_search(&key.to_lowercase()));
    let rows = matching.map(|(key, row)| (0, &**key, row));
    list_query.build_part(rows, |row| json!(row))
}

/// Lists streams. A stalled disk is a single server alert, but it also appears in the row of each
/// stream that has no replica on another disk.
async fn streams(
    context: &MonitorContext,
    snapshot: &Snapshot,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let server_name = &context.server_state.info.server_name;
    let stuck_for = context
        .meta_report()
        .await?
        .and_then(|report| report.disk_stuck_for);
    let disk_alert_for =
        |item: &snapshot::Stream| stalled_disk_alert(item, server_name, stuck_for?);

    let rows = snapshot.streams.iter().filter(|row| {
        let item = &row.data;
        let matches_filters = matches_filter(query, "acc", &item.account)
            && matches_filter(query, "stream", &item.name);
        matches_filters
            && (list_query.list == ListKind::Streams || item.is_store())
            && (list_query.matches_with_alert(&row.search_text, item.trouble.as_ref())
                || list_query.matches_subject(item.subjects()))
    });

    let sort_value = |item: &snapshot::Stream| match list_query.sort {
        "trouble" => severity_key(
            disk_alert_for(item).as_ref().or(item.trouble.as_ref()),
            item.bytes,
        ),
        "messages" => item.messages,
        "bytes" => item.bytes,
        "full" => item.full.map_or(0, |full| full + 1),
        "rate" => item.rate.unwrap_or(0),
        "consumers" => item.consumers as u64,
        "lag" => item.lag,
        _ => 0,
    };

    let rows = rows.map(|row| (largest_first(sort_value(&row.data)), &*row.key, &row.data));
    Ok(list_query.build_part(rows, |item| {
        let mut row = json!(item);
        if let Some(alert) = disk_alert_for(item) {
            row["trouble"] = json!(alert);
        }
        row
    }))
}

fn dead_letters(snapshot: &Snapshot, list_query: &ListQuery, query: &Query) -> Part {
    let items = snapshot.dead_letters.iter().filter(|item| {
        matches_filter(query, "acc", &item.account)
            && matches_filter(query, "subject", &item.subject)
    });
    let keyed: Vec<_> = items
        .map(|item| (format!("{} {}", item.subject, item.account), item))
        .collect();
    let rows = keyed
        .iter()
        .filter(|(key, _)| list_query.matches_search(&key.to_lowercase()));
    let rows = rows.map(|(key, item)| (largest_first(item.stored.messages), &**key, item));
    list_query.build_part(rows, |item| json!(item))
}

async fn consumers_of_client(
    context: &MonitorContext,
    snapshot: &Snapshot,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let Some((account, _)) = context.account_named(query.text("acc")) else {
        return Ok(Part::default());
    };
    let scan = context.collector.scan().await?;
    let matching = scan
        .consumers_of_client(account, Inboxes::for_client(inboxes(query)))
        .await?;

    let matching: HashSet<[&str; 2]> = matching
        .iter()
        .map(|[stream, name]| [&**stream, &**name])
        .collect();
    Ok(consumers(snapshot, list_query, query, |item| {
        matching.contains(&[&*item.stream, &*item.name])
    }))
}

fn consumers<'a>(
    snapshot: &'a Snapshot,
    list_query: &ListQuery,
    query: &Query,
    is_selected: impl Fn(&'a snapshot::Consumer) -> bool,
) -> Part {
    let wants_dead_letters = !query.text("dead_letters").is_empty();
    let rows = snapshot.consumers.iter().filter(|row| {
        let item = &row.data;
        matches_filter(query, "acc", &item.account)
            && matches_filter(query, "stream", &item.stream)
            && matches_filter(query, "consumer", &item.name)
            && is_selected(item)
            && (!wants_dead_letters || item.dead_letter_subject.is_some())
            && list_query.matches_with_alert(&row.search_text, item.trouble.as_ref())
    });

    let sort_value = |item: &snapshot::Consumer| match list_query.sort {
        "trouble" => severity_key(item.trouble.as_ref(), item.lag()),
        "pending" => item.pending,
        "ack_pending" => item.ack_pending,
        "redelivered" => item.redelivered,
        "waiting" => item.waiting,
        _ => 0,
    };
    let rows = rows.map(|row| (largest_first(sort_value(&row.data)), &*row.key, &row.data));
    list_query.build_part(rows, |item| json!(item))
}

/// The details of the requested stream or consumer, or null if it no longer exists.
async fn detail(context: &MonitorContext, query: &Query) -> Result<Value, Rejection> {
    let stream = query.text("stream");
    let consumer = query.text("consumer");
    let Some((account, _)) = context.account_named(query.text("acc")) else {
        return Ok(Value::Null);
    };

    let scan = context.collector.scan().await?;
    let Some((shard, info)) = scan.stream(account, stream).await? else {
        return Ok(Value::Null);
    };
    if consumer.is_empty() {
        let mut detail = json!(info);
        detail["ledger"] = json!(info.ledger);
        detail["durability"] = json!(info.durability);
        detail["archived"] = json!(info.archived);
        return Ok(detail);
    }

    let consumers = scan.consumers(shard, account, stream).await?;
    let Some(info) = consumers.iter().find(|info| info.name == consumer) else {
        return Ok(Value::Null);
    };
    let mut detail = json!(info);
    detail["ledger"] = json!(info.ledger);
    detail["in_flight"] = json!(scan.in_flight(shard, account, stream, consumer).await?);
    Ok(detail)
}

async fn connections(
    context: &MonitorContext,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let server = &context.server_state.info.server_name;
    let (total, first_rows) = connz::first_sorted(
        context,
        query,
        list_query.sort,
        list_query.is_reversed,
        list_query.rows_needed(),
        (list_query.list == ListKind::ClientsOfConsumer)
            .then(|| Inboxes::for_consumer(inboxes(query))),
    )
    .await?;

    let rows = first_rows
        .into_iter()
        .map(|((sort_value, number), mut row)| {
            row["server"] = json!(server);
            // With these two fields, a user of the system account can ask this server to close the
            // connection.
            row["server_id"] = json!(context.server_state.info.server_id);
            row["system_account"] = json!(context.system_account());
            ((sort_value, format!("{number:020} {server}")), row)
        });
    Ok(Part {
        total,
        rows: rows.collect(),
        age: 0,
    })
}

/// Lists links. `kind`, `peer` and `cluster` select the links to one remote server.
async fn links(
    context: &MonitorContext,
    list_query: &ListQuery,
    query: &Query,
) -> Result<Part, Rejection> {
    let server_name = &context.server_state.info.server_name;
    let items = pairs::all_links(context).await?;
    let keyed: Vec<_> = items
        .iter()
        .filter(|link| {
            matches_filter(query, "kind", pairs::kind_of(link))
                && matches_filter(query, "peer", &link.info.server_name)
                && matches_filter(query, "cluster", remote_cluster(link))
        })
        .map(|link| {
            let peer = &link.info.server_name;
            let number = link.info.link.number.0;
            (format!("{server_name} {peer} {number:020}"), link)
        })
        .collect();

    let rows = keyed
        .iter()
        .filter(|(key, _)| list_query.matches_search(&key.to_lowercase()))
        .map(|(key, link)| {
            let sort_value = match list_query.sort {
                "pending" => link.pending as u64,
                "in_msgs" => link.received.messages,
                "out_msgs" => link.sent.messages,
                "dropped" => link.dropped,
                _ => 0,
            };
            (largest_first(sort_value), &**key, *link)
        });
    Ok(list_query.build_part(rows, |link| {
        let mut row = json!(Link::new(link));
        row["server"] = json!(server_name);
        row
    }))
}

/// This server's row, with the samples of the last `history` seconds plus a current one.
async fn server(context: &MonitorContext, query: &Query) -> Result<Part, Rejection> {
    let state = &context.server_state;
    let seconds = query.unsigned("history")?;
    // Record the servers that are present now. A server that appears on this page is then reported
    // as missing later, even if it leaves immediately.
    history::record_servers(context).await?;
    let now = Sample::new(context, &context.collector.counts().await?);
    let totals = context.collector.scan().await?.stream_totals().await?;

    let samples: Vec<Sample> = context
        .alert_state
        .history
        .borrow()
        .last_seconds(seconds)
        .chain([now])
        .collect();
    let stores = state.options.jetstream.as_ref().map(|options| {
        json!({"file": [totals.storage, options.file_store_limit()], "memory": [totals.memory, options.memory_store_limit()]})
    });
    let meta_group = context.meta_report().await?;

    let row = json!({
        "name": state.info.server_name,
        "system_account": context.system_account(),
        "leads_catalog": meta_group.is_some_and(|report| report.cluster.leader == state.info.server_name),
        "id": state.info.server_id,
        "cluster": state.info.topology.cluster,
        "version": state.info.trunkline,
        "uptime": uptime(context.clock().since(MonoTime::ZERO)),
        "streams": totals.streams,
        "stores": stores,
        "descriptors": [usage::open_descriptors() as u64, usage::descriptors_max()],
        "flushes": context.alert_state.history.borrow().write_latency.times(),
        "samples": samples,
    });

    let name = format!("{} {}", state.info.server_name, state.info.server_id);
    Ok(Part {
        total: 1,
        rows: vec![((0, name), row)],
        age: 0,
    })
}
