//! The catalog of one account's streams: their names, subjects and reservations. It decides whether
//! a stream can be created. *Control path.*
//!
//! The catalog lives on one shard, which serializes competing requests for a name or subject. It
//! responds to requests that need no log, and passes the others as a [`HostOperation`] to the
//! stream's host (the part that runs the account's streams on one shard).
//!
//! Invariant: no request can make two streams capture the same message. Only a crash can cause that
//! (see [`ClaimStatus::Shared`]).

mod claims;
mod placement;

use super::api::{
    self, AccountInfo, AccountStats, ApiCounts, Call, Kind, List, NamesRequest, Page,
    RestoreRequest, Server, StreamInfo, StreamList, Success, requires_higher_level,
};
use super::capacity::Capacity;
use super::config::{self, AccountLimits, Storage, StreamConfig};
use super::errors::{self, ApiError};
use super::json::{self, Time};
use super::patterns::Comparison;
use super::stream::{Request, UnloadedStream};
use crate::config::channel::channel_of;
pub use claims::Claims;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::{Meter, cost};
use trunkline_log::SavedState;

pub use placement::StreamShards;
pub(crate) use placement::{Placement, StreamLocation};

/// Maximum number of names in one response.
pub const NAMES_PAGE_SIZE: usize = 1024;
/// Approximate size of a mirror or source in a list response, excluding its subjects.
const ORIGIN_JSON_BYTES: usize = 512;
/// Maximum number of streams in one response.
pub const STREAMS_PAGE_SIZE: usize = 256;

/// The streams of one account.
#[derive(Debug, Default)]
pub struct Catalog {
    limits: AccountLimits,
    streams: BTreeMap<String, Entry>,
    /// The streams whose files cannot be opened, each with the reason.
    offline: BTreeMap<String, &'static str>,
    claims: Claims,
    /// The total reservations of the streams.
    reserved: Reserved,
    /// Shared by all accounts.
    capacity: Arc<Capacity>,
    /// Meters the work that grows with the number of streams.
    pub meter: Meter,
}

/// The catalog's record of a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub config: StreamConfig,
    pub created: Time,
}

impl Entry {
    /// Reads the entry from a log's states (the named values that it stores besides its messages).
    /// Returns `None` if they contain no readable configuration.
    pub fn read(states: &BTreeMap<Box<[u8]>, SavedState>) -> Option<Entry> {
        let (config, created) = UnloadedStream::config_in(states)?;
        Some(Entry { config, created })
    }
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
pub struct Reserved {
    pub memory: u64,
    pub storage: u64,
}

/// The catalog's decision on a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    Respond(Vec<u8>),
    Reject(ApiError),
    /// The stream's host executes the operation and responds.
    HostOperation(HostOperation),
    /// The response needs information from the hosts of these streams. [`Catalog::list`] builds it.
    List {
        page: Page,
        names: Vec<String>,
    },
    /// The response needs information from all hosts. [`Catalog::account_info`] builds it.
    AccountInfo,
}

/// An operation that a stream's host executes before it responds.
#[derive(Clone, Debug, PartialEq)]
pub enum HostOperation {
    Create(Box<Entry>),
    /// The stream already exists with the requested configuration.
    Describe(String),
    Update(Box<StreamConfig>),
    Delete(String),
}

impl Catalog {
    pub fn new(limits: AccountLimits, capacity: Arc<Capacity>) -> Catalog {
        Catalog {
            limits,
            capacity,
            ..Catalog::default()
        }
    }

