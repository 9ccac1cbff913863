//! Stream and consumer metadata fetched from JetStream, and each shard's cache of it. *Control
//! path.*
//!
//! A cache entry that is in use is refreshed in the background. Publishes, pulls and acks therefore
//! only wait for JetStream after an idle period, and an election does not block them.
//!
//! An entry is used for at most `CACHE_TTL`, so a `write` grant follows a change of a stream's
//! subjects within that time. Meanwhile, the former owner of a deleted consumer may still pull from
//! a new consumer of the same name, although it receives only messages that its grants cover. A
//! consumer name should therefore not be reused for another user.

use super::stored_reads::{StreamInputs, inspect_inputs};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::errors::{
    ApiError, CONSUMER_NOT_FOUND, NO_MESSAGE_FOUND, STREAM_NOT_FOUND,
};
use trunkline_jetstream::owners::OWNER_KEY;
use trunkline_routing::auth::{
    GrantLookup, GrantLookupResult, InspectedConsumer, InspectedStream, LookupTarget,
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const CACHE_TTL: Duration = Duration::from_secs(30);
/// Maximum number of cache entries per shard, and maximum total size of each entry's subjects.
const MAX_ENTRIES: usize = 8192;
const MAX_SUBJECT_BYTES: usize = 2048;

/// A cache of the streams and consumers that a shard's users have recently used.
#[derive(Debug, Default)]
pub struct AssetInfoCache(BTreeMap<(AccountId, LookupTarget), CacheEntry>);

#[derive(Debug)]
struct CacheEntry {
    result: GrantLookupResult,
    fetched_at: MonoTime,
    refresh_requested_at: MonoTime,
}

impl CacheEntry {
    fn get_if_fresh(&self, now: MonoTime) -> Option<&GrantLookupResult> {
        (now.since(self.fetched_at) < CACHE_TTL).then_some(&self.result)
    }
}

impl AssetInfoCache {
    pub(super) fn get(
        &self,
        account: AccountId,
        lookup_target: &LookupTarget,
        now: MonoTime,
    ) -> Option<&GrantLookupResult> {
        self.0
            .get(&(account, lookup_target.clone()))?
            .get_if_fresh(now)
    }

    pub(super) fn streams(
        &self,
        account: AccountId,
        now: MonoTime,
    ) -> impl Iterator<Item = &InspectedStream> {
        // Keys sort by variant, so this range holds exactly the account's `Stream` entries.
        let [first, end] = [LookupTarget::Stream, LookupTarget::StreamForSubject]
            .map(|lookup_target| (account, lookup_target(String::new())));
        self.0
            .range(first..end)
            .filter_map(move |(_, entry)| match entry.get_if_fresh(now)? {
                GrantLookupResult::Stream(info) => Some(&**info),
                _ => None,
            })
    }

    /// Returns `true` if an entry is due for a refresh. The caller must then start one, because no
    /// other caller will until the next interval.
    pub fn claim_refresh(
        &mut self,
        account: AccountId,
        lookup_target: &LookupTarget,
        now: MonoTime,
    ) -> bool {
        let Some(entry) = self.0.get_mut(&(account, lookup_target.clone())) else {
            return false;
        };

        let is_due = now.since(entry.refresh_requested_at) >= REFRESH_INTERVAL;
        if is_due {
            entry.refresh_requested_at = now;
        }
        is_due
    }

    /// Caches the result of a lookup, or removes the entry of an asset that does not exist.
    pub fn insert(&mut self, lookup: &GrantLookup, result: &GrantLookupResult, now: MonoTime) {
        let (lookup_target, bytes) = match result {
            GrantLookupResult::Stream(info) => {
                (LookupTarget::Stream(info.name.clone()), stream_bytes(info))
            }
            GrantLookupResult::Consumer(info) => {
                (lookup.target.clone(), text_bytes(info.filters.iter()))
            }
            absent if is_absent(absent) => return self.remove(lookup.account, &lookup.target),
            _ => return,
        };
        self.remove(lookup.account, &lookup_target);
        if bytes > MAX_SUBJECT_BYTES {
            return;
        }

        // Drop the expired entries. If that frees less than half, drop all, so that this scan stays
        // rare.
        if self.0.len() >= MAX_ENTRIES {
            self.0.retain(|_, entry| entry.get_if_fresh(now).is_some());
            if self.0.len() > MAX_ENTRIES / 2 {
                self.0.clear();
            }
        }

        let entry = CacheEntry {
            result: result.clone(),
            fetched_at: now,
            refresh_requested_at: now,
        };
        self.0.insert((lookup.account, lookup_target), entry);
    }

    pub fn remove(&mut self, account: AccountId, lookup_target: &LookupTarget) {
        self.0.remove(&(account, lookup_target.clone()));
    }
}

/// The memory that a stream's subjects and origins take in the cache.
fn stream_bytes(info: &InspectedStream) -> usize {
    let subjects = [
        &info.subjects,
        &info.added_subjects,
        &info.presumed_subjects,
    ];
    let origins = info
        .origins
        .iter()
        .flat_map(|(name, filter)| [name, filter]);
    text_bytes(subjects.into_iter().flatten().chain(origins))
}

fn text_bytes<'a>(texts: impl Iterator<Item = &'a String>) -> usize {
    texts.map(|text| size_of::<String>() + text.len()).sum()
}

