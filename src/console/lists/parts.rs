//! This server's rows (its *part*) of each of the console's cluster-wide lists.
//!
//! The query parameters `acc`, `stream`, `consumer` and `server` filter rows by exact name. With
//! `detail`, the row of a stream or consumer includes its complete, current state and
//! configuration.

use super::listing::{List, ListQuery, Part, largest_first};
use super::{accounts, copies, failures, flow, history as events, pairs};
use crate::summaries::edges::Link;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use trunkline_base::clock::Now;
use trunkline_jetstream::cluster::report::StrandedReport;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::uptime;
use trunkline_monitor::pages::connz;
use trunkline_monitor::pages::gatewayz::cluster_of;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Refusal;
use trunkline_monitor::troubles::census::{self, Census, Freshness};
use trunkline_monitor::troubles::history::{self, Sample};
use trunkline_monitor::troubles::link_rules::{of_stalled, of_stranded};
use trunkline_monitor::troubles::rules::{self, Level, Trouble};
use trunkline_os::machine::usage;
use trunkline_shards::shard::survey::Inboxes;

/// How many alerts of each kind are moved to the front if the query has `varied`. The console needs
/// this many to fold them into an expandable row.
const FOLD_THRESHOLD: usize = 4;

pub(super) async fn own(
    context: &MonitorContext,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    if !matches_filter(query, "server", &context.server_state.info.server_name) {
        return Ok(Part::default());
    }
    match wanted.list {
        List::Servers => return server(context, query).await,
        List::Links => return links(context, wanted, query).await,
        List::Failures => return failures::part(context, wanted, query).await,
        List::History => return events::part(context, wanted, query),
        List::Pairs => return pairs::part(context, wanted).await,
        List::Connections | List::ClientsOfConsumer => {
            return connections(context, wanted, query).await;
        }
        _ => {}
    }
    let urgency = if query.boolean("fresh")? {
        Freshness::Fresh
    } else {
        Freshness::Usual
    };
    let census = census::take(context, urgency).await?;
    let mut part = match wanted.list {
        List::Troubles => troubles(rules::find(context, &census).await?, wanted, query)?,
        List::Consumers => consumers(&census, wanted, query, |_| true),
        List::ConsumersOfClient => consumers_of_client(context, &census, wanted, query).await?,
        List::Copies => copies::part(context, &census, wanted, query).await?,
        List::Flow => flow::part(&census, wanted, query),
        List::Letters => letters(&census, wanted, query),
        List::Accounts => accounts::part(context, &census, wanted, query).await?,
        _ => streams(context, &census, wanted, query).await?,
    };
    if let ([(_, row)], true) = (&mut part.rows[..], query.boolean("detail")?) {
        row["detail"] = detail(context, query).await?;
    }
    part.age = census
        .at
        .map_or(0, |at| context.clock().since(at).as_secs());
    Ok(part)
}

/// The streams whose servers are all down. Every server in the cluster knows them, so only the one
/// that received the request adds them.
pub(super) async fn offline(
    context: &MonitorContext,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    if !matches!(wanted.list, List::Streams | List::Stores) || !query.text("server").is_empty() {
        return Ok(Part::default());
    }
    let all = context.catalog().await?.unwrap_or_default().stranded;
    let keyed = all
        .iter()
        .map(|one| (format!("{} {}", one.stream, one.account), one));
    let keyed: Vec<(String, &StrandedReport)> = keyed.collect();
    let rows = keyed.iter().filter(|(key, one)| {
        let text = format!("{key} {}", one.subjects.join(" ")).to_lowercase();
        matches_filter(query, "acc", &one.account)
            && matches_filter(query, "stream", &one.stream)
            && (wanted.list == List::Streams || census::is_store(&one.stream))
            && (wanted.matches_search(&text) || wanted.matches_subject(one.subjects.iter()))
    });
    let figure = |one| match wanted.sort {
        "trouble" => severity_key(Some(&of_stranded(one)), 0),
        _ => 0,
    };
    let rows = rows.map(|(key, one)| (largest_first(figure(one)), &**key, *one));
    Ok(wanted.part(rows, |one| {
        json!({
            "account": one.account,
            "name": one.stream,
            "subjects": one.subjects,
            "storage": one.storage,
            "retention": one.retention,
            "replicas": one.replicas,
            "full": null,
            "offline": true,
            "trouble": of_stranded(one),
        })
    }))
}

