//! The configuration of a stream, as clients send it and tools show it. *Control path.*
//!
//! `defaults` fills in what a request leaves out, `checks` refuses what cannot be, and `update`
//! says what may change later. The rules, their order and their texts are nats-server's
//! (`stream.go`).
//!
//! Features that this server does not have yet are refused by name, never accepted and ignored.
//!
//! | file | what it has |
//! |---|---|
//! | `defaults`, `checks`, `update` | the three steps above |
//! | `names` | the names and subjects that a configuration may have |
//! | `limits` | the limits that an account and the server put on streams |
//! | `sources` | the origins of a stream: the one that it mirrors, or its sources |
//! | `transforms` | how a stream changes subjects, to store a message or to publish it again |
//! | `metadata` | the metadata that the server itself keeps, under `_nats.*` |
//! | `channel` | the mark of a stream that is a channel of NATS Streaming |
//! | `extensions` | Trunkline's own settings in the metadata, under `trunkline.*` |
//! | `filling` | the mark of a stream that a live migration fills |
//! | `consistent_reads` | the setting in the metadata that makes direct gets consistent |
//! | `memory` | the memory that a configuration takes |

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
pub use consistent_reads::{consistent_reads, show_consistent_reads};
pub use extensions::CONSISTENT_READS_KEY;
pub use limits::{AccountLimits, ServerLimits, check_reservation};
pub use memory::memory_of;
pub use metadata::{
    API_LEVEL, ArchivedPeriod, add_key_order, add_server, remove_status, set_required_level,
};
pub use names::{is_asset_name, overlap};
pub use sources::{External, StreamSource, check_origins};
pub use transforms::{Republish, SubjectTransform};
pub use update::{check_switches, is_same, update};

/// One field for each of nats-server's `StreamConfig`, in its order.

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "StreamConfigRequest")]
pub struct StreamConfig {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subjects: Vec<String>,
    pub retention: Retention,
    /// Of all limits, -1 means none.
    pub max_consumers: i64,
    pub max_msgs: i64,
    pub max_bytes: i64,
    /// Zero: messages do not grow old.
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
    /// How long the marker stays that replaces the last message of a subject when its time is
    /// over. Zero: there are no markers.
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
    /// Of a request: contradictions are refused, not mended.
    #[serde(skip_serializing)]
    pub pedantic: bool,
}

/// How long messages stay, beside all limits.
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

/// What a stream refuses or removes when it is full.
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
    /// Before it is on stable storage.
    Async,
}

/// In which cluster, and on which servers.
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

/// What the consumers of the stream may ask for; zero: anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "StreamConsumerLimits")]
pub struct ConsumerLimits {
    #[serde(skip_serializing_if = "is_default")]
    pub inactive_threshold: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: i64,
}

impl StreamConfig {
    /// How many seconds delete markers stay, if the stream has them.
    #[inline]
    pub fn marker_seconds(&self) -> Option<u64> {
        let lifetime = self.subject_delete_marker_ttl;
        (lifetime > Nanos::ZERO).then(|| lifetime.duration().as_secs())
    }

    /// A limit that is set.
    pub fn limit(value: i64) -> Option<u64> {
        u64::try_from(value).ok()
    }

    /// Whether headers of publishers may remove older messages.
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
