//! `/dashboard/cluster`: the other servers with their aggregated links, and any links missing from
//! the full mesh of routes. The list has one entry per server, so it is shorter than that of
//! `/routez` and needs no limit.

use serde::Serialize;
use std::net::IpAddr;
use trunkline_base::cold::SortCold;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::{Time, pretty};
use trunkline_monitor::reply::{JSON, Rejection, Reply};
use trunkline_shards::session::route::RouteRecord;

pub(crate) async fn cluster(context: &MonitorContext) -> Result<Reply, Rejection> {
    let mut links = context.links().await?;
    links.sort_cold_by(|left, right| server_of(left).cmp(&server_of(right)));
    let by_server = links.chunk_by(|left, right| server_of(left) == server_of(right));

    let state = &context.server_state;
    let options = state.options.cluster.as_ref();
    let page = Cluster {
        now: Time(context.now()),
        pending_max: options.map_or(0, |cluster| cluster.max_pending),
        links_missing: state.mesh.links_missing,
        unreachable: &state.mesh.unreachable,
        servers: by_server.filter_map(Server::new).collect(),
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

fn server_of(link: &RouteRecord) -> (&str, &str) {
    (&link.info.server_name, &link.info.server_id)
}

#[derive(Debug, Serialize)]
struct Cluster<'a> {
    now: Time,
    /// The number of pending bytes above which a link drops messages.
    pending_max: usize,
    links_missing: usize,
    unreachable: &'a [String],
    servers: Vec<Server<'a>>,
}

#[derive(Debug, Serialize)]
struct Server<'a> {
    id: &'a str,
    name: &'a str,
    version: String,
    ip: IpAddr,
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
    subscriptions: usize,
}

impl<'a> Server<'a> {
    /// Aggregates the links to one server. Returns `None` if there are none.
    fn new(links: &'a [RouteRecord]) -> Option<Server<'a>> {
        let info = &links.first()?.info;
        let sum = |counter: fn(&RouteRecord) -> u64| links.iter().map(counter).sum();
        let round_trips = links.iter().map(|link| link.info.round_trip);
        Some(Server {
            id: &info.server_id,
            name: &info.server_name,
            version: info.product_version(),
            ip: info.address.ip(),
            links: links.len(),
            rtt_us: round_trips.max()?.as_micros(),
            pending: links.iter().map(|link| link.pending).max()?,
            in_msgs: sum(|link| link.received.messages),
            in_bytes: sum(|link| link.received.bytes),
            out_msgs: sum(|link| link.sent.messages),
            out_bytes: sum(|link| link.sent.bytes),
            dropped: sum(|link| link.dropped),
            subscriptions: links.iter().map(|link| link.subscriptions).sum(),
        })
    }
}
