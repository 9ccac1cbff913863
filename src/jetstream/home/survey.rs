//! What the monitor shows of an account: its streams and consumers, some at a time. *Control path.*

use super::{Home, Limit};
use crate::api::{ApiCounts, ConsumerInfo, StreamInfo};
use crate::consumer::Moment;
use std::ops::Bound;

/// What all streams of some accounts hold together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamTotals {
    pub accounts: usize,
    pub memory: u64,
    pub storage: u64,
    pub reserved_memory: u64,
    pub reserved_storage: u64,
    /// Requests to the API since the start.
    pub requests: u64,
    pub refused_requests: u64,
    /// Memory that records of files take.
    pub cache_bytes: u64,
    /// Messages of files that were found there, since the start.
    pub cache_hits: u64,
    /// Memory that the indexes of streams take.
    pub index_bytes: u64,
    /// Memory that streams and consumers themselves take.
    pub asset_bytes: u64,
    /// Streams whose files cannot be opened.
    pub offline: u64,
    /// Refusals since the start, in the order of [`Limit::ALL`].
    pub refused_at_limit: [u64; Limit::ALL.len()],
}

impl StreamTotals {
    pub fn add(&mut self, other: &StreamTotals) {
        self.accounts += other.accounts;
        self.memory += other.memory;
        self.storage += other.storage;
        self.reserved_memory = self.reserved_memory.saturating_add(other.reserved_memory);
        self.reserved_storage = self.reserved_storage.saturating_add(other.reserved_storage);
        self.requests += other.requests;
        self.refused_requests += other.refused_requests;
        self.cache_bytes += other.cache_bytes;
        self.cache_hits += other.cache_hits;
        self.index_bytes += other.index_bytes;
        self.asset_bytes += other.asset_bytes;
        self.offline += other.offline;
        for (sum, count) in self.refused_at_limit.iter_mut().zip(other.refused_at_limit) {
            *sum += count;
        }
    }
}

impl Home {
    /// What the streams hold. This costs the same for any number of them.
    pub fn totals(&self) -> StreamTotals {
        let [memory, storage] = self.usage.bytes();
        let reserved = self.catalog.reserved();
        StreamTotals {
            accounts: 1,
            memory,
            storage,
            reserved_memory: reserved.memory,
            reserved_storage: reserved.storage,
            requests: self.api.total,
            refused_requests: self.api.errors,
            cache_bytes: self.usage.cache.bytes(),
            cache_hits: self.usage.cache.hits(),
            index_bytes: self.usage.index.bytes(),
            asset_bytes: self.usage.assets.bytes(),
            offline: self.catalog.offline().len() as u64,
            refused_at_limit: self.refusals.counts,
        }
    }

    /// Requests to the API since the start.
    pub fn requests(&self) -> ApiCounts {
        self.api
    }

    /// Whether the account still reads what was there before a restart.
    pub fn is_restoring(&self) -> bool {
        self.early.is_first()
    }

    /// The next streams by name, after the one called `after`.
    pub fn streams_after(&self, after: &str, max: usize, time: Moment) -> Vec<StreamInfo> {
        let next = (Bound::Excluded(after), Bound::Unbounded);
        let names = self.by_name.range::<str, _>(next).map(|(name, _)| &**name);
        let asleep = self.sleepers.names_after(after).take(max);
        let mut names: Vec<&str> = names.take(max).chain(asleep).collect();
        names.sort_unstable();
        let infos = names.into_iter().take(max);
        infos
            .filter_map(|name| self.stream_info(name, time.wall))
            .collect()
    }

    /// The next consumers of a stream by name, after the one called `after`.
    pub fn consumers_after(
        &self,
        stream: &str,
        after: &str,
        max: usize,
        time: Moment,
    ) -> Vec<ConsumerInfo> {
        let key = self.by_name.get(stream);
        let Some(held) = key.and_then(|key| self.streams.get(*key)) else {
            return self.resting_consumers(stream, after, max, time);
        };
        let stream = &held.stream;
        let names = stream.consumers().names_after(after).take(max);
        let infos = names.filter_map(|name| stream.consumer_info_at(name, time));
        infos.collect()
    }
}
