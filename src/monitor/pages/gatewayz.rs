//! `/gatewayz`: the links to other clusters. Names, order and omissions are nats-server's
//! (`monitor.go`).

use super::subsz::SubscriptionDetail;
use crate::context::MonitorContext;
use crate::dials::{self, DialTarget};
use crate::go_json::{Time, pretty, rtt, text, uptime};
use crate::query::{Query, Subscriptions};
use crate::reply::{JSON, Rejection, Reply};
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use trunkline_configuration::config::listening_host;
use trunkline_routing::links::{LinkFamily, LinkKind};
use trunkline_shards::session::route::RouteRecord;
use trunkline_shards::shard::stats::{EdgeDetail, EdgeFilter, EdgeRecord};

/// The only interest mode that Trunkline has. `INTEREST_ONLY_THRESHOLD` is shown only because
/// nats-server reports its threshold for switching to this mode, even once it has switched.
const INTEREST_MODE: &str = "Interest-Only";
const INTEREST_ONLY_THRESHOLD: u32 = 1000;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let subscriptions = query.subscriptions()?;
    let with_accounts = query.boolean("accs")?;
    let state = &context.server_state;
    let account_name = query.text("acc_name");
    let account = match account_name {
        "" => None,
        name => state.accounts.find_by_name(name.as_bytes()),
    };

    // Accounts are listed only if `acc_name` names an existing one, or if `accs` asks for all of
    // them.
    let lists_accounts = account.is_some() || with_accounts && account_name.is_empty();
    let detail = if !lists_accounts {
        EdgeDetail::None
    } else if subscriptions == Subscriptions::None {
        EdgeDetail::Counted
    } else {
        EdgeDetail::Listed
    };

    let gateway_options = state.options.gateway.as_ref();
    let mut edges = Vec::new();
    if gateway_options.is_some() {
        let filter = EdgeFilter {
            account,
            detail,
            ..EdgeFilter::all(LinkFamily::Gateways)
        };
        edges = context.collector.scan().await?.edges(filter).await?;
    }

    // An empty `gw_name` selects all gateways.
    let is_requested = |name: &str| ["", name].contains(&query.text("gw_name"));
    let mut page = Gatewayz {
        server_id: &state.info.server_id,
        now: Time(context.now()),
        name: gateway_options.map(|options| options.name.as_str()),
        host: gateway_options.map(|options| listening_host(&options.host)),
        port: state.mesh.gateway_address.map(|address| address.port()),
        outbound_gateways: (gateway_options.is_none() || is_requested("")).then(BTreeMap::new),
        inbound_gateways: BTreeMap::new(),
        gateways_down: dials::gateways(context),
    };
    page.gateways_down
        .retain(|gateway| !gateway.is_up && is_requested(gateway.name));

    for edge in &edges {
        let name = remote_cluster(&edge.link);
        if !is_requested(name) {
            continue;
        }

        let entry = GatewayEntry::new(context, edge, subscriptions);
        if is_outbound(&edge.link) {
            page.outbound_gateways
                .get_or_insert_default()
                .insert(name, entry);
        } else {
            page.inbound_gateways.entry(name).or_default().push(entry);
        }
    }
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The name of the cluster at the other end.
pub fn remote_cluster(link: &RouteRecord) -> &str {
    link.info.edge.as_ref().map_or("", |edge| &edge.cluster)
}

pub(super) fn is_outbound(link: &RouteRecord) -> bool {
    link.info.kind() == LinkKind::GatewayOut
}

#[derive(Debug, Serialize)]
struct Gatewayz<'a> {
    server_id: &'a str,
    now: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    /// As in nats-server, `None` if the requested gateway has no link.
    outbound_gateways: Option<BTreeMap<&'a str, GatewayEntry<'a>>>,
    inbound_gateways: BTreeMap<&'a str, Vec<GatewayEntry<'a>>>,
    /// A Trunkline extension.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways_down: Vec<DialTarget<'a>>,
}

#[derive(Debug, Serialize)]
struct GatewayEntry<'a> {
    configured: bool,
    connection: Connection<'a>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<AccountEntry<'a>>,
}

#[derive(Debug, Serialize)]
struct Connection<'a> {
    cid: u64,
    kind: &'static str,
    ip: IpAddr,
    port: u16,
    start: Time,
    last_activity: Time,
    rtt: String,
    uptime: String,
    idle: String,
    pending_bytes: usize,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: usize,
    /// The id of the other server.
    name: &'a str,
    /// This and the following fields are Trunkline extensions, as on `/routez`.
    shard: u8,
    dropped_msgs: u64,
    remote_version: String,
}

#[derive(Debug, Serialize)]
struct AccountEntry<'a> {
    name: &'a str,
    interest_mode: &'static str,
    interest_only_threshold: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    num_subs: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    num_queue_subs: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list_detail: Vec<SubscriptionDetail<'a>>,
}

impl<'a> GatewayEntry<'a> {
    fn new(
        context: &'a MonitorContext,
        edge: &'a EdgeRecord,
        requested: Subscriptions,
    ) -> GatewayEntry<'a> {
        let info = &edge.link.info;
        let accounts = edge.accounts.iter().map(|(account, interest)| {
            let listed = interest.listed.iter();
            let mut entry = AccountEntry {
                name: context.account_name(*account),
                interest_mode: INTEREST_MODE,
                interest_only_threshold: INTEREST_ONLY_THRESHOLD,
                num_subs: Some(interest.count).filter(|count| *count > 0),
                num_queue_subs: Some(interest.groups).filter(|count| *count > 0),
                subscriptions_list: Vec::new(),
                subscriptions_list_detail: Vec::new(),
            };
            if requested == Subscriptions::Subjects {
                entry.subscriptions_list = listed.map(|sub| text(&sub.pattern)).collect();
            } else if requested == Subscriptions::Detail {
                let details =
                    listed.map(|sub| SubscriptionDetail::from_gateway(info.link.number, sub));
                entry.subscriptions_list_detail = details.collect();
            }
            entry
        });

        GatewayEntry {
            configured: info.is_configured && is_outbound(&edge.link),
            connection: Connection::new(context, &edge.link),
            accounts: accounts.collect(),
        }
    }
}

impl<'a> Connection<'a> {
    fn new(context: &MonitorContext, link: &'a RouteRecord) -> Connection<'a> {
        let info = &link.info;
        let now = context.clock();
        Connection {
            cid: info.link.number.0,
            kind: "Gateway",
            ip: info.address.ip(),
            port: info.address.port(),
            start: Time(context.time_of_day(link.started_at)),
            last_activity: Time(context.time_of_day(link.active_at)),
            rtt: rtt(info.round_trip),
            uptime: uptime(now.since(link.started_at)),
            idle: uptime(now.since(link.active_at)),
            pending_bytes: link.pending,
            in_msgs: link.received.messages,
            out_msgs: link.sent.messages,
            in_bytes: link.received.bytes,
            out_bytes: link.sent.bytes,
            subscriptions: link.subscriptions,
            name: &info.server_id,
            shard: link.info.link.shard.0,
            dropped_msgs: link.dropped,
            remote_version: info.product_version(),
        }
    }
}