    /// Registers a stream that existed before a restart.
    ///
    /// # Errors
    /// If another stream has the same name.
    pub fn restore(&mut self, entry: Entry) -> Result<ClaimStatus, &'static str> {
        let name = entry.config.name.clone();
        if self.streams.contains_key(&name) {
            return Err("another stream has the same name");
        }
        let subjects = &entry.config.subjects;
        let comparison = Comparison::unlimited(&self.meter);
        let mut status = ClaimStatus::Exclusive;
        if self.claims.add(subjects, comparison).is_err() {
            self.claims.restore(subjects);
            status = ClaimStatus::Shared;
        }
        self.change_reservation(entry.config.storage, 0, reservation(&entry.config));
        self.streams.insert(name, entry);
        Ok(status)
    }

    pub fn entry(&self, name: &str) -> Option<&Entry> {
        self.streams.get(name)
    }

    pub fn first_name(&self) -> Option<&str> {
        self.streams.keys().next().map(String::as_str)
    }

    /// Records why a stream's files cannot be opened. The stream stays offline until it is removed.
    pub fn set_offline(&mut self, name: &str, reason: &'static str) {
        debug_assert!(self.streams.contains_key(name));
        self.offline.insert(name.to_owned(), reason);
    }

    /// The streams whose files cannot be opened, each with the reason.
    pub fn offline(&self) -> &BTreeMap<String, &'static str> {
        &self.offline
    }

    /// Changes the limits for new streams and updates.
    pub fn set_limits(&mut self, limits: AccountLimits) {
        self.limits = limits;
    }

    /// Frees the node that an empty `BTreeMap` retains.
    pub fn shrink(&mut self) {
        if self.streams.is_empty() {
            self.streams.clear();
        }
    }

    /// Decides a request. The decision takes effect immediately, so the next request sees it.
    pub fn decide(&mut self, request: &Request<'_>, server: &Server, now: u64) -> Decision {
        let call = &request.call;
        if requires_higher_level(request.headers) {
            return Decision::Reject(errors::REQUIRED_API_LEVEL);
        }
        if let Err(error) = api::reject_dry_run(call.kind, request.headers) {
            return Decision::Reject(error);
        }
        let result = match call.kind {
            Kind::StreamCreate | Kind::StreamUpdate if api::is_dry_run(request.headers) => {
                self.dry_run(request, server, now)
            }
            Kind::AccountInfo => Ok(Decision::AccountInfo),
            Kind::StreamCreate | Kind::Restore => self.create(request, server, now),
            Kind::StreamUpdate => self.update(request, server),
            Kind::StreamDelete => self.delete(request),
            Kind::StreamNames => self.names_response(request, server),
            Kind::StreamList => self.plan_list(request, server),
            Kind::Clustered => Err(errors::CLUSTER_REQUIRED),

            // If the stream existed, its host would have handled the request.
            _ => Err(request.missing_stream_error(server, false)),
        };
        result.unwrap_or_else(Decision::Reject)
    }

    /// Decides a creation or an update, and undoes it.
    fn dry_run(
        &mut self,
        request: &Request<'_>,
        server: &Server,
        now: u64,
    ) -> Result<Decision, ApiError> {
        let name = request.call.stream;
        let old_config = self.entry(name).map(|entry| entry.config.clone());
        if request.call.kind == Kind::StreamCreate {
            self.create(request, server, now)?;
        } else {
            self.update(request, server)?;
        }

        match old_config {
            Some(config) => self.revert_update(config),
            None => assert!(self.remove(name), "the stream was just created"),
        }
        let response = api::serialize_response(request.call.response_type, Ok(Success::DONE));
        Ok(Decision::Respond(response))
    }

    fn create(
        &mut self,
        request: &Request<'_>,
        server: &Server,
        now: u64,
    ) -> Result<Decision, ApiError> {
        let mut config = parse_new_config(request, server)?;
        let name = request.call.stream;
        if request.call.kind == Kind::Restore && (2..=5).contains(&config.num_replicas) {
            // The backup was taken in a cluster, but a standalone server has only one replica.
            config.num_replicas = 1;
        }
        // The account must have limits for the single-replica tier.
        self.limits.for_replicas(1).ok_or(errors::NO_LIMITS)?;
        let other_streams = self.streams.len() - usize::from(self.streams.contains_key(name));
        let max_streams =
            StreamConfig::limit(self.limits.max_streams).filter(|max_streams| *max_streams > 0);
        if max_streams.is_some_and(|max_streams| other_streams as u64 >= max_streams) {
            return Err(errors::MAXIMUM_STREAMS_LIMIT);
        }
        let existing = self.streams.get(name);
        if existing.is_none() {
            // nats-server counts one byte for a stream without a limit.
            self.check_reservation(config.storage, reservation(&config).max(1))?;
        }
        let config = self.validate_config(config, server)?;
        if config.num_replicas > 1 {
            return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
        }
        if let Some(existing) = existing {
            if request.call.kind == Kind::Restore {
                return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
            }
            return if config::is_same(&existing.config, &config) {
                Ok(Decision::HostOperation(HostOperation::Describe(
                    name.to_owned(),
                )))
            } else {
                Err(errors::STREAM_NAME_IN_USE)
            };
        }
        self.claims
            .add(&config.subjects, Comparison::new(&self.meter))?;
        if let Err(error) = self.reserve(&config, 0) {
            self.claims.remove(&config.subjects);
            return Err(error);
        }
        let entry = Entry {
            created: (config.original_created()).unwrap_or_else(|| Time::since_epoch(now)),
            config,
        };
        self.streams.insert(name.to_owned(), entry.clone());
        Ok(Decision::HostOperation(HostOperation::Create(Box::new(
            entry,
        ))))
    }

    fn validate_config(
        &self,
        config: StreamConfig,
        server: &Server,
    ) -> Result<StreamConfig, ApiError> {
        let pedantic = config.pedantic;
        let mut config = config::check(config, &self.limits, &server.limits)?;
        config::check_origins(&mut config, pedantic, |name| {
            Some(&self.streams.get(name)?.config)
        })?;
        Ok(config)
    }

    fn update(&mut self, request: &Request<'_>, server: &Server) -> Result<Decision, ApiError> {
        let config = read_config(request, server)?;
        let config = self.validate_config(config, server)?;
        let name = request.call.stream;
        if config.name != name {
            return Err(errors::STREAM_MISMATCH);
        }
        let old = self.streams.get(name).ok_or(errors::STREAM_NOT_FOUND)?;
        if config.num_replicas > 1 {
            return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
        }
        let config = config::update(&old.config, config)?;
        let old_bytes = reservation(&old.config);
        let old_subjects = old.config.subjects.clone();
        self.reserve(&config, old_bytes)?;
        self.claims.remove(&old_subjects);
        if let Err(error) = self
            .claims
            .add(&config.subjects, Comparison::new(&self.meter))
        {
            self.claims.restore(&old_subjects);
            self.change_reservation(config.storage, reservation(&config), old_bytes);
            return Err(error);
        }
        if let Some(entry) = self.streams.get_mut(name) {
            entry.config = config.clone();
        }
        Ok(Decision::HostOperation(HostOperation::Update(Box::new(
            config,
        ))))
    }

    /// Reverts an update, because the stream's host has rejected the new configuration.
    pub fn revert_update(&mut self, old: StreamConfig) {
        if let Some(entry) = self.streams.get_mut(&old.name) {
            self.claims.remove(&entry.config.subjects);
            // These subjects were free before the update, and no other request ran in between.
            self.claims.restore(&old.subjects);
            let rejected_bytes = reservation(&entry.config);
            let restored_bytes = reservation(&old);
            let storage = old.storage;
            entry.config = old;
            self.change_reservation(storage, rejected_bytes, restored_bytes);
        }
    }

    fn delete(&mut self, request: &Request<'_>) -> Result<Decision, ApiError> {
        if !json::is_empty(request.body) {
            return Err(errors::NOT_EMPTY_REQUEST);
        }
        let name = request.call.stream;
        if self.remove(name) {
            Ok(Decision::HostOperation(HostOperation::Delete(
                name.to_owned(),
            )))
        } else {
            Err(errors::STREAM_NOT_FOUND)
        }
    }

    /// Removes a stream that was deleted, or that its host could not create. Returns whether it
    /// existed.
    pub fn remove(&mut self, name: &str) -> bool {
        self.offline.remove(name);
        let removed = self.streams.remove(name);
        if let Some(entry) = &removed {
            self.claims.remove(&entry.config.subjects);
            self.change_reservation(entry.config.storage, reservation(&entry.config), 0);
        }
        removed.is_some()
    }

    /// The response to a delete request, to be sent once the host has removed all traces of the
    /// stream.
    pub fn delete_response(call: &Call<'_>) -> Vec<u8> {
        api::serialize_response(call.response_type, Ok(Success::DONE))
    }

    fn names_response(&self, request: &Request<'_>, server: &Server) -> Result<Decision, ApiError> {
        let (page, names) = self.select_page(request, server, NAMES_PAGE_SIZE, |_| true)?;
        let list = List {
            page,
            streams: Some(names).filter(|names| !names.is_empty()),
        };
        Ok(Decision::Respond(api::serialize_response(
            request.call.response_type,
            Ok(list),
        )))
    }

    fn plan_list(&self, request: &Request<'_>, server: &Server) -> Result<Decision, ApiError> {
        // Clients paginate by the number of streams that they have received, so the total excludes
        // offline streams.
        let is_online = |name: &str| !self.offline.contains_key(name);
        let (page, mut names) = self.select_page(request, server, STREAMS_PAGE_SIZE, is_online)?;
        let configs = names.iter().filter_map(|name| self.streams.get(name));
        let count = api::count_fitting(configs.map(|entry| estimated_json_bytes(&entry.config)));
        names.truncate(count);
        let page = page.truncate(count);
        Ok(Decision::List { page, names })
    }

    /// Builds the response to a list request from the hosts' stream infos.
    pub fn list(&self, call: &Call<'_>, page: Page, streams: Vec<StreamInfo>) -> Vec<u8> {
        let offline = self.offline.iter().take(NAMES_PAGE_SIZE);
        let offline: BTreeMap<_, _> = offline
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

    /// Selects the page of stream names that a request asks for.
    fn select_page(
        &self,
        request: &Request<'_>,
        server: &Server,
        limit: usize,
        is_listed: impl Fn(&str) -> bool,
    ) -> Result<(Page, Vec<String>), ApiError> {
        let mut options = NamesRequest::default();
        if json::has_options(request.body) {
            options = read(request.body, server)?;
        }
        let subject = &options.subject;
        let matches_filter = |entry: &Entry| {
            let mut subjects = entry.config.subjects.iter();
            self.meter.count(subjects.len() * cost::NODE);
            subject.is_empty()
                || subjects.any(|stream_subject| config::overlap(stream_subject, subject))
        };
        let matching = self
            .streams
            .iter()
            .filter(|(name, entry)| is_listed(name) && matches_filter(entry));
        let names: Vec<&String> = matching.map(|(name, _)| name).collect();
        let offset = usize::try_from(options.offset)
            .unwrap_or(0)
            .min(names.len());
        let page = Page {
            total: names.len(),
            offset,
            limit,
        };
        let page_names = names[offset..].iter().take(limit);
        Ok((page, page_names.map(|name| (*name).clone()).collect()))
    }

    /// The total reservations of the account's streams.
    pub fn reserved(&self) -> Reserved {
        self.reserved
    }

    /// Builds the response to an account info request from the usage that the hosts have reported.
    pub fn account_info(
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

    /// Checks whether a stream can reserve `bytes` more.
    fn check_reservation(&self, storage: Storage, bytes: u64) -> Result<(), ApiError> {
        let mut reserved = self.reserved;
        let account_reserved = *reserved.for_storage_mut(storage);
        let unreserved = self.capacity.pool(storage).unreserved();
        crate::config::check_reservation(&self.limits, storage, bytes, account_reserved, unreserved)
    }

    /// Changes a stream's reservation from `old_bytes` to what `config` requires.
    fn reserve(&mut self, config: &StreamConfig, old_bytes: u64) -> Result<(), ApiError> {
        let storage = config.storage;
        let bytes = reservation(config);
        let Some(extra_bytes) = bytes.checked_sub(old_bytes) else {
            self.change_reservation(storage, old_bytes, bytes);
            return Ok(());
        };
        self.check_reservation(storage, extra_bytes)?;
        // An account on another shard may have reserved the space in the meantime.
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

/// Parses the body of a create or update request.
pub fn read_config(request: &Request<'_>, server: &Server) -> Result<StreamConfig, ApiError> {
    let mut config: StreamConfig = read(request.body, server)?;
    if !api::is_dry_run(request.headers) {
        return Ok(config);
    }

    if !config.name.is_empty() {
        return Err(errors::STREAM_INVALID_CONFIG
            .with("leave out the name in a dry run, or other servers would make the change"));
    }
    request.call.stream.clone_into(&mut config.name);
    Ok(config)
}

/// Parses the configuration in a create or restore request, and runs the checks that involve no
/// other stream.
pub fn parse_new_config(request: &Request<'_>, server: &Server) -> Result<StreamConfig, ApiError> {
    let name = request.call.stream;
    let is_restore = request.call.kind == Kind::Restore;
    let mut config: StreamConfig = if !is_restore {
        read_config(request, server)?
    } else if json::is_empty(request.body) {
        return Err(errors::BAD_REQUEST);
    } else {
        read::<RestoreRequest>(request.body, server)?.config
    };
    if is_restore && config.name.is_empty() {
        name.clone_into(&mut config.name);
    }
    if config.name != name {
        return Err(errors::STREAM_MISMATCH);
    }
    if name.contains(['/', '\\']) {
        return Err(errors::STREAM_NAME_CONTAINS_PATH_SEPARATORS);
    }
    config::filling::check_new(&config)?;
    if is_restore {
        return Ok(config);
    }
    let reject = |text: &str| Err(errors::STREAM_INVALID_CONFIG.with(text));
    if config.sealed {
        return reject("stream configuration for create can not be sealed");
    }
    if config.mirror_direct && config.mirror.is_none() {
        return reject("stream has no mirror but does have mirror direct");
    }
    config::check_extension_values(None, &config)?;
    Ok(config)
}

/// Estimates the JSON size of the client-controlled parts of a configuration.
pub fn estimated_json_bytes(config: &StreamConfig) -> usize {
    let origins = config
        .origins()
        .map(|origin| ORIGIN_JSON_BYTES + 2 * origin.filter_key().len());
    origins.sum::<usize>()
        + config.description.len()
        + api::listed_bytes(&config.subjects, &config.metadata)
}

/// The bytes that a stream reserves. NATS Streaming channels reserve nothing, because their default
/// limits would reserve 102 GB.
pub fn reservation(config: &StreamConfig) -> u64 {
    let limit = StreamConfig::limit(config.max_bytes);
    limit.filter(|_| channel_of(config).is_none()).unwrap_or(0)
}

/// The usage of an account's streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub memory: u64,
    pub storage: u64,
    pub consumers: usize,
}

impl Reserved {
    fn for_storage_mut(&mut self, storage: Storage) -> &mut u64 {
        match storage {
            Storage::Memory => &mut self.memory,
            Storage::File => &mut self.storage,
        }
    }
}

/// Parses the JSON body of a request.
pub fn read<T: DeserializeOwned>(body: &[u8], server: &Server) -> Result<T, ApiError> {
    json::read(body, server.unknown_fields).map_err(|text| errors::INVALID_JSON.with(text))
}
