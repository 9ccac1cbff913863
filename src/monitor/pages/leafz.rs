//! `/leafz`: the links of leaf nodes. Names, order and omissions are nats-server's (`monitor.go`).

use crate::context::MonitorContext;
use crate::dials::{self, Dialled};
use crate::go_json::{Time, pretty, rtt, text};
use crate::query::Query;
use crate::reply::{JSON, Refusal, Reply};
use serde::Serialize;
use std::net::IpAddr;
use std::ops::Not;
use trunkline_routing::links::{Family, LinkKind};
use trunkline_shards::shard::survey::{EdgeDetail, EdgeFilter, EdgeRecord};

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let detail = if query.boolean("subs")? {
        EdgeDetail::Listed
    } else {
        EdgeDetail::None
    };
    let name = query.text("acc");
    let state = &context.server_state;
    let account = state.accounts.named(name.as_bytes());
    let mut edges = Vec::new();
    if state.options.leafnodes.is_some() && (name.is_empty() || account.is_some()) {
        let wanted = EdgeFilter {
            account: account.filter(|_| !name.is_empty()),
            detail,
            ..EdgeFilter::all(Family::Leafs)
        };
        edges = context.surveyor.scan().await?.edges(wanted).await?;
    }
    let mut remotes_down = dials::remotes(context);
    remotes_down.retain(|remote| !remote.is_up && (name.is_empty() || remote.account == name));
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
    remotes_down: Vec<Dialled<'a>>,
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
        let facts = &record.link.facts;
        let edge = facts.edge.as_deref();
        LeafEntry {
            id: facts.link.number.0,
            name: &facts.server_name,
            // A link's kind names the remote end, so a link to a hub makes this server the spoke.
            is_spoke: facts.kind() == LinkKind::Hub,
            is_isolated: edge.is_some_and(|edge| edge.is_isolated),
            account: facts.share.pinned_account().unwrap_or_default(),
            ip: facts.address.ip(),
            port: facts.address.port(),
            rtt: rtt(facts.round_trip),
            in_msgs: link.received.messages,
            out_msgs: link.sent.messages,
            in_bytes: link.received.bytes,
            out_bytes: link.sent.bytes,
            subscriptions: link.subscriptions,
            subscriptions_list: record
                .subscriptions()
                .map(|one| text(&one.pattern))
                .collect(),
            compression: facts.compression.name(),
            websocket: edge.is_some_and(|edge| edge.is_websocket),
            pending_size: link.pending,
            shard: link.facts.link.shard.0,
            dropped_msgs: link.dropped,
            remote_version: facts.program(),
        }
    }
}
