//! Account and server limits on streams.

use super::{Storage, StreamConfig};
use crate::errors::{
    ApiError, MEMORY_RESOURCES_EXCEEDED, STORAGE_RESOURCES_EXCEEDED, STREAM_MAX_BYTES_REQUIRED,
    STREAM_MAX_STREAM_BYTES_EXCEEDED,
};
use crate::json::Nanos;
use trunkline_configuration::config::jetstream::BatchLimits;
use trunkline_configuration::model::Durability;

pub use trunkline_configuration::model::JetstreamLimits as AccountLimits;

/// The server's per-stream and per-consumer limits. The server-wide totals are in `capacity`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerLimits {
    /// `max_duplicate_window`. Zero means unlimited.
    pub duplicate_window: Nanos,
    /// This limit and `max_request_batch` apply to each consumer. Zero means unlimited.
    pub max_ack_pending: i64,
    pub max_request_batch: i64,
    /// The consumer limit of a stream if neither the stream nor its account sets one. -1 and zero
    /// mean unlimited.
    pub default_max_consumers: i64,
    pub batch: BatchLimits,
    /// Whether direct gets are consistent, unless the stream or its account overrides this.
    pub consistent_reads: bool,
    /// The durability of a stream, unless the stream or its account overrides it.
    pub durability: Durability,
    /// Whether files are fsynced periodically, regardless of durability.
    pub has_sync_interval: bool,
    pub has_archive: bool,
}

impl ServerLimits {
    /// Returns the limits on open batches of one kind: per stream, and in total. The total is
    /// unlimited unless configured, because one account could exhaust it for all the others.
    pub fn open_batches_max(&self, per_stream_default: u64) -> (u64, u64) {
        (
            or_default(self.batch.max_inflight_per_stream, per_stream_default),
            or_default(self.batch.max_inflight_total, u64::MAX),
        )
    }

    /// Returns the maximum number of messages in an atomic batch.
    pub fn batch_messages_max(&self) -> u64 {
        or_default(self.batch.max_msgs, DEFAULT_BATCH_MESSAGES)
    }

    /// Returns the time at which a batch is abandoned if its latest message arrived at `now`.
    pub fn batch_deadline(&self, now: u64) -> u64 {
        let nanos = u64::try_from(self.batch.timeout.as_nanos()).unwrap_or(u64::MAX);
        now.saturating_add(or_default(nanos, DEFAULT_BATCH_TIMEOUT_NANOS))
    }
}

/// nats-server's defaults.
const DEFAULT_BATCH_MESSAGES: u64 = 1000;
const DEFAULT_BATCH_TIMEOUT_NANOS: u64 = 10_000_000_000;

fn or_default(configured: u64, default: u64) -> u64 {
    if configured == 0 { default } else { configured }
}

/// Checks a stream's `max_bytes` against the account's limits.
pub(super) fn check_stream_bytes(
    limits: &AccountLimits,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    let max = match config.storage {
        Storage::Memory => limits.memory_max_stream_bytes,
        Storage::File => limits.storage_max_stream_bytes,
    };
    if limits.max_bytes_required && config.max_bytes <= 0 {
        return Err(STREAM_MAX_BYTES_REQUIRED);
    }
    if max > 0 && config.max_bytes > max {
        return Err(STREAM_MAX_STREAM_BYTES_EXCEEDED);
    }
    Ok(())
}

/// Checks that a reservation of `bytes` fits both the account and the server. The account has
/// reserved `account_reserved` bytes for other streams, and the server has `unreserved` bytes left.
pub fn check_reservation(
    limits: &AccountLimits,
    storage: Storage,
    bytes: u64,
    account_reserved: u64,
    unreserved: u64,
) -> Result<(), ApiError> {
    let (account_max, error) = match storage {
        Storage::Memory => (limits.max_memory, MEMORY_RESOURCES_EXCEEDED),
        Storage::File => (limits.max_storage, STORAGE_RESOURCES_EXCEEDED),
    };
    let account_max = StreamConfig::limit(account_max).unwrap_or(u64::MAX);
    let account_free = account_max.checked_sub(account_reserved);
    let fits_both = account_free.is_some_and(|account_free| bytes <= account_free.min(unreserved));
    fits_both.then_some(()).ok_or(error)
}