/// Adds `account_name` from the account's JWT to each row. In operator mode, `account` is only a
/// public key.
pub(super) fn add_account_names<'a>(
    context: &MonitorContext,
    rows: impl Iterator<Item = &'a mut Value>,
) {
    let accounts = context.accounts().map(|(_, one)| (&*one.name, one.tag()));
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

/// Whether the filter `argument` is absent or equals `name`.
pub(super) fn matches_filter(query: &Query, argument: &str, name: &str) -> bool {
    ["", name].contains(&query.text(argument))
}

/// A sort value that ranks by alert severity first, and then by `size`.
pub(super) fn severity_key(trouble: Option<&Trouble>, size: u64) -> u64 {
    let rank = match trouble.map(|trouble| trouble.level) {
        Some(Level::Critical) => 2,
        Some(Level::Warning) => 1,
        Some(Level::Notice) | None => 0,
    };
    rank << 62 | size.min((1 << 62) - 1)
}

/// Lists alerts. These query parameters apply:
/// - `of_servers` omits the alerts of streams and consumers.
/// - `grouped` omits the alerts that are caused by a missing server.
/// - `cause` selects only the alerts that are caused by the missing server with this name.
/// - `varied` moves the first few alerts of each kind to the front, so that many alerts of one kind
///   do not hide the others.
fn troubles(mut all: Vec<Trouble>, wanted: &ListQuery, query: &Query) -> Result<Part, Refusal> {
    if query.boolean("of_servers")? {
        all.retain(|one| one.stream.is_empty());
    }
    if !query.text("cause").is_empty() || query.boolean("grouped")? {
        all.retain(|one| one.cause == query.text("cause"));
    }
    let keys: Vec<String> = all.iter().map(Trouble::key).collect();
    let found = all
        .iter()
        .zip(&keys)
        .filter(|(_, key)| wanted.matches_search(&key.to_lowercase()));
    let is_varied = query.boolean("varied")?;
    let mut alike: HashMap<_, usize> = HashMap::new();
    let rows = found.map(|(one, key)| {
        let count = alike.entry(one.group()).or_default();
        *count += 1;
        let is_further = is_varied && *count > FOLD_THRESHOLD;
        // Sort by level, but put the surplus alerts of each kind after all others.
        (u64::from(is_further) << 8 | one.level as u64, &**key, one)
    });
    Ok(wanted.part(rows, |one| json!(one)))
}

/// Lists streams. A stalled disk is a single server alert, but it also appears in the row of each
/// stream that has no replica on another disk.
async fn streams(
    context: &MonitorContext,
    census: &Census,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let own = &context.server_state.info.server_name;
    let stuck_for = context.catalog().await?.and_then(|it| it.disk_stuck_for);
    let stalled = |one: &census::Stream| of_stalled(one, own, stuck_for?);
    let rows = census.streams.iter().filter(|row| {
        let one = &row.shown;
        let is_chosen = matches_filter(query, "acc", &one.account)
            && matches_filter(query, "stream", &one.name);
        is_chosen
            && (wanted.list == List::Streams || one.is_store())
            && (wanted.matches_search(&row.text) || wanted.matches_subject(one.subjects()))
    });
    let figure = |one: &census::Stream| match wanted.sort {
        "trouble" => severity_key(stalled(one).as_ref().or(one.trouble.as_ref()), one.bytes),
        "messages" => one.messages,
        "bytes" => one.bytes,
        "full" => one.full.map_or(0, |full| full + 1),
        "rate" => one.rate.unwrap_or(0),
        "consumers" => one.consumers as u64,
        "lag" => one.lag,
        _ => 0,
    };
    let rows = rows.map(|row| (largest_first(figure(&row.shown)), &*row.key, &row.shown));
    Ok(wanted.part(rows, |one| {
        let mut row = json!(one);
        if let Some(trouble) = stalled(one) {
            row["trouble"] = json!(trouble);
        }
        row
    }))
}

fn letters(census: &Census, wanted: &ListQuery, query: &Query) -> Part {
    let all = census.letters.iter().filter(|one| {
        matches_filter(query, "acc", &one.account) && matches_filter(query, "subject", &one.subject)
    });
    let keyed: Vec<_> = all
        .map(|one| (format!("{} {}", one.subject, one.account), one))
        .collect();
    let rows = keyed
        .iter()
        .filter(|(key, _)| wanted.matches_search(&key.to_lowercase()));
    let rows = rows.map(|(key, one)| (largest_first(one.stored.messages), &**key, one));
    wanted.part(rows, |one| json!(one))
}

async fn consumers_of_client(
    context: &MonitorContext,
    census: &Census,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let Some((account, _)) = context.account_named(query.text("acc")) else {
        return Ok(Part::default());
    };
    let scan = context.surveyor.scan().await?;
    let found = scan
        .consumers_of_client(account, Inboxes::of_client(inboxes(query)))
        .await?;
    let found: HashSet<[&str; 2]> = found
        .iter()
        .map(|[stream, name]| [&**stream, &**name])
        .collect();
    Ok(consumers(census, wanted, query, |one| {
        found.contains(&[&*one.stream, &*one.name])
    }))
}

fn consumers<'a>(
    census: &'a Census,
    wanted: &ListQuery,
    query: &Query,
    is_meant: impl Fn(&'a census::Consumer) -> bool,
) -> Part {
    let wants_letters = !query.text("dead_letters").is_empty();
    let rows = census.consumers.iter().filter(|row| {
        let one = &row.shown;
        let names = [
            ("acc", &*one.account),
            ("stream", &one.stream),
            ("consumer", &one.name),
        ];
        let is_chosen = names
            .iter()
            .all(|(argument, name)| matches_filter(query, argument, name));
        is_chosen
            && is_meant(one)
            && (!wants_letters || one.dead_letter_subject.is_some())
            && wanted.matches_search(&row.text)
    });
    let figure = |one: &census::Consumer| match wanted.sort {
        "trouble" => severity_key(one.trouble.as_ref(), one.lag()),
        "pending" => one.pending,
        "ack_pending" => one.ack_pending,
        "redelivered" => one.redelivered,
        "waiting" => one.waiting,
        _ => 0,
    };
    wanted.part(
        rows.map(|row| (largest_first(figure(&row.shown)), &*row.key, &row.shown)),
        |one| json!(one),
    )
}

/// The details of the requested stream or consumer, or null if it no longer exists.
async fn detail(context: &MonitorContext, query: &Query) -> Result<Value, Refusal> {
    let stream = query.text("stream");
    let consumer = query.text("consumer");
    let Some((account, _)) = context.account_named(query.text("acc")) else {
        return Ok(Value::Null);
    };
    let scan = context.surveyor.scan().await?;
    Ok(match (scan.stream(account, stream).await?, consumer) {
        (None, _) => Value::Null,
        (Some((_, info)), "") => {
            let mut detail = json!(info);
            detail["ledger"] = json!(info.ledger);
            detail["durability"] = json!(info.durability);
            detail
        }
        (Some((shard, _)), _) => {
            let all = scan.consumers(shard, account, stream).await?;
            let info = all.iter().find(|info| info.name == consumer);
            let mut detail = json!(info);
            if let Some(info) = info {
                detail["ledger"] = json!(info.ledger);
                detail["in_flight"] =
                    json!(scan.in_flight(shard, account, stream, consumer).await?);
            }
            detail
        }
    })
}

async fn connections(
    context: &MonitorContext,
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let server = &context.server_state.info.server_name;
    let (total, first) = connz::first(
        context,
        query,
        wanted.sort,
        wanted.is_reversed,
        wanted.end(),
        (wanted.list == List::ClientsOfConsumer).then(|| Inboxes::of_consumer(inboxes(query))),
    )
    .await?;
    let rows = first.into_iter().map(|((figure, number), mut row)| {
        row["server"] = json!(server);
        // With these two fields, a user of the system account can ask this server to close the
        // connection.
        row["server_id"] = json!(context.server_state.info.server_id);
        row["system_account"] = json!(context.system_account());
        ((figure, format!("{number:020} {server}")), row)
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
    wanted: &ListQuery,
    query: &Query,
) -> Result<Part, Refusal> {
    let own = &context.server_state.info.server_name;
    let all = pairs::all_links(context).await?;
    let keyed: Vec<_> = all
        .iter()
        .filter(|link| {
            matches_filter(query, "kind", pairs::kind_of(link))
                && matches_filter(query, "peer", &link.facts.server_name)
                && matches_filter(query, "cluster", cluster_of(link))
        })
        .map(|link| {
            let facts = &link.facts;
            (
                format!("{own} {} {:020}", facts.server_name, facts.link.number.0),
                link,
            )
        })
        .collect();
    let rows = keyed
        .iter()
        .filter(|(key, _)| wanted.matches_search(&key.to_lowercase()))
        .map(|(key, link)| {
            let figure = match wanted.sort {
                "pending" => link.pending as u64,
                "in_msgs" => link.received.messages,
                "out_msgs" => link.sent.messages,
                "dropped" => link.dropped,
                _ => 0,
            };
            (largest_first(figure), &**key, *link)
        });
    Ok(wanted.part(rows, |link| {
        let mut row = json!(Link::new(link));
        row["server"] = json!(own);
        row
    }))
}

/// This server's row, with the samples of the last `history` seconds plus a current one.
async fn server(context: &MonitorContext, query: &Query) -> Result<Part, Refusal> {
    let state = &context.server_state;
    let seconds = query.unsigned("history")?;
    // Record the servers that are present now. A server that appears on this page is then reported
    // as missing later, even if it leaves immediately.
    history::record_servers(context).await?;
    let now = Sample::new(context, &context.surveyor.counts().await?);
    let totals = context.surveyor.scan().await?.stream_totals().await?;
    let samples: Vec<Sample> = context
        .trends
        .history
        .borrow()
        .of_last(seconds)
        .chain([now])
        .collect();
    let stores = state.options.jetstream.as_ref().map(|options| {
        json!({"file": [totals.storage, options.file_store()], "memory": [totals.memory, options.memory_store()]})
    });
    let catalog = context.catalog().await?;
    let row = json!({
        "name": state.info.server_name,
        "system_account": context.system_account(),
        "leads_catalog": catalog.is_some_and(|it| it.cluster.leader == state.info.server_name),
        "id": state.info.server_id,
        "cluster": state.info.topology.cluster,
        "version": state.info.trunkline,
        "uptime": uptime(context.clock().since(Now::ZERO)),
        "streams": totals.streams,
        "stores": stores,
        "descriptors": [usage::open_descriptors() as u64, usage::descriptors_max()],
        "flushes": context.trends.history.borrow().flushes.times(),
        "samples": samples,
    });
    let key = (
        0,
        format!("{} {}", state.info.server_name, state.info.server_id),
    );
    Ok(Part {
        total: 1,
        rows: vec![(key, row)],
        age: 0,
    })
}
