//! The `_nats.*` metadata keys, which the server maintains.

use super::extensions::{ARCHIVE_KEY, bool_setting};
use super::{PersistMode, StreamConfig};
use crate::json::Time;
use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_log::tap::Archived;

/// The JetStream API level that this server supports.
pub const API_LEVEL: u32 = trunkline_configuration::config::JETSTREAM_API_LEVEL;

/// The API level that a configuration requires. This key is stored.
const REQUIRED_LEVEL: &str = "_nats.req.level";
/// The server's version and API level. Only added to responses.
const VERSION: &str = "_nats.ver";
const LEVEL: &str = "_nats.level";

/// The prefix of the keys that Trunkline stores for itself. Older stores and backups can also have
/// keys with this prefix that a client copied from a response.
const PRIVATE_PREFIX: &str = "_nats.trunkline.";

/// The part of a stream that has been archived.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ArchivedPeriod {
    /// The last archived sequence.
    seq: u64,
    /// The earliest point in time that can be restored. `time` is the latest.
    since: Time,
    time: Time,
}

impl StreamConfig {
    /// Returns `None` if nothing of the stream is archived at `now`, or if the stream opts out of
    /// archiving.
    pub fn archived_period(&self, archived: Option<Archived>, now: u64) -> Option<ArchivedPeriod> {
        let archive = archived?;
        if bool_setting(&self.metadata, ARCHIVE_KEY) == Some(false) {
            return None;
        }

        Some(ArchivedPeriod {
            seq: archive.last,
            since: Time::since_epoch(archive.since.max(now.saturating_sub(archive.history))),
            time: Time::since_epoch(archive.time),
        })
    }
}

/// Removes the keys that nats-server would not add. Tools such as Terraform compare a response's
/// metadata with what they wrote, and would report these keys as a change.
pub fn remove_private_keys(metadata: &mut BTreeMap<String, String>) {
    metadata.retain(|key, _| !key.starts_with(PRIVATE_PREFIX));
}

/// Prepares metadata for storage, replacing any server-maintained keys that the client sent.
/// `level` is the API level that the configuration requires.
pub fn set_required_level(metadata: &mut BTreeMap<String, String>, level: u32) {
    remove_server_keys(metadata);
    metadata.insert(REQUIRED_LEVEL.to_owned(), level.to_string());
}

/// Adds the server's version and API level to a response's metadata.
pub fn add_server_info(metadata: &mut BTreeMap<String, String>, version: &str) {
    metadata.insert(VERSION.to_owned(), version.to_owned());
    metadata.insert(LEVEL.to_owned(), API_LEVEL.to_string());
}

/// Removes all server-maintained keys, which clients echo back from responses.
pub(super) fn remove_server_keys(metadata: &mut BTreeMap<String, String>) {
    for name in [REQUIRED_LEVEL, VERSION, LEVEL] {
        metadata.remove(name);
    }
    remove_private_keys(metadata);
}

/// Returns the API level that a stream requires.
pub(super) fn required_level(config: &StreamConfig) -> u32 {
    let has_origin_consumer = config.origins().any(|origin| origin.consumer.is_some());
    let is_async = config.persist_mode == PersistMode::Async;
    let has_counters = config.allow_msg_counter;

    if config.allow_batched || has_origin_consumer {
        4
    } else if is_async || has_counters || config.allow_msg_schedules || config.allow_atomic {
        2
    } else if config.allow_msg_ttl {
        1
    } else {
        0
    }
}
