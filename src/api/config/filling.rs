//! The mark of a stream that a live migration fills. *Control path.*
//!
//! Such a stream has its final configuration and its replicas. It takes no publishes, removes
//! nothing by itself, and runs no consumers, schedules or sources. An update with [`FILLED`] opens
//! it.
//!
//! Invariant: only a new stream gets the mark, so no request can rewrite a stream that has served.

use super::StreamConfig;
use crate::errors::{ApiError, STREAM_INVALID_CONFIG, STREAM_OFFLINE};
use crate::json::Time;

/// Its value is the time at which the original was created. The copy takes that time, because a
/// source recognises its origin by it.
pub const FILLING_KEY: &str = "trunkline.filling";
/// The value with which an update opens the stream. It is not stored.
pub const FILLED: &str = "done";
/// The stream with the record of a migration. It stays filling, and its messages can be read.
pub const RECORD_NAME: &str = "TRUNKLINE_MIGRATE_RECORD";

impl StreamConfig {
    pub fn is_filling(&self) -> bool {
        self.metadata.contains_key(FILLING_KEY)
    }

    /// When the stream was created of which this one is filled.
    pub fn original_created(&self) -> Option<Time> {
        serde_json::from_value(self.metadata.get(FILLING_KEY)?.as_str().into()).ok()
    }

    /// The subjects on which it takes publishes at present.
    pub fn served_subjects(&self) -> &[String] {
        if self.is_filling() {
            &[]
        } else {
            &self.subjects
        }
    }
}

/// The error for a client that has come too early.
pub fn not_open() -> ApiError {
    STREAM_OFFLINE.with("a migration is filling it")
}

/// Checks the mark in the configuration of a new stream.
pub fn check_new(config: &StreamConfig) -> Result<(), ApiError> {
    if config.is_filling() && config.original_created().is_none_or(Time::is_zero) {
        Err(STREAM_INVALID_CONFIG.with(format_args!("{FILLING_KEY} must be a time")))
    } else {
        Ok(())
    }
}

/// Checks the mark in an update, and removes it if the update opens the stream. An application
/// that declares its stream too early must not do that.
pub(super) fn update(old: &StreamConfig, new: &mut StreamConfig) -> Result<(), ApiError> {
    match [old, new].map(|it| it.metadata.get(FILLING_KEY)) {
        [_, Some(value)] if value == FILLED => {
            new.metadata.remove(FILLING_KEY);
            Ok(())
        }
        [before, after] if before == after => Ok(()),
        [Some(_), _] => Err(not_open()),
        [None, _] => {
            Err(STREAM_INVALID_CONFIG
                .with(format_args!("only a new stream can have {FILLING_KEY}")))
        }
    }
}
