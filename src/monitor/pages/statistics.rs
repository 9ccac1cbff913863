//! The server statistics published in the system account, periodically and in response to `STATSZ`.
//! They have no HTTP page. Field names, order and omissions match nats-server's (`events.go`).

use super::accounts::MsgBytes;
use super::gatewayz::{is_outbound, remote_cluster};
use super::jsz::JetstreamVarz;
use crate::context::MonitorContext;
use crate::go_json::{Float, Time};
use crate::reply::Rejection;
use crate::totals::{ByKind, Totals};
use futures_lite::future::try_zip;
use serde::Serialize;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::json::is_default;
use trunkline_os::machine::usage;
use trunkline_routing::router::Traffic;
use trunkline_shards::session::route::RouteRecord;

#[derive(Debug, Serialize)]
pub(crate) struct Statistics {
    start: Time,
    mem: u64,
    cores: usize,
    cpu: Float,
    connections: u64,
    total_connections: u64,
    active_accounts: usize,
    subscriptions: u64,
    sent: MsgBytes,
    sent_to_clients: MsgBytes,
    received: MsgBytes,
    received_from_clients: MsgBytes,
    slow_consumers: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    slow_consumer_stats: Option<ByKind>,
    #[serde(skip_serializing_if = "is_default")]
    stale_connections: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    stale_connection_stats: Option<ByKind>,
    #[serde(skip_serializing_if = "is_default")]
    stalled_clients: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    routes: Vec<RouteStatistics>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways: Vec<GatewayStatistics>,
    active_servers: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    jetstream: Option<JetstreamVarz>,
    gomaxprocs: usize,
}

/// The statistics of one route.
#[derive(Debug, Serialize)]
struct RouteStatistics {
    rid: u64,
    name: String,
    sent: MsgBytes,
    received: MsgBytes,
    pending: usize,
}

impl From<RouteRecord> for RouteStatistics {
    fn from(record: RouteRecord) -> RouteStatistics {
        RouteStatistics {
            rid: record.info.link.number.0,
            name: record.info.server_name,
            sent: record.sent.into(),
            received: record.received.into(),
            pending: record.pending,
        }
    }
}

/// The outbound link to another cluster, and the inbound links from its servers.
#[derive(Debug, Serialize)]
struct GatewayStatistics {
    gwid: u64,
    name: String,
    sent: MsgBytes,
    received: MsgBytes,
    inbound_connections: usize,
}

impl GatewayStatistics {
    fn new(outbound: &RouteRecord, links: &[RouteRecord]) -> GatewayStatistics {
        let name = remote_cluster(outbound);
        let mut received = Traffic::default();
        let mut inbound_connections = 0;
        for link in links {
            if !is_outbound(link) && remote_cluster(link) == name {
                received.add(link.received);
                inbound_connections += 1;
            }
        }

        GatewayStatistics {
            gwid: outbound.info.link.number.0,
            name: name.to_owned(),
            sent: outbound.sent.into(),
            received: received.into(),
            inbound_connections,
        }
    }
}

pub(crate) async fn statistics(context: &MonitorContext) -> Result<Statistics, Rejection> {
    // Send all requests together, so that each shard wakes only once.
    let all_links = try_zip(context.links(), context.gateways());
    let (overview, (links, gateways)) = try_zip(context.overview(Vec::new()), all_links).await?;

    let totals = Totals::from_shards(&overview.counts);
    let non_zero = |counts: ByKind| (counts.sum() > 0).then_some(counts);
    let outbound = gateways.iter().filter(|link| is_outbound(link));
    Ok(Statistics {
        start: Time(context.time_of_day(MonoTime::ZERO)),
        mem: usage::resident_bytes(),
        cores: context.cores(),
        cpu: Float(context.cpu_percent()),
        connections: totals.connections,
        total_connections: totals.total_connections,
        active_accounts: active_accounts(context, totals.connections),
        subscriptions: totals.subscriptions,
        sent: totals.all_sent.into(),
        sent_to_clients: totals.sent.into(),
        received: totals.all_received.into(),
        received_from_clients: totals.received.into(),
        slow_consumers: totals.slow_consumers.sum(),
        slow_consumer_stats: non_zero(totals.slow_consumers),
        stale_connections: totals.stale.sum(),
        stale_connection_stats: non_zero(totals.stale),
        stalled_clients: totals.pauses,
        routes: links.into_iter().map(RouteStatistics::from).collect(),
        gateways: outbound
            .map(|link| GatewayStatistics::new(link, &gateways))
            .collect(),
        active_servers: context.active_servers(),
        jetstream: JetstreamVarz::new(context, &overview)
            .for_peers(&context.server_state.info.server_name),
        // The number of shards stands in for Go's `GOMAXPROCS`.
        gomaxprocs: overview.counts.len(),
    })
}

/// The number of accounts with clients or leaf nodes. `connections` is the total number of clients.
/// The system account always counts, because the server itself is in it. Clients that have not
/// logged in yet count towards `$G`.
fn active_accounts(context: &MonitorContext, connections: u64) -> usize {
    let accounts = &context.server_state.accounts;
    let system = context.server_state.options.system_account;
    let logged_in: u64 = accounts
        .iter()
        .map(|(_, account)| u64::from(account.connections()))
        .sum();

    let active = accounts.iter().filter(|(id, account)| {
        let has_pending_logins = *id == AccountId::GLOBAL && connections > logged_in;
        *id == system || has_pending_logins || account.is_in_use()
    });
    active.count()
}
