//! Backup and restore requests, and their responses.

use super::StreamState;
use crate::config::StreamConfig;
use crate::json::Time;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The response types for a restore request and for its last chunk.
pub const RESTORE_RESPONSE_TYPE: &str = "io.nats.jetstream.api.v1.stream_restore_response";
pub const CREATE_RESPONSE_TYPE: &str = "io.nats.jetstream.api.v1.stream_create_response";

/// The body of `STREAM.SNAPSHOT`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiStreamSnapshotRequest")]
pub struct BackupRequest {
    pub deliver_subject: String,
    pub no_consumers: bool,
    /// Zero selects the default.
    pub chunk_size: i64,
    pub window_size: i64,
    /// Ignored, because every read verifies its message anyway.
    pub jsck: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct BackupDescription {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<StreamConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<StreamState>,
}

/// The body of `STREAM.RESTORE`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiStreamRestoreRequest")]
pub struct RestoreRequest {
    pub config: StreamConfig,
    /// Ignored, because the backup itself contains the state.
    pub state: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct RestoreResponse {
    pub deliver_subject: String,
}

/// The fields of a backup's stream state that a restore uses.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct BackupState {
    pub bytes: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    pub last_ts: Time,
    pub consumer_count: usize,
}
