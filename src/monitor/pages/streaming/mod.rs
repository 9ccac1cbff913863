//! The NATS Streaming pages, under `/streaming`. Field names, order and omissions match
//! nats-streaming-server's.
//!
//! If streaming is disabled they return 404, as in nats-server.
//!
//! Stored bytes are counted as in JetStream. The `in_*` and `out_*` fields count only the traffic
//! of NATS Streaming clients.

pub(super) mod snapshot;

use super::index;
use crate::context::MonitorContext;
use crate::go_json::{Time, nanos, pretty, uptime};
use crate::query::{DEFAULT_LIMIT, Page, Query};
use crate::reply::{JSON, Rejection, Reply, TEXT};
use hyper::StatusCode;
use serde::Serialize;
use snapshot::{Channel, Client, Snapshot};
use std::collections::BTreeMap;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::streaming::{ChannelLimits, Streaming};
use trunkline_jetstream::json::is_default;
use trunkline_os::machine::usage;

/// The nats-streaming-server release whose behaviour Trunkline matches.
const VERSION: &str = "0.25.6";

fn streaming_options(context: &MonitorContext) -> Result<&Streaming, Rejection> {
    let streaming_options = context.server_state.options.streaming.as_deref();
    streaming_options.ok_or(Rejection::NotFound("404 page not found\n"))
}

pub(super) fn root(context: &MonitorContext) -> Result<Reply, Rejection> {
    streaming_options(context).map(|_| index::page(context))
}

/// Always returns 204. A 200 would denote the active server of a fault tolerance group, and
/// Trunkline has no such groups.
pub(super) fn is_ft_active(context: &MonitorContext) -> Result<Reply, Rejection> {
    streaming_options(context).map(|_| plain(StatusCode::NO_CONTENT, String::new()))
}

pub(super) async fn serverz(context: &MonitorContext) -> Result<Reply, Rejection> {
    let snapshot = Snapshot::start(context, streaming_options(context)?).await?;
    let channels = snapshot.channels().await?;
    Ok(json(&Serverz::new(context, &snapshot, &channels).await?))
}

pub(super) async fn storez(context: &MonitorContext) -> Result<Reply, Rejection> {
    let options = streaming_options(context)?;
    let channels = Snapshot::start(context, options).await?.channels().await?;
    let overrides = options.channels.iter();
    Ok(json(&Storez {
        head: PageHeader::new(context, options),
        kind: if options.is_in_memory {
            "MEMORY"
        } else {
            "FILE"
        },
        limits: StoreLimits {
            max_channels: options.max_channels,
            of_each: Limits::from(&options.limits),
            channels: overrides
                .map(|(name, limits)| (&**name, limits.into()))
                .collect(),
        },
        stored: StoredTotals::sum(&channels),
    }))
}

pub(super) async fn clientsz(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let options = streaming_options(context)?;
    let snapshot = Snapshot::start(context, options).await?;
    let id = query.text("client");
    let with_subscriptions = wants_subscriptions(query);

    if !id.is_empty() {
        return Ok(match snapshot.client(id, with_subscriptions).await? {
            Some(client) => json(&client),
            None => plain(StatusCode::NOT_FOUND, format!("Client {id} not found\n")),
        });
    }

    let page = parse_page(query);
    let clients = snapshot.clients(page, with_subscriptions).await?;
    let total = usize::try_from(snapshot.counts().clients).unwrap_or(usize::MAX);
    let head = PageHeader::new(context, options);
    let list = ListHeader::new(head, page, clients.len(), total);
    Ok(json(&Clientsz { list, clients }))
}

pub(super) async fn channelsz(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let options = streaming_options(context)?;
    let snapshot = Snapshot::start(context, options).await?;
    let mut channels = snapshot.channels().await?;
    let name = query.text("channel");
    let with_subscriptions = wants_subscriptions(query);

    if !name.is_empty() {
        channels.retain(|channel| channel.name == name);
        if with_subscriptions {
            snapshot.list_all_subscriptions(&mut channels).await?
        } else {
            snapshot.count_subscriptions(&mut channels).await?
        }
        return Ok(match channels.first() {
            Some(channel) => json(channel),
            None => plain(StatusCode::NOT_FOUND, format!("Channel {name} not found\n")),
        });
    }

    let page = parse_page(query);
    let total = channels.len();
    let mut channels = page.slice(channels);
    let head = PageHeader::new(context, options);
    let list = ListHeader::new(head, page, channels.len(), total);

    let mut names = Vec::new();
    if with_subscriptions {
        snapshot.list_all_subscriptions(&mut channels).await?
    } else {
        names.extend(channels.drain(..).map(|channel| channel.name))
    }
    Ok(json(&Channelsz {
        list,
        names,
        channels,
    }))
}

fn wants_subscriptions(query: &Query) -> bool {
    query.integer("subs") == Ok(1)
}

/// Parses the paging parameters. Unlike nats-server, nats-streaming-server ignores invalid numbers.
fn parse_page(query: &Query) -> Page {
    let number = |name| usize::try_from(query.integer(name).ok()?).ok();
    let limit = number("limit").filter(|limit| *limit > 0);
    Page {
        offset: number("offset").unwrap_or(0),
        limit: limit.unwrap_or(DEFAULT_LIMIT),
    }
}