pub(super) fn is_absent(result: &GrantLookupResult) -> bool {
    let codes = [STREAM_NOT_FOUND.err_code, CONSUMER_NOT_FOUND.err_code];
    matches!(result, GrantLookupResult::Failed(_, code, _) if codes.contains(code))
}

pub(super) fn failure(error: ApiError) -> GrantLookupResult {
    GrantLookupResult::Failed(error.code, error.err_code, error.description.into_owned())
}

/// Parses a JetStream response. An error response becomes the corresponding lookup result.
pub(super) fn parse_response(bytes: &[u8]) -> Result<Value, GrantLookupResult> {
    let mut response: Value =
        serde_json::from_slice(bytes).map_err(|_| GrantLookupResult::NoResponse)?;
    match response.get_mut("error").map(Value::take) {
        Some(error) => {
            Err(serde_json::from_value(error).map_or(GrantLookupResult::NoResponse, failure))
        }
        None if response.is_object() => Ok(response),
        None => Err(GrantLookupResult::NoResponse),
    }
}

fn strings(list: &Value) -> impl Iterator<Item = String> {
    let values = list.as_array().into_iter().flatten();
    values.filter_map(Value::as_str).map(str::to_owned)
}

/// Whether the response to a `STREAM.MSG.GET` has a message.
///
/// # Errors
/// The result of the lookup, if the request has failed for another reason.
pub fn has_message(bytes: &[u8]) -> Result<bool, GrantLookupResult> {
    match parse_response(bytes) {
        Ok(_) => Ok(true),
        Err(GrantLookupResult::Failed(_, code, _)) if code == NO_MESSAGE_FOUND.err_code => {
            Ok(false)
        }
        Err(failure) => Err(failure),
    }
}

/// Extracts the metadata from a `STREAM.INFO` or `CONSUMER.INFO` response.
pub fn parse_lookup_result(lookup_target: &LookupTarget, bytes: &[u8]) -> GrantLookupResult {
    let info = match parse_response(bytes) {
        Ok(info) if info["config"].is_object() => info,
        Ok(_) => return GrantLookupResult::NoResponse,
        Err(failure) => return failure,
    };

    if matches!(lookup_target, LookupTarget::Consumer(..)) {
        return GrantLookupResult::Consumer(parse_consumer(&info));
    }

    let config = &info["config"];
    let Ok(inputs) = StreamInputs::deserialize(config) else {
        return GrantLookupResult::NoResponse;
    };
    let foreign_subject_keys = ["mirror", "sources", "subject_transform"];
    GrantLookupResult::Stream(Box::new(InspectedStream {
        name: config["name"].as_str().unwrap_or_default().to_owned(),
        subjects: strings(&config["subjects"]).collect(),
        has_other_subjects: foreign_subject_keys
            .iter()
            .any(|key| !config[*key].is_null()),
        is_work_queue: config["retention"] == "workqueue",
        owner: config["metadata"][OWNER_KEY].as_str().map(str::to_owned),
        ..inspect_inputs(&inputs)
    }))
}

pub(super) fn parse_consumer(info: &Value) -> InspectedConsumer {
    let config = &info["config"];
    let text = |value: &Value| {
        value
            .as_str()
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    let filter = text(&config["filter_subject"]);
    InspectedConsumer {
        is_durable: text(&config["durable_name"]).is_some(),
        has_acks: config["ack_policy"] != "none",
        filters: strings(&config["filter_subjects"]).chain(filter).collect(),
        deliver_subject: text(&config["deliver_subject"]).unwrap_or_default(),
        owner: text(&config["metadata"][OWNER_KEY]),
    }
}

/// The first stream in a `STREAM.NAMES` response.
///
/// # Errors
/// If there is none, or the response is an error.
pub fn parse_first_stream(bytes: &[u8]) -> Result<String, GrantLookupResult> {
    let response = parse_response(bytes)?;
    let found = strings(&response["streams"]).next();
    found.ok_or_else(|| failure(STREAM_NOT_FOUND))
}
