//! The catalog of one account on a standalone server: the names, subjects and reservations of its
//! streams. *Control path.*
//!
//! The table is only in memory. Each stream's log holds its configuration, and startup rebuilds the
//! table from these logs. It lives on one shard, which serializes competing requests for a name or
//! subject.

use super::{CatalogView, Claims, Decider, Decision, Entry, Mode, NAMES_PAGE_SIZE, reservation};
use crate::api::{
    self, AccountInfo, AccountStats, ApiCounts, Call, Kind, List, Page, Server, StreamInfo,
    StreamList,
};
use crate::capacity::Capacity;
use crate::config::{AccountLimits, Storage, StreamConfig};
use crate::errors::{self, ApiError};
use crate::patterns::Comparison;
use crate::stream::Request;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::Meter;

/// The streams of one account.
#[derive(Debug, Default)]
pub(crate) struct CatalogTable {
    limits: AccountLimits,
    streams: BTreeMap<String, Entry>,
    /// The streams whose files cannot be opened, each with the reason.
    offline: BTreeMap<String, &'static str>,
    claims: Claims,
    /// The total reservations of the streams.
    reserved: Reserved,
    /// Shared by all accounts.
    capacity: Arc<Capacity>,
}

/// Whether a stream's subjects are exclusively its own after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimStatus {
    Exclusive,
    /// The subjects overlap another stream's. One stream took subjects over from the other, and the
    /// server crashed before both had persisted that. Both streams store the matching messages
    /// until the client repeats its request.
    Shared,
}

/// Bytes that streams have reserved with `max_bytes`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reserved {
    pub(crate) memory: u64,
    pub(crate) storage: u64,
}

/// The usage of an account's streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) memory: u64,
    pub(crate) storage: u64,
    pub(crate) consumers: usize,
}

impl CatalogTable {
    pub(crate) fn new(limits: AccountLimits, capacity: Arc<Capacity>) -> CatalogTable {
        CatalogTable {
            limits,
            capacity,
            ..CatalogTable::default()
        }
    }

    /// Registers a stream that existed before a restart.
    ///
    /// # Errors
    /// If another stream has the same name.
    pub(crate) fn restore(
        &mut self,
        entry: Entry,
        meter: &Meter,
    ) -> Result<ClaimStatus, &'static str> {
        let name = entry.config.name.clone();
        if self.streams.contains_key(&name) {
            return Err("another stream has the same name");
        }

