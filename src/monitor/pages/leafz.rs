//! `/leafz`: the links of leaf nodes. Names, order and omissions are nats-server's (`monitor.go`).

use crate::context::MonitorContext;
use crate::dials::{self, DialTarget};
use crate::go_json::{Time, pretty, rtt, text};
use crate::query::Query;
use crate::reply::{JSON, Rejection, Reply};
use serde::Serialize;
use std::net::IpAddr;
use std::ops::Not;
use trunkline_routing::links::{LinkFamily, LinkKind};
use trunkline_shards::shard::stats::{EdgeDetail, EdgeFilter, EdgeRecord};

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let detail = if query.boolean("subs")? {
        EdgeDetail::Listed
    } else {
        EdgeDetail::None
    };
    let account_name = query.text("acc");
    let state = &context.server_state;
    let account = match account_name {
        "" => None,
        name => state.accounts.find_by_name(name.as_bytes()),
    };

    let mut edges = Vec::new();
    if state.options.leafnodes.is_some() && (account_name.is_empty() || account.is_some()) {
        let filter = EdgeFilter {
            account,
            detail,
            ..EdgeFilter::all(LinkFamily::Leafs)
        };
        edges = context.collector.scan().await?.edges(filter).await?;
    }

    let mut remotes_down = dials::remotes(context);
    remotes_down.retain(|remote| {
        !remote.is_up && (account_name.is_empty() || remote.account == account_name)
    });

    let page = Leafz {
        server_id: &state.info.server_id,
        now: Time(context.now()),
        leafnodes: edges.len(),
        leafs: edges.iter().map(LeafEntry::new).collect(),
        remotes_down,
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct Leafz<'a> {
    server_id: &'a str,
    now: Time,
    leafnodes: usize,
    leafs: Vec<LeafEntry<'a>>,
    /// A Trunkline extension.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remotes_down: Vec<DialTarget<'a>>,
}

#[derive(Debug, Serialize)]
struct LeafEntry<'a> {
    id: u64,
    name: &'a str,
    /// This server is the spoke.
    is_spoke: bool,
    #[serde(skip_serializing_if = "Not::not")]
    is_isolated: bool,
    account: &'a str,
    ip: IpAddr,
    port: u16,
    rtt: String,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    compression: &'static str,
    #[serde(skip_serializing_if = "Not::not")]
    websocket: bool,
    /// This and the following fields are Trunkline extensions, as on `/routez`.
    shard: u8,
    pending_size: usize,
    dropped_msgs: u64,
    remote_version: String,
}

impl<'a> LeafEntry<'a> {
    fn new(record: &'a EdgeRecord) -> LeafEntry<'a> {
        let link = &record.link;
        let info = &record.link.info;
        let edge = info.edge.as_deref();
        LeafEntry {
            id: info.link.number.0,
            name: &info.server_name,
            // A link's kind names the remote end, so a link to a hub makes this server the spoke.
            is_spoke: info.kind() == LinkKind::Hub,
            is_isolated: edge.is_some_and(|edge| edge.is_isolated),
            account: info.share.pinned_account().unwrap_or_default(),
            ip: info.address.ip(),
            port: info.address.port(),
            rtt: rtt(info.round_trip),
            in_msgs: link.received.messages,
            out_msgs: link.sent.messages,
            in_bytes: link.received.bytes,
            out_bytes: link.sent.bytes,
            subscriptions: link.subscriptions,
            subscriptions_list: record
                .subscriptions()
                .map(|subscription| text(&subscription.pattern))
                .collect(),
            compression: info.compression.name(),
            websocket: edge.is_some_and(|edge| edge.is_websocket),
            pending_size: link.pending,
            shard: link.info.link.shard.0,
            dropped_msgs: link.dropped,
            remote_version: info.product_version(),
        }
    }
}
