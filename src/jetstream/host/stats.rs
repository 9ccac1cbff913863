//! Reports an account's streams and consumers for lists and the monitor, one page at a time.
//! *Control path.*

use super::slot::StreamSlot;
use super::unloaded::Unloaded;
use super::{JetStreamAccount, Limit};
use crate::api::{ApiCounts, Cluster, ConsumerInfo, Server, StreamInfo};
use crate::catalog::{Entry, Usage};
use crate::config::{API_LEVEL, Storage};
use crate::consumer::Moment;
use crate::host::messages::{HostStats, ToFrontend};
use crate::host::stream_host::StreamHost;
use crate::ids::StreamId;
use crate::json::Time;
use crate::stream::Role;
use std::iter::Sum;
use std::ops::Bound;
use trunkline_base::budget::cost;

/// Totals over all streams of one or more accounts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamTotals {
    pub accounts: usize,
    pub streams: u64,
    pub memory: u64,
    pub storage: u64,
    pub reserved_memory: u64,
    pub reserved_storage: u64,
    /// API requests since startup.
    pub requests: u64,
    pub rejected_requests: u64,
    /// Memory used for caching records from files.
    pub cache_bytes: u64,
    /// Messages of file streams that were found in the cache, since startup.
    pub cache_hits: u64,
    /// Memory used by the streams' indexes.
    pub index_bytes: u64,
    /// Memory used by the streams and consumers themselves.
    pub asset_bytes: u64,
    /// Streams whose files cannot be opened.
    pub offline: u64,
    /// Streams that have moved here from another shard, and that have moved away, since startup.
    pub moved_in: u64,
    pub moved_out: u64,
    /// In a cluster: the number of replicated streams. `led` counts the streams that are led here,
    /// and the next two fields count the consumers of each set.
    pub replicated: u64,
    pub led: u64,
    pub replicated_consumers: u64,
    pub led_consumers: u64,
    /// Rejections since startup, in the order of [`Limit::ALL`].
    pub rejected_at_limit: [u64; Limit::ALL.len()],
    /// Consistent gets since startup that no majority confirmed in time.
    pub unconfirmed_gets: u64,
}

/// The numbers from a stream's info that `/jsz` adds up. Unlike the info, they need no allocation.
#[derive(Clone, Copy, Debug)]
pub struct StreamSummary<'a> {
    pub name: &'a str,
    pub storage: Storage,
    pub max_bytes: i64,
    pub messages: u64,
    pub bytes: u64,
    pub consumers: usize,
}

/// Why a stream is unhealthy. It displays as text that follows the stream's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unhealthy {
    /// Its replica on this server is not current, for this reason.
    NotCurrent(String),
    /// The stream is offline, or is waiting for a user's decision after damage.
    Unavailable(String),
}

impl std::fmt::Display for Unhealthy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Unhealthy::NotCurrent(reason) => write!(f, "is not current: {reason}"),
            Unhealthy::Unavailable(reason) => f.write_str(reason),
        }
    }
}

impl StreamTotals {
    pub fn add(&mut self, other: &StreamTotals) {
        self.accounts += other.accounts;
        self.memory += other.memory;
        self.storage += other.storage;
        self.reserved_memory = self.reserved_memory.saturating_add(other.reserved_memory);
        self.reserved_storage = self.reserved_storage.saturating_add(other.reserved_storage);
        self.requests += other.requests;
        self.rejected_requests += other.rejected_requests;
        self.cache_bytes += other.cache_bytes;
        self.cache_hits += other.cache_hits;
        self.index_bytes += other.index_bytes;
        self.asset_bytes += other.asset_bytes;
        self.offline += other.offline;
        self.streams += other.streams;
        self.moved_in += other.moved_in;
        self.moved_out += other.moved_out;
        self.replicated += other.replicated;
        self.led += other.led;
        self.replicated_consumers += other.replicated_consumers;
        self.led_consumers += other.led_consumers;
        self.unconfirmed_gets += other.unconfirmed_gets;
        for (sum, count) in self
            .rejected_at_limit
            .iter_mut()
            .zip(other.rejected_at_limit)
        {
            *sum += count;
        }
    }
}

impl<'a> Sum<&'a StreamTotals> for StreamTotals {
    fn sum<I: Iterator<Item = &'a StreamTotals>>(parts: I) -> StreamTotals {
        let mut total = StreamTotals::default();
        parts.for_each(|part| total.add(part));
        total
    }
}

/// A request for the stats of some streams, from the frontend (the part that takes the account's
/// API requests).
#[derive(Debug)]
pub(super) struct StatsRequest {
    number: u64,
    streams: Vec<StreamId>,
    /// The number of leading `streams` that are known to be ready.
    ready_count: usize,
}

