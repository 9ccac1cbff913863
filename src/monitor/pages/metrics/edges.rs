//! The metrics of leaf nodes and gateways. The per-link metrics use the names and labels of
//! prometheus-nats-exporter (`leafz.go`, `gatewayz.go`).

use super::family::{Families, Labels, Value, as_float};
use crate::context::MonitorContext;
use crate::dials;
use crate::pages::gatewayz::{is_outbound, remote_cluster};
use crate::reply::Rejection;
use std::collections::BTreeMap;
use std::time::SystemTime;
use trunkline_base::cold::SortCold;
use trunkline_shards::session::route::RouteRecord;

/// Maximum number of leaf nodes, and of gateway links, that get their own series.
const LINKS_MAX: usize = 1000;
/// Maximum length of a remote name in a label, since other servers choose those names.
const MAX_NAME_CHARS: usize = 128;

pub(super) async fn add(
    families: &mut Families,
    context: &MonitorContext,
) -> Result<(), Rejection> {
    let server_id = &context.server_state.info.server_id;
    add_leafs(families, server_id, &context.leafs().await?);

    let mut gateways = context.gateways().await?;
    // Outbound links first, so that they are the last to be cut off by the limit.
    gateways.sort_cold_by_key(|link| !is_outbound(link));
    for link in gateways.iter().take(LINKS_MAX) {
        add_gateway(families, context, link);
    }

    add_dials(families, context);
    Ok(())
}

fn add_leafs(families: &mut Families, server_id: &str, links: &[RouteRecord]) {
    let total = Value::Gauge(as_float(links.len() as u64));
    let labels = vec![("server_id", server_id.to_owned())];
    let name = "gnatsd_leafz_conn_nodes_total";
    families.add(name, "nodes_total", labels, total);

    // Two remotes may connect the same account to the same server. Their labels are equal, so sum
    // them.
    let mut by_labels: BTreeMap<_, Vec<&RouteRecord>> = BTreeMap::new();
    for link in links {
        let info = &link.info;
        let account = info.share.pinned_account().unwrap_or_default();
        let key = (account, truncate_name(&info.server_name), info.address);
        by_labels.entry(key).or_default().push(link);
    }

    for ((account, name, address), links) in by_labels.into_iter().take(LINKS_MAX) {
        let labels: Labels = vec![
            ("server_id", server_id.to_owned()),
            ("account", account.to_owned()),
            ("account_id", account.to_owned()),
            ("ip", address.ip().to_string()),
            ("port", address.port().to_string()),
            ("name", name.to_owned()),
        ];

        let sum = |field: fn(&RouteRecord) -> u64| as_float(links.iter().copied().map(field).sum());
        let round_trip = links.iter().map(|link| link.info.round_trip).max();
        for (key, value) in [
            ("info", 1.0),
            ("conn_rtt", round_trip.unwrap_or_default().as_secs_f64()),
            ("conn_in_msgs", sum(|link| link.received.messages)),
            ("conn_out_msgs", sum(|link| link.sent.messages)),
            ("conn_in_bytes", sum(|link| link.received.bytes)),
            ("conn_out_bytes", sum(|link| link.sent.bytes)),
            (
                "conn_subscriptions_total",
                sum(|link| link.subscriptions as u64),
            ),
        ] {
            let name = format!("gnatsd_leafz_{key}");
            families.add(&name, key, labels.clone(), Value::Gauge(value));
        }
    }
}

fn add_gateway(families: &mut Families, context: &MonitorContext, link: &RouteRecord) {
    let state = &context.server_state;
    let info = &link.info;
    let now = context.clock();
    let remote_name = truncate_name(remote_cluster(link));
    let labels: Labels = vec![
        ("gateway_name", state.info.topology.cluster.clone()),
        ("cid", info.link.number.0.to_string()),
        ("remote_gateway_name", remote_name.to_owned()),
        ("server_id", state.info.server_id.clone()),
    ];

    let unix_seconds = |at| {
        let since_epoch = context
            .time_of_day(at)
            .duration_since(SystemTime::UNIX_EPOCH);
        as_float(since_epoch.unwrap_or_default().as_secs())
    };
    let seconds_since = |at| as_float(now.since(at).as_secs());
    let is_configured = info.is_configured && is_outbound(link);
    let direction = if is_outbound(link) {
        "outbound"
    } else {
        "inbound"
    };

    for (key, value) in [
        ("configured", f64::from(is_configured)),
        ("conn_start_time_seconds", unix_seconds(link.started_at)),
        ("conn_last_activity_seconds", unix_seconds(link.active_at)),
        ("conn_uptime_seconds", seconds_since(link.started_at)),
        ("conn_idle_seconds", seconds_since(link.active_at)),
        ("conn_rtt", info.round_trip.as_secs_f64()),
        ("conn_pending_bytes", as_float(link.pending as u64)),
        ("conn_in_msgs", as_float(link.received.messages)),
        ("conn_out_msgs", as_float(link.sent.messages)),
        ("conn_in_bytes", as_float(link.received.bytes)),
        ("conn_out_bytes", as_float(link.sent.bytes)),
        ("conn_subscriptions", as_float(link.subscriptions as u64)),
    ] {
        let name = format!("gnatsd_gatewayz_{direction}_gateway_{key}");
        families.add(&name, key, labels.clone(), Value::Gauge(value));
    }
}

fn add_dials(families: &mut Families, context: &MonitorContext) {
    let mut remotes = BTreeMap::new();
    for remote in dials::remotes(context) {
        let first_url = remote.urls.first().map_or("", String::as_str);
        // Remotes with the same labels share a series, which is up only if all of them are.
        *remotes.entry((remote.account, first_url)).or_insert(true) &= remote.is_up;
    }

    for ((account, url), is_up) in remotes {
        let labels = vec![("account", account.to_owned()), ("url", url.to_owned())];
        let help = "1 if the leaf remote is connected";
        let value = Value::Gauge(f64::from(is_up));
        families.add("trunkline_leaf_remote_up", help, labels, value);
    }

    for gateway in dials::gateways(context).iter().take(LINKS_MAX) {
        let labels = vec![("gateway", gateway.name.to_owned())];
        let value = Value::Gauge(f64::from(gateway.is_up));
        let help = "1 if the outbound gateway is connected";
        families.add("trunkline_gateway_up", help, labels, value);
    }
}

fn truncate_name(name: &str) -> &str {
    let end = name.char_indices().nth(MAX_NAME_CHARS);
    end.map_or(name, |(end, _)| &name[..end])
}
