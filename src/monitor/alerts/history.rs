//! The last hour of counter samples, the values derived from their changes, and the servers that
//! have recently left the cluster.
//!
//! The samples are taken every 5 s, and are kept only in memory.

use super::fsyncs::WriteLatency;
use crate::context::MonitorContext;
use crate::reply::Rejection;
use crate::surveyor::ShardCounts;
use crate::totals::Totals;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::{Failure, FailureTable, Outcome, Reason, RecentFailure, RowKey};
use trunkline_jetstream::cluster::report::CatalogReport;
use trunkline_os::machine::usage;
use trunkline_routing::router::Counters;
use trunkline_routing::services::ServiceCounters;

pub(super) const STEP_SECONDS: u64 = 5;
const SAMPLES_MAX: usize = 720;
/// The window in which slow consumers raise an alert, in minutes and in samples.
pub(super) const RECENT_MINUTES: usize = 5;
pub(super) const RECENT_SAMPLES: usize = 60;
/// How long a departed server is reported as missing. It is limited because a server without
/// JetStream may have left permanently.
const MISSING_RETENTION: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub struct History {
    samples: VecDeque<Sample>,
    /// The cumulative number of connections at each recent sample.
    connection_totals: VecDeque<(MonoTime, u64)>,
    pub write_latency: WriteLatency,
    /// Dropped messages, taken from the counters of the shards' routers. Their subjects are not
    /// recorded, because these drops happen in the middle of a delivery.
    pub(crate) drops: FailureTable,
    /// The IDs of the other servers. `server_names` holds their names, and `departed` the names of
    /// those that have left.
    server_ids: BTreeSet<String>,
    server_names: BTreeSet<String>,
    departed: VecDeque<(MonoTime, String)>,
    /// The meta group's servers that are down, each with the time at which it was first seen down.
    down_since: BTreeMap<String, MonoTime>,
}

/// One sample of the server's counters, which are cumulative since startup.
///
/// The first array holds the time in Unix milliseconds, messages in and out, bytes in and out, CPU
/// time in microseconds, connections, and memory in bytes. The second holds the number of slow
/// consumers closed, and of messages dropped for slow consumers.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample([u64; 8], [u64; 2]);

pub(super) async fn record(context: &MonitorContext) -> Result<(), Rejection> {
    let shards = context.collector.counts_for_totals().await?;
    let now = context.clock();
    {
        let mut history = context.alert_state.history.borrow_mut();
        history.add(Sample::new(context, &shards));
        history.record_drops(&shards, now);
        history.record_connection_total(Totals::from_shards(&shards).total_connections, now);
        if let Some(store) = &context.server_state.store {
            let longest = store.take_longest_commit_batch();
            history
                .write_latency
                .record(&store.snapshot(), longest, now);
        }
    }

    if let Some(meta) = context.meta_report().await? {
        let mut history = context.alert_state.history.borrow_mut();
        history.record_down_servers(&meta, context.clock());
    }
    record_servers(context).await
}

/// Records the servers that have joined or left.
pub async fn record_servers(context: &MonitorContext) -> Result<(), Rejection> {
    let history = &context.alert_state.history;
    let ids = &context.server_state.mesh.server_ids;
    if history.borrow().server_ids != *ids {
        let links = context.links().await?;
        let names = links.iter().map(|link| link.info.server_name.clone());
        let mut history = history.borrow_mut();
        history.update_servers(names.collect(), context.clock());
        history.server_ids.clone_from(ids);
    }
    Ok(())
}

impl Sample {
    pub fn new(context: &MonitorContext, shards: &[ShardCounts]) -> Sample {
        let totals = Totals::from_shards(shards);
        let received = totals.all_received;
        let sent = totals.all_sent;
        let to_u64 = |value: u128| u64::try_from(value).unwrap_or(u64::MAX);
        let time = to_u64(context.since_epoch().as_millis());
        let cpu_micros = to_u64(usage::cpu_time().as_micros());
        let counters = [
            time,
            received.messages,
            sent.messages,
            received.bytes,
            sent.bytes,
            cpu_micros,
            totals.connections,
            usage::resident_bytes(),
        ];
        Sample(counters, slow_counts(shards))
    }
}

/// The cumulative numbers of slow consumers closed, and of messages dropped for slow consumers.
fn slow_counts(shards: &[ShardCounts]) -> [u64; 2] {
    let dropped = shards
        .iter()
        .map(|shard| shard.counts.snapshot.routed.dropped_slow);
    [
        Totals::from_shards(shards).slow_consumers.clients,
        dropped.sum(),
    ]
}

/// The shard counters that represent failures, each with its reason name and description.
fn drop_counters(
    counters: &Counters,
    services: ServiceCounters,
) -> [(u64, &'static str, &'static str); 6] {
    // Destructure without `..`, so that every new counter has to be classified here.
    let Counters {
        dropped_link_full,
        dropped_unfit,
        // The link already counts these, with their subjects.
        dropped_link_payload: _,
        // Messages without a subscriber are normal, even if the subscriber has only just
        // unsubscribed.
        dropped_no_interest: _,
        dropped_interest_gone: _,
        dropped_group_gone: _,
        rejected_closing: _,
        rejected_by_group: _,
        // Reported by the `slow_drops` alert.
        dropped_slow: _,
        published: _,
        delivered: _,
        rerouted: _,
        from_links: _,
        to_links: _,
    } = *counters;
    let ServiceCounters {
        requests_rejected,
        responses_congested,
        deliveries_cut_off,
        responses_late,
    } = services;
    [
        (
            responses_late,
            "response_threshold",
            "they were responses to another account, and arrived after the response_threshold of \
             their export",
        ),
        (
            deliveries_cut_off,
            "singleton_export",
            "they answered a pull from another account, whose export needs response_type: stream",
        ),
        (
            requests_rejected,
            "import_limit",
            "too many requests to another account are waiting for responses",
        ),
        (
            responses_congested,
            "import_congested",
            "they were responses to another account, and a shard was too busy",
        ),
        (
            dropped_link_full,
            "link_full",
            "the buffer of a link to another server was full",
        ),
        (
            dropped_unfit,
            "unfit_for_mqtt",
            "their subjects are not valid MQTT topics, or they are too large for a device",
        ),
    ]
}