impl StreamHost {
    /// Reports the stats of `streams` to the frontend. If the list is empty, reports only the
    /// account's usage. Streams that are loading for startup are reported only once they are open,
    /// because their checkpoints may be old and messages may have expired.
    pub(super) fn handle_stats_request(&mut self, query_id: u64, streams: Vec<StreamId>) {
        self.respond_with_stats(StatsRequest {
            number: query_id,
            streams,
            ready_count: 0,
        });
    }

    /// Responds to the stats requests that no longer need to wait.
    #[inline]
    pub(super) fn retry_stats_requests(&mut self) {
        if self.context.startup.list_requests.is_empty() {
            return;
        }
        for request in std::mem::take(&mut self.context.startup.list_requests) {
            self.respond_with_stats(request);
        }
    }

    fn respond_with_stats(&mut self, mut request: StatsRequest) {
        let slot_of = |id: &StreamId| Some(&self.streams[self.streams.key_of(*id)?]);
        let is_loading = |slot: &StreamSlot| {
            slot.is_loading_for_startup || slot.unloaded().is_some_and(Unloaded::loads_at_startup)
        };
        let unchecked = request.streams[request.ready_count..].iter();
        let ready = unchecked.take_while(|id| !slot_of(id).is_some_and(is_loading));
        request.ready_count += ready.count();
        if request.ready_count < request.streams.len()
            || request.streams.is_empty() && self.context.is_loading_at_startup()
        {
            return self.context.startup.list_requests.push(request);
        }

        let time = self.context.responder.time;
        let keys = request
            .streams
            .iter()
            .filter_map(|id| self.streams.key_of(*id));
        let [memory, storage] = self.context.usage.bytes();
        let stats = HostStats {
            streams: keys.filter_map(|key| self.info(key, time)).collect(),
            usage: Usage {
                memory,
                storage,
                consumers: self
                    .streams
                    .iter()
                    .map(|(_, slot)| slot.consumer_count())
                    .sum(),
            },
            requests: self.context.responder.requests,
        };

        self.context.charge(self.streams.len() * cost::NODE);
        let message = ToFrontend::Stats(request.number, Box::new(stats));
        self.context.send_to_frontend(message);
    }

    /// Describes a stream's group, in a cluster.
    fn describe_group(&self, key: u32, time: Moment) -> Option<Cluster> {
        Some(self.replicas.as_ref()?[key].describe(self.context.known_peers(), true, time.now))
    }

    pub(super) fn info(&self, key: u32, time: Moment) -> Option<StreamInfo> {
        self.streams[key].info(
            self.describe_group(key, time),
            &self.context.responder.server,
            time,
        )
    }
}

impl StreamSlot {
    /// Returns `None` in the same cases as [`StreamSlot::info`].
    fn summary(&self) -> Option<StreamSummary<'_>> {
        let (messages, bytes) = if let Some(open) = self.as_open() {
            let state = open.stream.log().state();
            (state.messages, state.bytes)
        } else {
            let state = self.current_checkpoint()?.state();
            (state.messages, state.bytes)
        };

        let config = self.config()?;
        Some(StreamSummary {
            name: &self.name,
            storage: config.storage,
            max_bytes: config.max_bytes,
            messages,
            bytes,
            consumers: self.consumer_count(),
        })
    }

    /// The stream's info for a list. Returns `None` if it is offline or deleted, or its state is
    /// unknown.
    pub(super) fn info(
        &self,
        cluster: Option<Cluster>,
        server: &Server,
        time: Moment,
    ) -> Option<StreamInfo> {
        if let Some(open) = self.as_open() {
            return Some(StreamInfo {
                cluster,
                ..open.stream.info(time.wall)
            });
        }

        let unloaded = self.current_checkpoint()?;
        let state = unloaded.state();
        let Entry { config, created } = self.closed()?.entry.clone();
        Some(StreamInfo {
            archived: config.archived_period(unloaded.archived.get(), time.wall),
            config,
            created,
            state,
            domain: server.domain.clone(),
            cluster,
            time: Time::since_epoch(time.wall),
            ..StreamInfo::default()
        })
    }
}

