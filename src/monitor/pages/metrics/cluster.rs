//! The metrics of the cluster and of each route. See `docs/reference/metrics.md`.

use super::family::{Families, Value, as_float};
use crate::server_state::ServerState;
use trunkline_routing::links::RouteSlot;
use trunkline_shards::session::route::RouteRecord;

pub(super) fn add(families: &mut Families, state: &ServerState, links: &[RouteRecord]) {
    let gauge = |value: usize| Value::Gauge(as_float(value as u64));
    let mesh = &state.mesh;
    for (name, help, value) in [
        ("remotes", "Connected remote servers", mesh.server_ids.len()),
        (
            "links_missing",
            "Missing links to connected servers",
            mesh.links_missing,
        ),
        (
            "routes_unreachable",
            "Configured routes that are unreachable",
            mesh.unreachable.len(),
        ),
    ] {
        let labels = vec![("server_id", state.info.server_id.clone())];
        let name = format!("trunkline_cluster_{name}");
        families.add(&name, help, labels, gauge(value));
    }

    for link in links {
        let received = link.received;
        let sent = link.sent;

        // Label by slot (the route's index in the pool, or its pinned account), because a link's
        // number changes on every reconnect.
        let slot = match &link.info.share.slot {
            RouteSlot::Pooled(index) => format!("pool:{index}"),
            RouteSlot::Pinned(account) => format!("account:{account}"),
        };
        let labels = vec![("remote", link.info.server_name.clone()), ("slot", slot)];

        for (name, help, value) in [
            (
                "messages_received",
                "Messages received on the link",
                Value::Count(received.messages),
            ),
            (
                "bytes_received",
                "Header and payload bytes received",
                Value::Count(received.bytes),
            ),
            (
                "messages_sent",
                "Messages sent on the link",
                Value::Count(sent.messages),
            ),
            (
                "bytes_sent",
                "Header and payload bytes sent",
                Value::Count(sent.bytes),
            ),
            (
                "messages_dropped",
                "Messages dropped due to a full link buffer",
                Value::Count(link.dropped),
            ),
            (
                "pending_bytes",
                "Bytes queued on the link",
                gauge(link.pending),
            ),
            (
                "subscriptions",
                "Subscriptions of the remote server",
                gauge(link.subscriptions),
            ),
            (
                "round_trip_seconds",
                "Round-trip time of the last PING",
                Value::Gauge(link.info.round_trip.as_secs_f64()),
            ),
        ] {
            let name = format!("trunkline_link_{name}");
            families.add(&name, help, labels.clone(), value);
        }
    }
}
