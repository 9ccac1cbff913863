//! The per-shard metrics of replica links. See `docs/reference/metrics.md`.

use super::family::{Families, Labels, Value, figure};
use trunkline_shards::session::replica_link::ReplicaLinkCounts;

pub(super) fn add(families: &mut Families, labels: &Labels, counts: &ReplicaLinkCounts) {
    let gauges = [
        ("links", "Replica links now", counts.links),
        (
            "link_queued_bytes",
            "Bytes of frames that wait for them",
            counts.queued_bytes,
        ),
    ];
    let counters = [
        (
            "link_frames_sent",
            "Frames given to replica links",
            counts.frames_sent,
        ),
        (
            "link_frames_received",
            "Frames from replica links",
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
            "Frames for which a link had no room",
            counts.frames_dropped,
        ),
        (
            "link_frames_passed_on",
            "Received frames for another shard",
            counts.frames_passed_on,
        ),
        (
            "frames_routed",
            "Frames sent without a replica link",
            counts.frames_routed,
        ),
    ];
    let gauges = gauges.map(|(name, help, value)| (name, help, Value::Gauge(figure(value))));
    let counters = counters.map(|(name, help, value)| (name, help, Value::Count(value)));
    for (name, help, value) in gauges.into_iter().chain(counters) {
        families.add(
            &format!("trunkline_replica_{name}"),
            help,
            labels.clone(),
            value,
        );
    }
}
