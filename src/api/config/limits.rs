//! What an account and the server allow for streams.

use super::{Storage, StreamConfig};
use crate::errors::{
    ApiError, MEMORY_RESOURCES_EXCEEDED, STORAGE_RESOURCES_EXCEEDED, STREAM_MAX_BYTES_REQUIRED,
    STREAM_MAX_STREAM_BYTES_EXCEEDED,
};
use crate::json::Nanos;
use trunkline_configuration::config::jetstream::BatchLimits;
use trunkline_configuration::model::Durability;

pub use trunkline_configuration::model::JetstreamLimits as AccountLimits;

/// The limits of the server for each stream and consumer. `capacity` has those for all together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerLimits {
    /// `max_duplicate_window`; zero: none.
    pub duplicate_window: Nanos,
    /// Of each consumer, as the next one; zero: none.
    pub max_ack_pending: i64,
    pub max_request_batch: i64,
    /// Consumers of a stream, if neither the stream nor its account has a limit; -1 or zero: none.
    pub default_max_consumers: i64,
    pub batch: BatchLimits,
    /// Whether direct gets are consistent, if neither the stream nor its account says.
    pub consistent_reads: bool,
    /// The durability of a stream, unless the stream or its account chooses one.
    pub durability: Durability,
    /// Files are flushed at an interval, whatever the durability.
    pub has_sync_interval: bool,
    pub has_archive: bool,
}

impl ServerLimits {
    /// The open batches of one kind that a stream may have, and all streams. Without a configured
    /// total there is none: one account could use it up for all others.
    pub fn open_batches(&self, per_stream_default: u64) -> (u64, u64) {
        (
            or_default(self.batch.max_inflight_per_stream, per_stream_default),
            or_default(self.batch.max_inflight_total, u64::MAX),
        )
    }

    /// The messages that an atomic batch may have.
    pub fn batch_messages(&self) -> u64 {
        or_default(self.batch.max_msgs, BATCH_MESSAGES)
    }

    /// When a batch is given up that has got a message at `now`, if no other one comes.
    pub fn batch_end(&self, now: u64) -> u64 {
        let nanos = u64::try_from(self.batch.timeout.as_nanos()).unwrap_or(u64::MAX);
        now.saturating_add(or_default(nanos, BATCH_TIMEOUT_NANOS))
    }
}

/// nats-server's defaults.
const BATCH_MESSAGES: u64 = 1000;
const BATCH_TIMEOUT_NANOS: u64 = 10_000_000_000;

fn or_default(configured: u64, default: u64) -> u64 {
    if configured == 0 { default } else { configured }
}

/// Checks the size of one stream.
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

/// Checks a reservation of `bytes`: by the account, which has reserved `by_account` for other
/// streams, and by the server, where `unreserved` bytes are left.
pub fn check_reservation(
    limits: &AccountLimits,
    storage: Storage,
    bytes: u64,
    by_account: u64,
    unreserved: u64,
) -> Result<(), ApiError> {
    let (account_max, error) = match storage {
        Storage::Memory => (limits.max_memory, MEMORY_RESOURCES_EXCEEDED),
        Storage::File => (limits.max_storage, STORAGE_RESOURCES_EXCEEDED),
    };
    let account_max = StreamConfig::limit(account_max).unwrap_or(u64::MAX);
    let left = account_max.checked_sub(by_account);
    let fits_both = left.is_some_and(|left| bytes <= left.min(unreserved));
    fits_both.then_some(()).ok_or(error)
}