impl History {
    fn record_connection_total(&mut self, count: u64, now: MonoTime) {
        if self.connection_totals.len() > RECENT_SAMPLES {
            self.connection_totals.pop_front();
        }
        self.connection_totals.push_back((now, count));
    }

    /// The cumulative number of connections at the last sample before `time`, which must be recent.
    pub(super) fn connection_total_at(&self, time: MonoTime) -> u64 {
        let before = self.connection_totals.iter().rfind(|(at, _)| *at <= time);
        before.map_or(0, |(_, count)| *count)
    }

    fn record_drops(&mut self, shards: &[ShardCounts], now: MonoTime) {
        let mut sums: BTreeMap<_, u64> = BTreeMap::new();
        for shard in shards {
            let snapshot = &shard.counts.snapshot;
            for (count, name, text) in drop_counters(&snapshot.routed, snapshot.services) {
                let reason = Reason::new(Outcome::Dropped, name);
                *sums.entry((reason, text)).or_default() += count;
            }
        }

        for ((reason, text), sum) in sums {
            let delta = sum.saturating_sub(self.drops.totals().get(&reason).copied().unwrap_or(0));
            if delta > 0 {
                self.drops
                    .add(Failure::new(reason, text).with_count(delta), now);
            }
        }
    }

    pub(super) fn recent_drops(
        &self,
        now: MonoTime,
    ) -> impl Iterator<Item = (RowKey, RecentFailure)> {
        self.drops
            .recent(None, now)
            .map(|(key, row)| (key.clone(), row))
    }

    fn add(&mut self, sample: Sample) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// The samples of the last `seconds` seconds, oldest first.
    pub fn last_seconds(&self, seconds: u64) -> impl Iterator<Item = Sample> {
        let count = usize::try_from(seconds.div_ceil(STEP_SECONDS)).unwrap_or(usize::MAX);
        let first = self.samples.len().saturating_sub(count);
        self.samples.range(first..).copied()
    }

    /// The numbers of slow consumers closed, and of messages dropped for them, in the recent
    /// window.
    pub(super) fn recent_slow_counts(&self, shards: &[ShardCounts]) -> [u64; 2] {
        let start = self.samples.iter().nth_back(RECENT_SAMPLES - 1);
        let [closed_before, dropped_before] = start.map_or([0; 2], |sample| sample.1);
        let [closed, dropped] = slow_counts(shards);
        [
            closed.saturating_sub(closed_before),
            dropped.saturating_sub(dropped_before),
        ]
    }

    /// Updates the set of other servers. A server with a new name is assumed to replace a departed
    /// one, because a server without `server_name` gets a new name on every start.
    fn update_servers(&mut self, names: BTreeSet<String>, now: MonoTime) {
        self.departed
            .retain(|(at, _)| now.since(*at) < MISSING_RETENTION);
        for name in self.server_names.difference(&names) {
            self.departed.push_back((now, name.clone()));
        }

        for name in names.difference(&self.server_names) {
            let index = self
                .departed
                .iter()
                .position(|(_, departed_name)| departed_name == name);
            // A server with an unknown name replaces the one that left first.
            self.departed.remove(index.unwrap_or(0));
        }
        self.server_names = names;
    }

    /// Records and returns the servers that are down, each with the time at which it was first seen
    /// down.
    pub(super) fn record_down_servers(
        &mut self,
        meta: &CatalogReport,
        now: MonoTime,
    ) -> Vec<(String, MonoTime)> {
        let mut down = Vec::new();
        for server in meta.servers.iter().filter(|server| !server.is_up) {
            let since = self.down_since.get(&server.name).copied().unwrap_or(now);
            down.push((server.name.clone(), since));
        }
        self.down_since = down.iter().cloned().collect();
        down
    }

    /// The servers still reported as missing, each with the time at which it left.
    pub(super) fn departed(&self, now: MonoTime) -> Vec<(String, MonoTime)> {
        let missing = self
            .departed
            .iter()
            .filter(|(at, _)| now.since(*at) < MISSING_RETENTION);
        missing.map(|(at, name)| (name.clone(), *at)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_missed_until_it_or_another_one_comes() {
        let mut history = History::default();
        let mut meet = |names: &str| {
            history.update_servers(names.chars().map(String::from).collect(), MonoTime::ZERO);
            (
                String::from_iter(
                    history
                        .departed(MonoTime::ZERO)
                        .into_iter()
                        .map(|(name, _)| name),
                ),
                history
                    .departed(MonoTime::ZERO.after(MISSING_RETENTION))
                    .len(),
            )
        };
        for (names, missing) in [("abc", ""), ("a", "bc"), ("ac", "b"), ("acd", "")] {
            assert_eq!(meet(names), (missing.to_owned(), 0));
        }
    }
}