impl JetStreamAccount {
    /// This shard's part of the account's totals. On a standalone server, the cost does not depend
    /// on the number of streams.
    pub fn totals(&self) -> StreamTotals {
        let usage = &self.host.context.usage;
        let requests = self.requests();
        let [memory, storage] = usage.bytes();
        let catalog = self.frontend.as_ref().map(|frontend| &frontend.catalog);
        let reserved = catalog
            .map(|catalog| catalog.reserved())
            .unwrap_or_default();

        let mut totals = StreamTotals {
            accounts: usize::from(self.location.shard == self.location.frontend),
            memory,
            storage,
            reserved_memory: reserved.memory,
            reserved_storage: reserved.storage,
            requests: requests.total,
            rejected_requests: requests.errors,
            cache_bytes: usage.cache.bytes(),
            cache_hits: usage.cache.hits(),
            index_bytes: usage.index.bytes(),
            asset_bytes: usage.assets.bytes(),
            offline: catalog.map_or(0, |catalog| catalog.offline().len() as u64),
            streams: self.host.streams.named_count() as u64,
            moved_in: self.host.moves.arrived_count,
            moved_out: self.host.moves.departed_count,
            rejected_at_limit: self.host.context.rejections.counts,
            unconfirmed_gets: self.host.context.rejections.unconfirmed_gets,
            ..StreamTotals::default()
        };
        if let Some(replicas) = &self.host.replicas {
            replicas.add_totals(&self.host.streams, &mut totals);
        }
        totals
    }

    /// This shard's part of the account's API request counts since startup.
    pub fn requests(&self) -> ApiCounts {
        let mut counts = self.host.context.responder.requests;
        counts.level = API_LEVEL;
        if let Some(frontend) = &self.frontend {
            counts.total += frontend.responder.requests.total;
            counts.errors += frontend.responder.requests.errors;
        }
        counts
    }

    /// Whether local streams are still loading for startup.
    pub fn is_restoring(&self) -> bool {
        self.host.context.is_loading_at_startup()
    }

    /// The streams that are offline, lagging, or waiting for a user. An empty name means that the
    /// account's directory cannot be listed, so its streams are unknown.
    pub fn unhealthy_streams(&self) -> impl Iterator<Item = (&str, Unhealthy)> {
        let host = &self.host;
        let offline = self
            .frontend
            .iter()
            .flat_map(|frontend| frontend.offline_streams());
        let not_current = (host.replicas.iter()).flat_map(|replicas| {
            replicas.non_current_streams(&host.streams, host.context.known_peers())
        });
        offline
            .map(|(name, reason)| (name, Unhealthy::Unavailable(reason)))
            .chain(not_current.map(|(name, reason)| (name, Unhealthy::NotCurrent(reason))))
            .chain(host.context.damaged.iter().filter_map(|name| {
                let open = host.streams[host.streams.key_by_name(name)?].as_open()?;
                Some((
                    &**name,
                    Unhealthy::Unavailable(open.stream.unresolved_damage()?),
                ))
            }))
    }

    /// A stream's info, if the stream is on this shard.
    pub fn stream_info(&self, name: &str, time: Moment) -> Option<StreamInfo> {
        let host = &self.host;
        host.info(host.streams.key_by_name(name)?, time)
    }

    /// The local streams that have an info, in name order, starting after `after`.
    pub fn streams_after(&self, after: &str) -> impl Iterator<Item = StreamSummary<'_>> + use<'_> {
        let keys = self.host.streams.by_name(Bound::Excluded(after));
        keys.filter_map(move |(_, key)| self.host.streams[key].summary())
    }

    /// The number of replicas on this shard, which is zero on a standalone server. The costs of
    /// [`Self::totals`] and [`Self::unhealthy_streams`] are proportional to it.
    pub fn replica_count(&self) -> usize {
        match self.host.replicas {
            Some(_) => self.host.streams.named_count(),
            None => 0,
        }
    }

    /// The names of the local streams, starting at `from`, and whether each has consumers.
    pub fn stream_names_from(&self, from: &str) -> impl Iterator<Item = (&str, bool)> {
        let streams = self.host.streams.by_name(Bound::Included(from));
        streams.map(|(name, key)| (name, self.host.streams[key].consumer_count() > 0))
    }

    /// Up to `max` consumers of a stream in name order, starting after `after`.
    pub fn consumers_after(
        &self,
        stream: &str,
        after: &str,
        max: usize,
        time: Moment,
    ) -> Vec<ConsumerInfo> {
        let host = &self.host;
        let Some(key) = host.streams.key_by_name(stream) else {
            return Vec::new();
        };

        let slot = &host.streams[key];
        let mut consumer_infos = match (slot.as_open(), slot.unloaded()) {
            (Some(open), _) if open.stream.role() == Role::Following => {
                open.stream.saved_consumers_after(after, max, time)
            }
            (Some(open), _) => {
                let names = open.stream.consumers().names_after(after).take(max);
                let infos = names.filter_map(|name| open.stream.consumer_info_at(name, time));
                infos.collect()
            }
            (None, Some(unloaded)) => {
                unloaded.consumers_after(after, max, &host.context.responder.server, time)
            }
            (None, None) => Vec::new(),
        };

        if let Some(cluster) = host.describe_group(key, time) {
            for info in &mut consumer_infos {
                info.cluster = Some(cluster.for_consumer(&info.name));
            }
        }
        consumer_infos
    }
}
