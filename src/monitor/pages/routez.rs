//! `/routez`: the links to other servers. Names, order and omissions are nats-server's
//! (`monitor.go`).

use super::subsz::SubscriptionDetail;
use crate::context::MonitorContext;
use crate::go_json::{Time, pretty, rtt, text, uptime};
use crate::query::{Query, Subscriptions};
use crate::reply::{JSON, Rejection, Reply};
use serde::Serialize;
use std::net::IpAddr;
use trunkline_base::ids::ShardId;
use trunkline_protocols::protocol::route::greeting::Rules;
use trunkline_shards::session::route::RouteRecord;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let detail_level = query.subscriptions()?;
    let records = context.links().await?;
    let mut routez = Routez::new(context, &records);

    if detail_level != Subscriptions::None {
        let scan = context.collector.scan().await?;
        for (route, record) in routez.routes.iter_mut().zip(&records) {
            let link = record.info.link;
            for subscription in scan.remote_subscriptions(link).await? {
                if detail_level == Subscriptions::Detail {
                    let detail =
                        SubscriptionDetail::from_route(context, link.number, &subscription);
                    route.subscriptions_list_detail.push(detail);
                } else {
                    route.subscriptions_list.push(text(&subscription.pattern));
                }
            }
        }
    }
    Ok(Reply::page(JSON, pretty(&routez)))
}

#[derive(Debug, Serialize)]
pub(super) struct Routez<'a> {
    server_id: &'a str,
    server_name: &'a str,
    now: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    import: Option<Rules>,
    #[serde(skip_serializing_if = "Option::is_none")]
    export: Option<Rules>,
    num_routes: usize,
    routes: Vec<RouteEntry<'a>>,
}

/// One route connection.
#[derive(Debug, Serialize)]
struct RouteEntry<'a> {
    rid: u64,
    remote_id: &'a str,
    remote_name: &'a str,
    did_solicit: bool,
    is_configured: bool,
    ip: IpAddr,
    port: u16,
    start: Time,
    last_activity: Time,
    rtt: String,
    uptime: String,
    idle: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    import: Option<&'a Rules>,
    #[serde(skip_serializing_if = "Option::is_none")]
    export: Option<&'a Rules>,
    pending_size: usize,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list_detail: Vec<SubscriptionDetail<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<&'a str>,
    compression: &'static str,
    /// This and the following fields are Trunkline extensions: the link's shard, the messages
    /// dropped because the link was full, and the remote server's version.
    shard: u8,
    dropped_msgs: u64,
    remote_version: String,
}

impl<'a> Routez<'a> {
    pub(super) fn new(context: &'a MonitorContext, records: &'a [RouteRecord]) -> Routez<'a> {
        let state = &context.server_state;
        let cluster = state.options.cluster.as_ref();
        let permissions = cluster.and_then(|cluster| cluster.permissions.as_ref());
        let entries = records
            .iter()
            .map(|record| RouteEntry::new(context, record));
        Routez {
            server_id: &state.info.server_id,
            server_name: &state.info.server_name,
            now: Time(context.now()),
            import: permissions.and_then(|rules| Rules::from_subject_rules(&rules.publish)),
            export: permissions.and_then(|rules| Rules::from_subject_rules(&rules.subscribe)),
            num_routes: records.len(),
            routes: entries.collect(),
        }
    }
}

impl<'a> RouteEntry<'a> {
    fn new(context: &MonitorContext, record: &'a RouteRecord) -> RouteEntry<'a> {
        let info = &record.info;
        let now = context.server_state.clock.now();
        let ShardId(shard) = info.link.shard;

        // As in nats-server, a configured route counts as solicited even if the other side dialled
        // first.
        let configured = &context.server_state.mesh.configured_ids;
        let is_configured = info.is_configured || configured.contains(&info.server_id);

        RouteEntry {
            rid: info.link.number.0,
            remote_id: &info.server_id,
            remote_name: &info.server_name,
            did_solicit: info.is_dialled || is_configured,
            is_configured,
            ip: info.address.ip(),
            port: info.address.port(),
            start: Time(context.time_of_day(record.started_at)),
            last_activity: Time(context.time_of_day(record.active_at)),
            rtt: rtt(info.round_trip),
            uptime: uptime(now.since(record.started_at)),
            idle: uptime(now.since(record.active_at)),
            import: info.import.as_ref(),
            export: info.export.as_ref(),
            pending_size: record.pending,
            in_msgs: record.received.messages,
            out_msgs: record.sent.messages,
            in_bytes: record.received.bytes,
            out_bytes: record.sent.bytes,
            subscriptions: record.subscriptions,
            subscriptions_list: Vec::new(),
            subscriptions_list_detail: Vec::new(),
            account: info.share.pinned_account(),
            compression: info.compression.name(),
            shard,
            dropped_msgs: record.dropped,
            remote_version: info.product_version(),
        }
    }
}
