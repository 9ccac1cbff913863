//! This server's links, aggregated per remote server, and the configured links that are down. The
//! topology diagram is drawn from these *pairs*.

use super::listing::{ListQuery, Part};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::dials;
use trunkline_monitor::pages::gatewayz::remote_cluster;
use trunkline_monitor::reply::Rejection;
use trunkline_routing::links::LinkKind;
use trunkline_shards::session::route::RouteRecord;

/// The sort rank of a row. A truncated list loses healthy leaf nodes first.
#[derive(Clone, Copy, Debug)]
enum SortRank {
    /// A route, a gateway, or the link to a hub.
    Backbone,
    Down,
    CongestedLeaf,
    Leaf,
}

/// The aggregate of all links to one server.
#[derive(Debug, Default, Serialize)]
struct Pair<'a> {
    kind: &'static str,
    name: &'a str,
    cluster: &'a str,
    links: usize,
    /// The round-trip time of the slowest link.
    rtt_us: u128,
    /// The pending bytes of the fullest link, because the limit applies per link.
    pending: usize,
    in_msgs: u64,
    in_bytes: u64,
    out_msgs: u64,
    out_bytes: u64,
    dropped: u64,
}

impl Pair<'_> {
    fn add(&mut self, link: &RouteRecord) {
        self.links += 1;
        self.rtt_us = self.rtt_us.max(link.info.round_trip.as_micros());
        self.pending = self.pending.max(link.pending);
        self.in_msgs += link.received.messages;
        self.in_bytes += link.received.bytes;
        self.out_msgs += link.sent.messages;
        self.out_bytes += link.sent.bytes;
        self.dropped += link.dropped;
    }

    fn rank(&self) -> SortRank {
        match self.kind {
            "leaf" if self.pending > 0 || self.dropped > 0 => SortRank::CongestedLeaf,
            "leaf" => SortRank::Leaf,
            _ => SortRank::Backbone,
        }
    }
}

/// The role of the remote end. Both directions of a gateway count as one kind.
pub(super) fn kind_of(link: &RouteRecord) -> &'static str {
    match link.info.kind() {
        LinkKind::Route => "route",
        LinkKind::Spoke => "leaf",
        LinkKind::Hub => "hub",
        LinkKind::GatewayIn | LinkKind::GatewayOut => "gateway",
    }
}

/// The routes, gateways and leaf node links of this server.
pub(super) async fn all_links(context: &MonitorContext) -> Result<Vec<RouteRecord>, Rejection> {
    let mut links = context.links().await?;
    links.extend(context.gateways().await?);
    links.extend(context.leafs().await?);
    Ok(links)
}

/// Returns this server's rows of the cluster-wide list of pairs. Each row includes this server's
/// clock as `at_ms`, so that rates can be computed from two responses.
pub(super) async fn part(
    context: &MonitorContext,
    list_query: &ListQuery,
) -> Result<Part, Rejection> {
    let links = all_links(context).await?;
    let at_ms = context.clock().nanos() / 1_000_000;

    let mut pairs: BTreeMap<[&str; 3], Pair<'_>> = BTreeMap::new();
    for link in &links {
        let kind = kind_of(link);
        let name = &*link.info.server_name;
        let cluster = remote_cluster(link);
        let pair = pairs.entry([name, cluster, kind]).or_insert_with(|| Pair {
            kind,
            name,
            cluster,
            ..Pair::default()
        });
        pair.add(link);
    }

    let up = pairs
        .iter()
        .map(|(names, pair)| (pair.rank(), names.join(" "), json!(pair)));
    let down = down(context).into_iter().enumerate();
    let down = down.map(|(index, row)| (SortRank::Down, format!("{index:06}"), row));
    let info = &context.server_state.info;
    let entries: Vec<(SortRank, String, Value)> = up
        .chain(down)
        .map(|(rank, key, row)| (rank, format!("{key} {}", info.server_id), row))
        .collect();

    let rows = entries
        .iter()
        .map(|(rank, key, row)| (*rank as u64, &**key, row));
    Ok(list_query.build_part(rows, |row| {
        let mut row = row.clone();
        row["server"] = json!(info.server_name);
        row["at_ms"] = json!(at_ms);
        row
    }))
}

/// The links that this server is failing to establish. For a route to a server that has left,
/// `name` is that server's name.
fn down(context: &MonitorContext) -> Vec<Value> {
    let failures = context.server_state.mesh.route_failures.iter();
    let routes = failures.filter(|failure| !failure.is_duplicate_name).map(|failure| {
        let dial = json!({"name": failure.departed, "urls": [failure.address], "error": failure.reason});
        json!({"kind": "route", "down": dial})
    });

    let edges = [
        ("gateway", dials::gateways(context)),
        ("hub", dials::remotes(context)),
    ];
    let edges = edges.into_iter().flat_map(|(kind, dials)| {
        let down_dials = dials.into_iter().filter(|dial| !dial.is_up);
        down_dials.map(move |dial| json!({"kind": kind, "down": dial}))
    });
    routes.chain(edges).collect()
}
