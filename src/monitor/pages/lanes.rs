//! `/ipqueuesz`: the lanes, which are the queues between the shards. nats-server shows its internal
//! queues here.
//!
//! `pending` counts the parcels (batches of messages) on a lane. `in_progress` counts those that
//! wait at the sending shard because the lane is full.

use crate::context::MonitorContext;
use crate::go_json::pretty;
use crate::query::Query;
use crate::reply::{JSON, Rejection, Reply};
use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_jetstream::json::is_default;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let include_idle = query.boolean("all")?;
    let filter = query.text("queues");

    let mut queues: BTreeMap<String, Queue> = BTreeMap::new();
    for shard in context.collector.counts().await? {
        for lane in shard.counts.lanes {
            let incoming = format!("lane {} to {}", lane.peer, shard.shard);
            queues.entry(incoming).or_default().pending = lane.arrived;
            let outgoing = format!("lane {} to {}", shard.shard, lane.peer);
            queues.entry(outgoing).or_default().in_progress = lane.waiting;
        }
    }

    queues.retain(|name, queue| {
        let is_busy = queue.pending > 0 || queue.in_progress > 0;
        (include_idle || is_busy) && name.contains(filter)
    });
    Ok(Reply::page(JSON, pretty(&queues)))
}

#[derive(Debug, Default, Serialize)]
struct Queue {
    pending: usize,
    #[serde(skip_serializing_if = "is_default")]
    in_progress: usize,
}
