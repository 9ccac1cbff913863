//! `/dashboard/edges`: the gateways, the busiest leaf nodes, and the links that are down.

use serde::Serialize;
use std::cmp::Reverse;
use std::net::IpAddr;
use trunkline_base::cold::SortCold;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::dials::{self, DialTarget};
use trunkline_monitor::go_json::{Time, pretty};
use trunkline_monitor::pages::gatewayz::remote_cluster;
use trunkline_monitor::reply::{JSON, Rejection, Reply};
use trunkline_routing::links::LinkKind;
use trunkline_shards::session::route::RouteRecord;

/// Maximum length of each of the three lists: leaf nodes, gateway links, and links that are down.
const LISTED_MAX: usize = 50;

pub(crate) async fn edges(context: &MonitorContext) -> Result<Reply, Rejection> {
    let mut gateways = context.gateways().await?;
    let mut leafs = context.leafs().await?;
    gateways.sort_cold_by(|item, other| remote_cluster(item).cmp(remote_cluster(other)));
    leafs.sort_cold_by_key(|link| {
        Reverse((link.pending, link.received.messages + link.sent.messages))
    });

    let mut down = dials::gateways(context);
    down.extend(dials::remotes(context));
    down.retain(|item| !item.is_up);

    let listed = gateways.iter().take(LISTED_MAX);
    let listed = listed.chain(leafs.iter().take(LISTED_MAX));
    let page = Edges {
        now: Time(context.now()),
        leafs: leafs.len(),
        gateways: gateways.len(),
        links: listed.map(Link::new).collect(),
        down_total: down.len(),
        down: &down[..down.len().min(LISTED_MAX)],
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct Edges<'a> {
    now: Time,
    /// The total number of leaf node links. Like `gateways`, it includes the links that are not
    /// listed.
    leafs: usize,
    gateways: usize,
    links: Vec<Link<'a>>,
    down_total: usize,
    down: &'a [DialTarget<'a>],
}

#[derive(Debug, Serialize)]
pub(crate) struct Link<'a> {
    id: u64,
    /// The role of the remote end.
    kind: &'static str,
    name: &'a str,
    cluster: &'a str,
    /// The account of a leaf node link.
    account: &'a str,
    version: String,
    ip: IpAddr,
    port: u16,
    rtt_us: u128,
    pending: usize,
    in_msgs: u64,
    in_bytes: u64,
    out_msgs: u64,
    out_bytes: u64,
    dropped: u64,
    subscriptions: usize,
}

impl<'a> Link<'a> {
    pub(crate) fn new(link: &'a RouteRecord) -> Link<'a> {
        let info = &link.info;
        Link {
            id: info.link.number.0,
            kind: match info.kind() {
                LinkKind::Route => "route",
                LinkKind::Spoke => "leaf node",
                LinkKind::Hub => "hub",
                LinkKind::GatewayIn => "gateway in",
                LinkKind::GatewayOut => "gateway out",
            },
            name: &info.server_name,
            cluster: remote_cluster(link),
            account: info.share.pinned_account().unwrap_or_default(),
            version: info.product_version(),
            ip: info.address.ip(),
            port: info.address.port(),
            rtt_us: info.round_trip.as_micros(),
            pending: link.pending,
            in_msgs: link.received.messages,
            in_bytes: link.received.bytes,
            out_msgs: link.sent.messages,
            out_bytes: link.sent.bytes,
            dropped: link.dropped,
            subscriptions: link.subscriptions,
        }
    }
}