        let subjects = &entry.config.subjects;
        let status = match self
            .claims
            .check_free(subjects, &[], Comparison::unlimited(meter))
        {
            Ok(()) => ClaimStatus::Exclusive,
            Err(_) => ClaimStatus::Shared,
        };
        self.claims.insert(subjects);
        self.change_reservation(entry.config.storage, 0, reservation(&entry.config));
        self.streams.insert(name, entry);
        Ok(status)
    }

    pub(crate) fn entry(&self, name: &str) -> Option<&Entry> {
        self.streams.get(name)
    }

    pub(crate) fn first_name(&self) -> Option<&str> {
        self.streams.keys().next().map(String::as_str)
    }

    /// Records why a stream's files cannot be opened. The stream stays offline until it is removed.
    pub(crate) fn set_offline(&mut self, name: &str, reason: &'static str) {
        debug_assert!(self.streams.contains_key(name));
        self.offline.insert(name.to_owned(), reason);
    }

    /// The streams whose files cannot be opened, each with the reason.
    pub(crate) fn offline(&self) -> &BTreeMap<String, &'static str> {
        &self.offline
    }

    /// Changes the limits for new streams and updates.
    pub(crate) fn set_limits(&mut self, limits: AccountLimits) {
        self.limits = limits;
    }

    /// Frees the node that an empty `BTreeMap` retains.
    pub(crate) fn shrink(&mut self) {
        if self.streams.is_empty() {
            self.streams.clear();
        }
    }

    /// Decides a request, without changing the table.
    pub(crate) fn decide(
        &mut self,
        request: &Request<'_>,
        server: &Server,
        meter: &Meter,
        wall_time: u64,
    ) -> Result<Decision, ApiError> {
        if api::requires_higher_level(request.headers) {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let mut decider = Decider {
            account_limits: self.limits,
            catalog: self,
            server,
            meter,
            wall_time,
        };
        decider.decide(request)
    }

    /// Commits a [`Decision::Create`].
    pub(crate) fn create(&mut self, entry: Entry) -> Result<(), ApiError> {
        self.reserve(&entry.config, 0)?;
        self.claims.insert(&entry.config.subjects);
        self.streams.insert(entry.config.name.clone(), entry);
        Ok(())
    }

    /// Commits a [`Decision::Update`]. Returns the previous configuration.
    pub(crate) fn update(&mut self, config: StreamConfig) -> Result<StreamConfig, ApiError> {
        self.reserve(&config, reservation(&self.streams[&config.name].config))?;
        Ok(self
            .replace_config(config)
            .expect("the table has the stream"))
    }

    /// Reverts an update, because the stream's host has rejected the new configuration. The old
    /// subjects are still free, because no other request ran in between.
    pub(crate) fn revert_update(&mut self, old: StreamConfig) {
        let old_bytes = reservation(&old);
        if let Some(rejected) = self.replace_config(old) {
            self.change_reservation(rejected.storage, reservation(&rejected), old_bytes);
        }
    }

    /// Replaces a stream's configuration and its claims. Returns the previous configuration.
    fn replace_config(&mut self, config: StreamConfig) -> Option<StreamConfig> {
        let entry = self.streams.get_mut(&config.name)?;
        self.claims.remove(&entry.config.subjects);
        self.claims.insert(&config.subjects);
        Some(std::mem::replace(&mut entry.config, config))
    }

    /// Removes a stream that was deleted, or that its host could not create.
    pub(crate) fn remove(&mut self, name: &str) {
        self.offline.remove(name);
        if let Some(entry) = self.streams.remove(name) {
            self.claims.remove(&entry.config.subjects);
            self.change_reservation(entry.config.storage, reservation(&entry.config), 0);
        }
    }

    /// Builds the response to a list request from the hosts' stream infos.
    pub(crate) fn list(&self, call: &Call<'_>, page: Page, streams: Vec<StreamInfo>) -> Vec<u8> {
        let offline: BTreeMap<_, _> = self
            .offline
            .iter()
            .take(NAMES_PAGE_SIZE)
            .map(|(name, reason)| (name.clone(), *reason))
            .collect();
        let list = StreamList {
            list: List {
                page,
                streams: Some(streams),
            },
            missing: offline.keys().cloned().collect(),
            offline,
        };
        api::serialize_response(call.response_type, Ok(list))
    }

    /// The total reservations of the account's streams.
    pub(crate) fn reserved(&self) -> Reserved {
        self.reserved
    }

    /// Builds the response to an account info request from the usage that the hosts have reported.
    pub(crate) fn account_info(
        &self,
        call: &Call<'_>,
        server: &Server,
        usage: &Usage,
        requests: &ApiCounts,
    ) -> Vec<u8> {
        let reserved = &self.reserved;
        let tier = api::Tier {
            memory: usage.memory,
            storage: usage.storage,
            reserved_memory: reserved.memory,
            reserved_storage: reserved.storage,
            streams: self.streams.len(),
            consumers: usage.consumers,
            limits: self.limits,
        };
        let stats = AccountStats::new(tier, server.domain.clone(), *requests);
        api::serialize_response(call.response_type, Ok(AccountInfo { stats: Some(stats) }))
    }

    /// Changes a stream's reservation from `old_bytes` to what `config` requires.
    fn reserve(&mut self, config: &StreamConfig, old_bytes: u64) -> Result<(), ApiError> {
        let storage = config.storage;
        let bytes = reservation(config);
        let Some(extra_bytes) = bytes.checked_sub(old_bytes) else {
            self.change_reservation(storage, old_bytes, bytes);
            return Ok(());
        };

        // An account on another shard may have reserved the space since the decision.
        if !self.capacity.pool(storage).reserve(extra_bytes) {
            return Err(match storage {
                Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
                Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
            });
        }
        let sum = self.reserved.for_storage_mut(storage);
        *sum = sum.saturating_add(extra_bytes);
        Ok(())
    }

    /// Changes a reservation, ignoring the limits.
    fn change_reservation(&mut self, storage: Storage, old_bytes: u64, new_bytes: u64) {
        let pool = self.capacity.pool(storage);
        pool.release_reservation(old_bytes);
        pool.force_reserve(new_bytes);
        let sum = self.reserved.for_storage_mut(storage);
        *sum = sum.saturating_sub(old_bytes).saturating_add(new_bytes);
    }
}

impl CatalogView for CatalogTable {
    const MODE: Mode = Mode::Standalone;

    fn config(&self, name: &str) -> Option<&StreamConfig> {
        Some(&self.streams.get(name)?.config)
    }

    fn listed(&self, kind: Kind) -> impl Iterator<Item = &StreamConfig> {
        // Clients paginate a list by the number of streams that they have received, so its total
        // excludes offline streams.
        self.streams
            .values()
            .map(|entry| &entry.config)
            .filter(move |config| {
                kind == Kind::StreamNames || !self.offline.contains_key(&config.name)
            })
    }

    fn count_other_streams(&self, config: &StreamConfig, _: &AccountLimits) -> usize {
        self.streams.len() - usize::from(self.streams.contains_key(&config.name))
    }

    fn reserved_by_other_streams(&self, config: &StreamConfig, _: &AccountLimits) -> u64 {
        let total = match config.storage {
            Storage::Memory => self.reserved.memory,
            Storage::File => self.reserved.storage,
        };
        total.saturating_sub(self.config(&config.name).map_or(0, reservation))
    }

    fn unreserved(&self, storage: Storage) -> u64 {
        self.capacity.pool(storage).unreserved()
    }

    fn check_subjects_free(
        &mut self,
        config: &StreamConfig,
        comparison: Comparison<'_>,
    ) -> Result<(), ApiError> {
        let existing = self.streams.get(&config.name);
        let own_subjects = existing.map_or(&[][..], |entry| &entry.config.subjects);
        self.claims
            .check_free(&config.subjects, own_subjects, comparison)
    }

    fn is_ready_for_update(&mut self, _: &StreamConfig) -> Result<bool, ApiError> {
        // The frontend holds requests back until their stream is open, and the last change is done.
        Ok(true)
    }
}

impl Reserved {
    fn for_storage_mut(&mut self, storage: Storage) -> &mut u64 {
        match storage {
            Storage::Memory => &mut self.memory,
            Storage::File => &mut self.storage,
        }
    }
}