fn json(page: &impl Serialize) -> Reply {
    Reply::page(JSON, pretty(page))
}

fn plain(status: StatusCode, text: String) -> Reply {
    Reply {
        status,
        ..Reply::page(TEXT, text)
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Serverz<'a> {
    cluster_id: &'a str,
    server_id: &'a str,
    version: &'a str,
    go: &'a str,
    state: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    role: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    node_id: &'a str,
    now: Time,
    start_time: Time,
    uptime: String,
    clients: u64,
    subscriptions: u64,
    channels: usize,
    #[serde(flatten)]
    stored: StoredTotals,
    in_msgs: u64,
    in_bytes: u64,
    out_msgs: u64,
    out_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    open_fds: usize,
    max_fds: u64,
}

impl<'a> Serverz<'a> {
    pub(super) async fn new(
        context: &'a MonitorContext,
        snapshot: &Snapshot<'a>,
        channels: &[Channel],
    ) -> Result<Serverz<'a>, Rejection> {
        let server = &context.server_state;
        let counts = snapshot.counts();
        let (state, role, node_id) = match (server.options.is_replicated(), snapshot.is_active()) {
            (false, _) => ("STANDALONE", "", ""),
            (true, true) => ("CLUSTERED", "Leader", &*server.info.server_name),
            (true, false) => ("CLUSTERED", "Follower", &*server.info.server_name),
        };
        let offline = snapshot.offline_durables(channels).await?;

        Ok(Serverz {
            cluster_id: &snapshot.options.cluster_id,
            server_id: &server.info.server_id,
            version: VERSION,
            go: &server.info.go,
            state,
            role,
            node_id,
            now: Time(context.now()),
            start_time: Time(context.time_of_day(MonoTime::ZERO)),
            uptime: uptime(server.clock.now().since(MonoTime::ZERO)),
            clients: counts.clients,
            subscriptions: counts.subscriptions + offline,
            channels: channels.len(),
            stored: StoredTotals::sum(channels),
            in_msgs: counts.in_msgs,
            in_bytes: counts.in_bytes,
            out_msgs: counts.out_msgs,
            out_bytes: counts.out_bytes,
            open_fds: usage::open_descriptors(),
            max_fds: usage::descriptors_max(),
        })
    }
}

#[derive(Debug, Serialize)]
struct StoredTotals {
    total_msgs: u64,
    total_bytes: u64,
}

impl StoredTotals {
    fn sum(channels: &[Channel]) -> StoredTotals {
        StoredTotals {
            total_msgs: channels.iter().map(|channel| channel.msgs).sum(),
            total_bytes: channels.iter().map(|channel| channel.bytes).sum(),
        }
    }
}

#[derive(Debug, Serialize)]
struct PageHeader<'a> {
    cluster_id: &'a str,
    server_id: &'a str,
    now: Time,
}

impl<'a> PageHeader<'a> {
    fn new(context: &'a MonitorContext, streaming_options: &'a Streaming) -> PageHeader<'a> {
        PageHeader {
            cluster_id: &streaming_options.cluster_id,
            server_id: &context.server_state.info.server_id,
            now: Time(context.now()),
        }
    }
}

#[derive(Debug, Serialize)]
struct Storez<'a> {
    #[serde(flatten)]
    head: PageHeader<'a>,
    #[serde(rename = "type")]
    kind: &'a str,
    limits: StoreLimits<'a>,
    #[serde(flatten)]
    stored: StoredTotals,
}

#[derive(Debug, Serialize)]
struct StoreLimits<'a> {
    max_channels: u64,
    #[serde(flatten)]
    of_each: Limits,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    channels: BTreeMap<&'a str, Limits>,
}

#[derive(Debug, Serialize)]
struct Limits {
    max_msgs: u64,
    max_bytes: u64,
    max_age: u64,
    max_subscriptions: u64,
    max_inactivity: u64,
}

impl From<&ChannelLimits> for Limits {
    fn from(limits: &ChannelLimits) -> Limits {
        Limits {
            max_msgs: limits.max_msgs,
            max_bytes: limits.max_bytes,
            max_age: nanos(limits.max_age),
            max_subscriptions: limits.max_subscriptions,
            max_inactivity: nanos(limits.max_inactivity),
        }
    }
}

/// The paging fields that precede the entries of a list.
#[derive(Debug, Serialize)]
struct ListHeader<'a> {
    #[serde(flatten)]
    head: PageHeader<'a>,
    offset: usize,
    limit: usize,
    count: usize,
    total: usize,
}

impl<'a> ListHeader<'a> {
    fn new(head: PageHeader<'a>, page: Page, count: usize, total: usize) -> ListHeader<'a> {
        ListHeader {
            head,
            offset: page.offset,
            limit: page.limit,
            count,
            total,
        }
    }
}

#[derive(Debug, Serialize)]
struct Clientsz<'a> {
    #[serde(flatten)]
    list: ListHeader<'a>,
    clients: Vec<Client>,
}

#[derive(Debug, Serialize)]
struct Channelsz<'a> {
    #[serde(flatten)]
    list: ListHeader<'a>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    names: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    channels: Vec<Channel>,
}
