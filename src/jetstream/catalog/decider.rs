//! Decides the requests that create, restore, update, delete or list an account's streams. *Control
//! path.*
//!
//! The order of the checks decides which error a client sees. Where a standalone server and a
//! cluster differ, the rule is a method of [`Mode`].
//!
//! Invariant: deciding leaves the catalog unchanged. The caller commits the [`Decision`] before it
//! decides the next request.

use super::bodies::{read_config, read_new_config, read_options};
use super::{Entry, Mode};
use crate::api::{self, Call, Kind, List, NamesRequest, Page, Server, Success};
use crate::config::{self, AccountLimits, Storage, StreamConfig};
use crate::errors::{self, ApiError};
use crate::json::{self, Time};
use crate::patterns::Comparison;
use crate::stream::Request;
use trunkline_base::budget::{Meter, cost};

/// Maximum number of names in one response.
pub const NAMES_PAGE_SIZE: usize = 1024;
/// Maximum number of streams in one response.
const STREAMS_PAGE_SIZE: usize = 256;
/// Approximate size of a mirror or source in a list response, excluding its subjects.
const ORIGIN_JSON_BYTES: usize = 512;

/// The streams of one account, as the [`Decider`] sees them. The *other streams* of a
/// configuration are those with another name that count against the same limits.
pub trait CatalogView {
    const MODE: Mode;

    fn config(&self, name: &str) -> Option<&StreamConfig>;

    /// The streams that a names or list request may show, ordered by name.
    fn listed(&self, kind: Kind) -> impl Iterator<Item = &StreamConfig>;

    fn count_other_streams(&self, config: &StreamConfig, limits: &AccountLimits) -> usize;

    /// The sum of [`Mode::charged_bytes`] over the other streams with the same storage.
    fn reserved_by_other_streams(&self, config: &StreamConfig, limits: &AccountLimits) -> u64;

    /// The bytes that the server has not reserved for any account.
    fn unreserved(&self, storage: Storage) -> u64;

    /// Checks that no stream with another name has claimed one of the subjects in `config`.
    fn check_subjects_free(
        &mut self,
        config: &StreamConfig,
        comparison: Comparison<'_>,
    ) -> Result<(), ApiError>;

    /// Whether the existing stream can change to `config` now, rather than later.
    fn is_ready_for_update(&mut self, config: &StreamConfig) -> Result<bool, ApiError>;
}

/// The action for a request that has passed its checks. It applies to the stream that the request
/// names.
#[derive(Debug)]
pub enum Decision {
    Respond(Vec<u8>),
    Create(Box<Entry>),
    /// The stream already exists with the requested configuration.
    Exists,
    Update(Box<StreamConfig>),
    /// The stream is not [ready for the update](CatalogView::is_ready_for_update).
    RetryLater,
    Delete,
    /// The response needs the info of these streams.
    List {
        page: Page,
        names: Vec<String>,
    },
    /// The response needs the usage of the account's streams.
    AccountInfo,
    /// The request is for a stream's host, or only exists in a cluster.
    Other,
}

/// Decides one request of one account.
#[derive(Debug)]
pub struct Decider<'a, C> {
    pub catalog: &'a mut C,
    pub account_limits: AccountLimits,
    pub server: &'a Server,
    /// Meters the work that grows with the number of streams.
    pub meter: &'a Meter,
    /// Nanoseconds since the Unix epoch.
    pub wall_time: u64,
}

