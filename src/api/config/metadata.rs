//! The metadata that the server itself keeps with a configuration: `_nats.*`.

use super::extensions::{ARCHIVE_KEY, switch};
use super::{PersistMode, StreamConfig};
use crate::json::Time;
use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_log::tap::Archived;

/// The level of the API that this server has.
pub const API_LEVEL: u32 = trunkline_configuration::config::JETSTREAM_API_LEVEL;

/// The level that a configuration needs. It is stored.
const REQUIRED_LEVEL: &str = "_nats.req.level";
/// Facts about the server. They are added to answers only.
const VERSION: &str = "_nats.ver";
const LEVEL: &str = "_nats.level";
/// Facts about a consumer that keeps each key in order, for clients that know no field for them.
/// They are added to answers only, and nats-server adds neither.
const ORDER_BY: &str = "_nats.trunkline.order_by";
const DEFERRED: &str = "_nats.trunkline.num_deferred";

/// Answers show the last archived sequence, and the period that can be restored.
const ARCHIVED_KEYS: [&str; 3] = [
    "_nats.trunkline.archived_seq",
    "_nats.trunkline.archived_since",
    "_nats.trunkline.archived_time",
];

/// All keys that Trunkline adds begin so.
const STATUS_PREFIX: &str = "_nats.trunkline.";

/// How much of a stream the archive has.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ArchivedPeriod {
    /// The last sequence.
    seq: u64,
    /// The first and the last moment that can be restored.
    since: Time,
    time: Time,
}

impl StreamConfig {
    /// `None` if the archive has nothing of the stream at the time `now`, or is to leave it out.
    pub fn archived_period(&self, archived: Option<Archived>, now: u64) -> Option<ArchivedPeriod> {
        let own = archived.filter(|_| switch(&self.metadata, ARCHIVE_KEY) != Some(false))?;
        Some(ArchivedPeriod {
            seq: own.last,
            since: Time::since_epoch(own.since.max(now.saturating_sub(own.history))),
            time: Time::since_epoch(own.time),
        })
    }

    /// The configuration for an answer at the time `now`, with how much the archive has.
    pub fn with_archived(mut self, archived: Option<Archived>, now: u64) -> StreamConfig {
        if let Some(own) = self.archived_period(archived, now) {
            let values = [
                own.seq.to_string(),
                own.since.to_string(),
                own.time.to_string(),
            ];
            self.metadata
                .extend(ARCHIVED_KEYS.map(str::to_owned).into_iter().zip(values));
        }
        self
    }
}

/// Removes the keys that nats-server would not add.
pub fn remove_status(metadata: &mut BTreeMap<String, String>) {
    metadata.retain(|key, _| !key.starts_with(STATUS_PREFIX));
}

/// Sets the metadata that is stored, in place of what the client has sent. `level` is what the
/// configuration needs.
pub fn set_required_level(metadata: &mut BTreeMap<String, String>, level: u32) {
    remove_own(metadata);
    metadata.insert(REQUIRED_LEVEL.to_owned(), level.to_string());
}

/// Adds what answers have.
pub fn add_server(metadata: &mut BTreeMap<String, String>, version: &str) {
    metadata.insert(VERSION.to_owned(), version.to_owned());
    metadata.insert(LEVEL.to_owned(), API_LEVEL.to_string());
}

/// Adds what the answers about such a consumer have.
pub fn add_key_order(metadata: &mut BTreeMap<String, String>, pattern: &str, deferred: u64) {
    metadata.insert(ORDER_BY.to_owned(), pattern.to_owned());
    metadata.insert(DEFERRED.to_owned(), deferred.to_string());
}

/// Removes all of the server's metadata. Clients send back what they have got from an answer.
pub(super) fn remove_own(metadata: &mut BTreeMap<String, String>) {
    for name in [REQUIRED_LEVEL, VERSION, LEVEL] {
        metadata.remove(name);
    }
    remove_status(metadata);
}

/// The level that a stream needs.
pub(super) fn required_level(config: &StreamConfig) -> u32 {
    let is_async = config.persist_mode == PersistMode::Async;
    let has_counters = config.allow_msg_counter;
    let levels = [
        (
            config.allow_batched || config.origins().any(|it| it.consumer.is_some()),
            4,
        ),
        (
            is_async || has_counters || config.allow_msg_schedules || config.allow_atomic,
            2,
        ),
        (config.allow_msg_ttl, 1),
    ];
    let needed = levels.iter().find(|(is_needed, _)| *is_needed);
    needed.map_or(0, |(_, level)| *level)
}
