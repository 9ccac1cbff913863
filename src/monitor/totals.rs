//! The sums of the shards' counters.

use crate::go_json::Float;
use crate::surveyor::ShardCounts;
use serde::Serialize;
use trunkline_routing::links::LinkFamily;
use trunkline_routing::router::Traffic;
use trunkline_shards::shard::stats::Counts;

/// The counters of the whole server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub connections: u64,
    pub total_connections: u64,
    /// Subscriptions of both clients and other servers.
    pub subscriptions: u64,
    /// This and `sent` count only client traffic.
    pub(super) received: Traffic,
    pub(super) sent: Traffic,
    /// This and `all_sent` also include traffic with other servers.
    pub all_received: Traffic,
    pub all_sent: Traffic,
    pub slow_consumers: ByKind,
    /// Connections closed as stale.
    pub(super) stale: ByKind,
    /// The number of times that reading from a publisher was paused, to slow it down.
    pub(super) pauses: u64,
    pub in_lame_duck: bool,
    pub(super) index: IndexTotals,
}

/// Numbers of connections by kind.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct ByKind {
    pub clients: u64,
    routes: u64,
    gateways: u64,
    leafs: u64,
}

impl ByKind {
    fn add(&mut self, clients: u64, links: [u64; 3]) {
        self.clients += clients;
        self.routes += links[LinkFamily::Routes as usize];
        self.gateways += links[LinkFamily::Gateways as usize];
        self.leafs += links[LinkFamily::Leafs as usize];
    }

    pub(super) fn sum(self) -> u64 {
        self.clients + self.routes + self.gateways + self.leafs
    }
}

/// The counters of the subscription index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IndexTotals {
    cached: u64,
    total_fanout: u64,
    max_fanout: u64,
    inserts: u64,
    removes: u64,
    lookups: u64,
    misses: u64,
    subscriptions: u64,
}

impl Totals {
    pub fn from_shards(shards: &[ShardCounts]) -> Totals {
        let mut totals = Totals::default();
        for shard in shards {
            totals.add(&shard.counts);
        }
        totals
    }

    fn add(&mut self, counts: &Counts) {
        let snapshot = &counts.snapshot;
        let counters = &snapshot.counters;

        self.connections += snapshot.connections as u64;
        self.total_connections += counters.connected - counters.connected_as_leafs;
        let subscriptions = (snapshot.subscriptions + snapshot.usage.remote_subscriptions) as u64;
        self.subscriptions += subscriptions;

        self.received.add(snapshot.routed.published);
        self.sent.add(snapshot.routed.delivered);
        self.all_received.add(snapshot.routed.published);
        self.all_received.add(snapshot.routed.from_links);
        self.all_sent.add(snapshot.routed.delivered);
        self.all_sent.add(snapshot.routed.to_links);

        let slow_clients = counters.slow_consumers_pending + counters.slow_consumers_deadline;
        self.slow_consumers.add(slow_clients, counters.slow_links);
        self.stale.add(counters.stale, counters.stale_links);
        self.pauses += counters.pauses;
        self.in_lame_duck |= counts.in_lame_duck;

        let index = &mut self.index;
        let usage = &snapshot.usage;
        index.subscriptions += subscriptions;
        index.cached += snapshot.cached_subjects as u64;
        index.total_fanout += usage.cached_recipients as u64;
        index.max_fanout = index.max_fanout.max(usage.max_width as u64);
        index.inserts += usage.inserts;
        index.removes += usage.removes;
        index.misses += usage.misses;

        // Estimate one lookup per published message, and one per run of consecutive messages that
        // arrived from another shard. This is an upper bound, because consecutive publishes may
        // also share a lookup.
        index.lookups += snapshot.routed.published.messages + counters.batches_from_lanes;
    }
}

/// The index's statistics in the form of nats-server's sublist stats.
#[derive(Debug, Default, Serialize)]
pub(super) struct SublistStats {
    num_subscriptions: u64,
    num_cache: u64,
    num_inserts: u64,
    num_removes: u64,
    num_matches: u64,
    cache_hit_rate: Float,
    max_fanout: u64,
    avg_fanout: Float,
}

impl SublistStats {
    /// The stats for one account. Only its subscription count is known, because all accounts share
    /// the index.
    pub(super) fn for_account(subscriptions: usize) -> SublistStats {
        SublistStats {
            num_subscriptions: subscriptions as u64,
            ..SublistStats::default()
        }
    }
}

impl From<IndexTotals> for SublistStats {
    fn from(index: IndexTotals) -> SublistStats {
        let hits = index.lookups.saturating_sub(index.misses);
        SublistStats {
            num_subscriptions: index.subscriptions,
            num_cache: index.cached,
            num_inserts: index.inserts,
            num_removes: index.removes,
            num_matches: index.lookups,
            cache_hit_rate: Float(ratio(hits, index.lookups)),
            max_fanout: index.max_fanout,
            avg_fanout: Float(ratio(index.total_fanout, index.cached)),
        }
    }
}

/// `part` divided by `whole`, or zero if `whole` is zero.
#[allow(clippy::cast_precision_loss, reason = "a figure to look at")]
fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    }
}
