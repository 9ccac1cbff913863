//! The stream configuration, as clients send it and tools display it. *Control path.*
//!
//! `defaults` fills in omitted fields, `checks` rejects invalid configurations, and `update`
//! decides what may change later. The rules, their order and their error texts match nats-server's
//! (`stream.go`).
//!
//! A feature that this server does not support yet is rejected by name. It is never accepted and
//! then ignored.
//!
//! | file | contents |
//! |---|---|
//! | `defaults`, `checks`, `update` | the three steps above |
//! | `names` | validation of names and subjects |
//! | `limits` | account and server limits on streams |
//! | `sources` | a stream's origins: its mirror or its sources |
//! | `transforms` | subject transforms for storing and republishing |
//! | `metadata` | server-maintained metadata, under `_nats.*` |
//! | `channel` | the key that marks a NATS Streaming channel |
//! | `extensions` | Trunkline-specific settings, under `trunkline.*` |
//! | `filling` | the key that marks a stream being filled by a live migration |
//! | `consistent_reads` | the setting that makes direct gets consistent |
//! | `memory` | an estimate of a configuration's memory usage |

pub mod channel;
mod checks;
mod consistent_reads;
mod defaults;
pub mod extensions;
pub mod filling;
mod limits;
mod memory;
mod metadata;
mod names;
mod sources;
mod transforms;
mod update;

use super::json::{Nanos, is_default};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trunkline_log::Storage as Store;

pub use checks::check;
pub use consistent_reads::consistent_reads;
pub use extensions::CONSISTENT_READS_KEY;
pub use limits::{AccountLimits, ServerLimits, check_reservation};
pub use memory::estimate_memory;
pub use metadata::{
    API_LEVEL, ArchivedPeriod, add_server_info, remove_private_keys, set_required_level,
};
pub use names::{is_asset_name, overlap};
pub use sources::{External, StreamSource, check_origins};
pub use transforms::{Republish, SubjectTransform};
pub use update::{check_extension_values, is_same, update};

/// Has the same fields as nats-server's `StreamConfig`, in the same order.

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "StreamConfigRequest")]
pub struct StreamConfig {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subjects: Vec<String>,
    pub retention: Retention,
    /// For this and the other limits, -1 means unlimited.
    pub max_consumers: i64,
    pub max_msgs: i64,
    pub max_bytes: i64,
    /// Zero means that messages never expire.
    pub max_age: Nanos,
    pub max_msgs_per_subject: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_msg_size: i32,
    pub discard: Discard,
    pub storage: Storage,
    pub num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub no_ack: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub duplicate_window: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub placement: Option<Placement>,
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: Option<Box<StreamSource>>,
    #[serde(skip_serializing_if = "is_default")]
    pub sources: Vec<StreamSource>,
    pub compression: Compression,
    #[serde(skip_serializing_if = "is_default")]
    pub first_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub subject_transform: Option<SubjectTransform>,
    #[serde(skip_serializing_if = "is_default")]
    pub republish: Option<Republish>,
    pub allow_direct: bool,
    pub mirror_direct: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub discard_new_per_subject: bool,
    pub sealed: bool,
    pub deny_delete: bool,
    pub deny_purge: bool,
    #[serde(rename = "allow_rollup_hdrs")]
    pub allow_rollup: bool,
    pub consumer_limits: ConsumerLimits,
    pub allow_msg_ttl: bool,
    /// The TTL of the marker that replaces a subject's last message when that message expires. Zero
    /// disables markers.
    #[serde(skip_serializing_if = "is_default")]
    pub subject_delete_marker_ttl: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_msg_counter: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_atomic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_msg_schedules: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub persist_mode: PersistMode,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_batched: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: BTreeMap<String, String>,
    /// Only in requests: reject conflicting settings instead of adjusting them.
    #[serde(skip_serializing)]
    pub pedantic: bool,
}

/// The retention policy: how long messages are kept within the stream's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Retention {
    #[default]
    Limits,
    /// Until all consumers have acknowledged them.
    Interest,
    /// Until one consumer has acknowledged them.
    WorkQueue,
}

/// Whether a full stream removes old messages or rejects new ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Discard {
    #[default]
    Old,
    New,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Storage {
    #[default]
    File,
    Memory,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "StoreCompression", rename_all = "lowercase")]
pub enum Compression {
    #[default]
    None,
    S2,
}

/// When a message counts as stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PersistMode {
    #[default]
    #[serde(alias = "")]
    Default,
    /// The message counts as stored before it reaches stable storage.
    Async,
}

/// Constrains the cluster and the servers that host a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub preferred: String,
}

/// Limits on the settings of the stream's consumers. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "StreamConsumerLimits")]
pub struct ConsumerLimits {
    #[serde(skip_serializing_if = "is_default")]
    pub inactive_threshold: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: i64,
}

impl StreamConfig {
    /// Returns the TTL of delete markers in seconds, if they are enabled.
    #[inline]
    pub fn marker_ttl_seconds(&self) -> Option<u64> {
        let ttl = self.subject_delete_marker_ttl;
        (ttl > Nanos::ZERO).then(|| ttl.duration().as_secs())
    }

    /// Converts a configured limit, returning `None` for unlimited.
    pub fn limit(value: i64) -> Option<u64> {
        u64::try_from(value).ok()
    }

    /// Whether publishers may remove older messages with a rollup header.
    pub fn rollup_is_allowed(&self) -> bool {
        self.allow_rollup && !self.deny_purge
    }
}

impl From<Storage> for Store {
    fn from(storage: Storage) -> Store {
        match storage {
            Storage::File => Store::File,
            Storage::Memory => Store::Memory,
        }
    }
}

#[cfg(test)]
mod tests;
