//! The per-shard metrics of replica links, the connections between servers over which streams are
//! replicated. See `docs/reference/metrics.md`.

use super::family::{Families, Labels, Value, as_float};
use trunkline_shards::session::replica_link::ReplicaLinkCounts;

pub(super) fn add(families: &mut Families, labels: &Labels, counts: &ReplicaLinkCounts) {
    let gauges = [
        ("links", "Open replica links", counts.links),
        (
            "link_queued_bytes",
            "Bytes queued on replica links",
            counts.queued_bytes,
        ),
    ];
    let counters = [
        (
            "link_frames_sent",
            "Frames sent on replica links",
            counts.frames_sent,
        ),
        (
            "link_frames_received",
            "Frames received on replica links",
            counts.frames_received,
        ),
        (
            "link_bytes_sent",
            "Bytes sent on replica links",
            counts.bytes_sent,
        ),
        (
            "link_bytes_received",
            "Bytes received on replica links",
            counts.bytes_received,
        ),
        (
            "link_frames_dropped",
            "Frames dropped due to a full link queue",
            counts.frames_dropped,
        ),
        (
            "link_frames_passed_on",
            "Frames forwarded to another shard",
            counts.frames_passed_on,
        ),
        (
            "frames_routed",
            "Frames sent over a route or gateway",
            counts.frames_routed,
        ),
    ];

    let gauges = gauges.map(|(name, help, value)| (name, help, Value::Gauge(as_float(value))));
    let counters = counters.map(|(name, help, value)| (name, help, Value::Count(value)));
    for (name, help, value) in gauges.into_iter().chain(counters) {
        let name = format!("trunkline_replica_{name}");
        families.add(&name, help, labels.clone(), value);
    }
}
