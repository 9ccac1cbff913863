//! The metadata key that marks a stream as being filled by a live migration. *Control path.*
//!
//! Such a stream already has its final configuration and its replicas. It accepts no publishes,
//! removes no messages on its own, and runs no consumers, schedules or sources. An update with
//! [`FILLED`] opens it for normal use.
//!
//! Invariant: only a new stream can be marked, so no request can rewrite a stream that has been in
//! service.

use super::StreamConfig;
use crate::errors::{ApiError, STREAM_INVALID_CONFIG, STREAM_OFFLINE};
use crate::json::Time;

/// The value is the creation time of the original stream. The copy adopts that time, because a
/// source uses it to recognize the stream that it copies from.
pub const FILLING_KEY: &str = "trunkline.filling";
/// The value of `FILLING_KEY` with which an update opens the stream. It is not stored.
pub const FILLED: &str = "done";
/// The stream that holds a migration's record. It stays marked as filling, but its messages can be
/// read.
pub const RECORD_NAME: &str = "TRUNKLINE_MIGRATE_RECORD";

impl StreamConfig {
    pub fn is_filling(&self) -> bool {
        self.metadata.contains_key(FILLING_KEY)
    }

    /// Returns the creation time of the original stream from which this one is being filled.
    pub fn original_created(&self) -> Option<Time> {
        serde_json::from_value(self.metadata.get(FILLING_KEY)?.as_str().into()).ok()
    }

    /// Returns the subjects on which the stream currently accepts publishes.
    pub fn served_subjects(&self) -> &[String] {
        if self.is_filling() {
            &[]
        } else {
            &self.subjects
        }
    }
}

/// The error for a client that uses the stream before it is open.
pub fn not_open_error() -> ApiError {
    STREAM_OFFLINE.with("a migration is filling it")
}

/// Validates `FILLING_KEY` in the configuration of a new stream.
pub fn check_new(config: &StreamConfig) -> Result<(), ApiError> {
    if config.is_filling() && config.original_created().is_none_or(Time::is_zero) {
        Err(STREAM_INVALID_CONFIG.with(format_args!("{FILLING_KEY} must be a time")))
    } else {
        Ok(())
    }
}

/// Validates `FILLING_KEY` in an update, and removes it if the update opens the stream. An update
/// that merely omits the key is rejected, so that an application that declares its stream too early
/// cannot open it by accident.
pub(super) fn check_update(old: &StreamConfig, new: &mut StreamConfig) -> Result<(), ApiError> {
    match [old, new].map(|config| config.metadata.get(FILLING_KEY)) {
        [_, Some(value)] if value == FILLED => {
            new.metadata.remove(FILLING_KEY);
            Ok(())
        }
        [old_value, new_value] if old_value == new_value => Ok(()),
        [Some(_), _] => Err(not_open_error()),
        [None, _] => {
            Err(STREAM_INVALID_CONFIG
                .with(format_args!("only a new stream can have {FILLING_KEY}")))
        }
    }
}
