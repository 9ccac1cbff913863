//! `/dashboard/replicas`: the state of the meta group, and the streams with a replica on this
//! server. Unhealthy streams come first.

use serde::Serialize;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_jetstream::cluster::report::ReplicaReport;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::pretty;
use trunkline_monitor::reply::{JSON, Rejection, Reply};

/// Maximum length of the list. Users would not read more on one page.
const STREAMS_MAX: usize = 50;

pub(crate) async fn replicas(context: &MonitorContext) -> Result<Reply, Rejection> {
    let Some(meta_group) = context.meta_report().await? else {
        return Err(Rejection::NotFound("JetStream is not in a cluster"));
    };

    let replicas = context.collector.scan().await?.replicas().await?;
    let streams = replicas
        .iter()
        .map(|(id, item)| Stream::new(context.account_name(*id), item));
    let mut streams: Vec<Stream<'_>> = streams.collect();
    streams.sort_cold_by_key(|item| Reverse(item.urgency()));
    streams.truncate(STREAMS_MAX);

    let offline = meta_group.servers.iter().filter(|server| !server.is_up);
    let page = Replicas {
        leader: &meta_group.cluster.leader,
        servers: meta_group.servers.len(),
        missing: offline.map(|server| &*server.name).collect(),
        trouble: meta_group.alert.as_deref(),
        total: replicas.len(),
        led: replicas.iter().filter(|(_, item)| item.is_leader).count(),
        streams,
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct Replicas<'a> {
    /// The meta leader. Empty if there is none.
    leader: &'a str,
    servers: usize,
    missing: Vec<&'a str>,
    trouble: Option<&'a str>,
    total: usize,
    /// The number of streams that this server leads.
    led: usize,
    streams: Vec<Stream<'a>>,
}

#[derive(Debug, Serialize)]
struct Stream<'a> {
    account: &'a str,
    name: &'a str,
    replicas: usize,
    /// The stream's leader. Empty if there is none.
    leader: &'a str,
    /// The number of entries by which the slowest follower lags. Known only on the leader.
    lag: Option<u64>,
    /// The servers that are down.
    missing: Vec<&'a str>,
    /// Why the replica on this server is not current.
    trouble: Option<&'a str>,
}

impl<'a> Stream<'a> {
    fn new(account: &'a str, replica: &'a ReplicaReport) -> Stream<'a> {
        let peers = &replica.cluster.replicas;
        let offline = peers.iter().filter(|peer| peer.offline);
        let lag = peers.iter().map(|peer| peer.lag).max();
        Stream {
            account,
            name: &replica.stream,
            replicas: replica.replicas,
            leader: &replica.cluster.leader,
            lag: if replica.is_leader { lag } else { None },
            missing: offline.map(|peer| &*peer.name).collect(),
            trouble: replica.alert.as_deref(),
        }
    }

    /// A sort key that is greater for a stream that needs attention sooner.
    fn urgency(&self) -> (bool, bool, usize, u64) {
        let lag = self.lag.unwrap_or(0);
        (
            self.leader.is_empty(),
            self.trouble.is_some(),
            self.missing.len(),
            lag,
        )
    }
}