impl<C: CatalogView> Decider<'_, C> {
    /// Returns the decision on a request, or the error with which to reject it. The decision on a
    /// [dry run](is_dry_run) must not be committed.
    pub fn decide(&mut self, request: &Request<'_>) -> Result<Decision, ApiError> {
        api::reject_dry_run(request.call.kind, request.headers)?;
        match request.call.kind {
            Kind::StreamCreate | Kind::Restore => self.create(request),
            Kind::StreamUpdate => self.update(request),
            Kind::StreamDelete => self.delete(request),
            Kind::StreamNames => self.names(request),
            Kind::StreamList => self.list(request),
            Kind::AccountInfo => Ok(Decision::AccountInfo),
            _ => Ok(Decision::Other),
        }
    }

    fn create(&mut self, request: &Request<'_>) -> Result<Decision, ApiError> {
        let is_restore = request.call.kind == Kind::Restore;
        let mut config = read_new_config(request, self.server)?;
        if is_restore {
            config.num_replicas = C::MODE.restored_replicas(config.num_replicas);
        }

        let limits = C::MODE.limits_for(&config, true, &self.account_limits)?;
        let existing = self.catalog.config(&config.name);
        if C::MODE.checks_limits_first() {
            self.check_stream_count(&config, &limits)?;
            if existing.is_none() {
                self.check_reservation(None, &config, &limits)?;
            }
        }
        let config = self.validate(config, &limits)?;
        C::MODE.check_replicas(&config)?;

        // Creating a stream is idempotent, but restoring one is not.
        match existing {
            Some(_) if is_restore => return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE),
            Some(existing) if config::is_same(existing, &config) => return Ok(Decision::Exists),
            Some(_) => return Err(errors::STREAM_NAME_IN_USE),
            None => {}
        }

        self.check_stream_count(&config, &limits)?;
        self.check_reservation(None, &config, &limits)?;
        self.catalog
            .check_subjects_free(&config, Comparison::new(self.meter))?;

        let now = Time::since_epoch(self.wall_time);
        let created = config.original_created().unwrap_or(now);
        Ok(Decision::Create(Box::new(Entry { config, created })))
    }

    fn update(&mut self, request: &Request<'_>) -> Result<Decision, ApiError> {
        let config = read_config(request, self.server)?;
        let limits = C::MODE.limits_for(&config, false, &self.account_limits)?;
        let config = self.validate(config, &limits)?;
        if config.name != request.call.stream {
            return Err(errors::STREAM_MISMATCH);
        }

        let old = self
            .catalog
            .config(&config.name)
            .ok_or(errors::STREAM_NOT_FOUND)?;
        C::MODE.check_replicas(&config)?;
        let config = config::update(old, config)?;
        if !self.catalog.is_ready_for_update(&config)? {
            return Ok(Decision::RetryLater);
        }

        if C::MODE.counts_streams_on_update() {
            self.check_stream_count(&config, &limits)?;
        }
        self.check_reservation(self.catalog.config(&config.name), &config, &limits)?;
        self.catalog
            .check_subjects_free(&config, Comparison::new(self.meter))?;
        Ok(Decision::Update(Box::new(config)))
    }

    fn delete(&self, request: &Request<'_>) -> Result<Decision, ApiError> {
        if !json::is_empty(request.body) {
            return Err(errors::NOT_EMPTY_REQUEST);
        }
        if self.catalog.config(request.call.stream).is_none() {
            return Err(errors::STREAM_NOT_FOUND);
        }
        Ok(Decision::Delete)
    }

    fn names(&self, request: &Request<'_>) -> Result<Decision, ApiError> {
        let (page, configs) = self.select_page(request, NAMES_PAGE_SIZE)?;
        let list = List {
            page,
            streams: (!configs.is_empty()).then(|| names_of(&configs)),
        };
        Ok(Decision::Respond(api::serialize_response(
            request.call.response_type,
            Ok(list),
        )))
    }

    fn list(&self, request: &Request<'_>) -> Result<Decision, ApiError> {
        let (page, configs) = self.select_page(request, STREAMS_PAGE_SIZE)?;

        // Shorten the page if the response would be too large.
        let count = api::count_fitting(configs.iter().copied().map(estimated_json_bytes));
        Ok(Decision::List {
            page: page.truncate(count),
            names: names_of(&configs[..count]),
        })
    }

    /// Selects the page of streams that a names or list request asks for.
    fn select_page(
        &self,
        request: &Request<'_>,
        limit: usize,
    ) -> Result<(Page, Vec<&StreamConfig>), ApiError> {
        let options: NamesRequest = read_options(request.body, self.server)?;
        let filter = &options.subject;
        let mut matching = Vec::new();
        for config in self.catalog.listed(request.call.kind) {
            self.meter.count(config.subjects.len() * cost::NODE);
            let mut subjects = config.subjects.iter();
            if filter.is_empty() || subjects.any(|subject| config::overlap(subject, filter)) {
                matching.push(config);
            }
        }

        let total = matching.len();
        let offset = usize::try_from(options.offset).unwrap_or(0).min(total);
        matching.truncate(offset + limit);
        Ok((
            Page {
                total,
                offset,
                limit,
            },
            matching.split_off(offset),
        ))
    }

    /// Fills in a configuration's defaults, and checks it on its own and against its origins.
    fn validate(
        &self,
        config: StreamConfig,
        limits: &AccountLimits,
    ) -> Result<StreamConfig, ApiError> {
        let pedantic = config.pedantic;
        let mut config = config::check(config, limits, &self.server.limits)?;
        config::check_origins(&mut config, pedantic, |name| self.catalog.config(name))?;
        Ok(config)
    }

    fn check_stream_count(
        &self,
        config: &StreamConfig,
        limits: &AccountLimits,
    ) -> Result<(), ApiError> {
        if let Some(max @ 1..) = StreamConfig::limit(limits.max_streams)
            && self.catalog.count_other_streams(config, limits) as u64 >= max
        {
            return Err(errors::MAXIMUM_STREAMS_LIMIT);
        }
        Ok(())
    }

    /// Checks that the account and the server have space for the reservation of `config`, in place
    /// of that of `old`.
    fn check_reservation(
        &self,
        old: Option<&StreamConfig>,
        config: &StreamConfig,
        limits: &AccountLimits,
    ) -> Result<(), ApiError> {
        let bytes = match old {
            Some(old) => C::MODE.bytes_for_update(old, config, limits),
            // As in nats-server, a new stream needs at least one byte, so an account that is at its
            // limit cannot create one.
            None => Some(C::MODE.charged_bytes(config, limits).max(1)),
        };
        let Some(bytes) = bytes else {
            return Ok(());
        };

        // The sum may visit every stream of the account, so skip it if there is no limit.
        let account_reserved = if limits.max_memory >= 0 || limits.max_storage >= 0 {
            self.catalog.reserved_by_other_streams(config, limits)
        } else {
            0
        };
        let old_bytes = old.map_or(0, |old| C::MODE.charged_bytes(old, limits));
        let available = self
            .catalog
            .unreserved(config.storage)
            .saturating_add(old_bytes);
        config::check_reservation(limits, config.storage, bytes, account_reserved, available)
    }
}

/// Whether a request only asks if a creation or an update would succeed. If it would, the client
/// gets a [`success_response`].
pub fn is_dry_run(request: &Request<'_>) -> bool {
    matches!(request.call.kind, Kind::StreamCreate | Kind::StreamUpdate)
        && api::is_dry_run(request.headers)
}

/// The response that reports success, and nothing else.
pub fn success_response(call: &Call<'_>) -> Vec<u8> {
    api::serialize_response(call.response_type, Ok(Success::DONE))
}

fn names_of(configs: &[&StreamConfig]) -> Vec<String> {
    configs.iter().map(|config| config.name.clone()).collect()
}

/// Estimates the JSON size of the client-controlled parts of a configuration.
fn estimated_json_bytes(config: &StreamConfig) -> usize {
    let origins = config
        .origins()
        .map(|origin| ORIGIN_JSON_BYTES + 2 * origin.filter_key().len());
    origins.sum::<usize>()
        + config.description.len()
        + api::listed_bytes(&config.subjects, &config.metadata)
}
