//! The checks and errors that a restore and a fill session share. Both receive untrusted data.

use crate::config::{Storage, is_asset_name};
use crate::consumer::BASE_BYTES;
use crate::consumer::config::{self, ConsumerConfig};
use crate::errors::{self, ApiError};
use crate::stream::Quota;
use crate::stream::admission::has_too_many_tokens;
use crate::stream::consumers::CONSUMER_NAME_BYTES_MAX;
use crate::stream::core::Core;
use std::fmt::Display;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::Sequence;

pub(super) fn restore_error(reason: impl Display) -> ApiError {
    errors::STREAM_RESTORE.with(reason)
}

pub(super) fn consumer_error(name: &str, reason: &dyn Display) -> ApiError {
    restore_error(format_args!("failed to add consumer {name:?}: {reason}"))
}

pub(super) fn out_of_order(sequence: Sequence) -> ApiError {
    restore_error(format_args!("message sequence {sequence} out of order"))
}

pub(super) fn invalid_subject(sequence: Sequence) -> ApiError {
    restore_error(format!("message sequence {sequence} has no valid subject"))
}

pub(super) fn out_of_memory_error() -> ApiError {
    restore_error("an unfinished record does not fit into max_asset_memory")
}

pub(super) fn insufficient_storage(stream: &Core) -> ApiError {
    match stream.config.storage {
        Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
        Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
    }
}

/// Returns how many bytes the stream may grow by.
pub(super) fn remaining_capacity(stream: &Core, quota: &Quota) -> u64 {
    let capacity = quota.account.min(quota.server);
    match stream.config.storage {
        Storage::File => capacity.min(stream.server.capacity.disk.available()),
        Storage::Memory => capacity,
    }
}

/// Charges the input that a transfer cannot process until its client sends more, against
/// `max_asset_memory`. A client could leave such input behind in any number of streams, so it must
/// be limited.
pub(super) fn charge_buffered(
    buffered_bytes: &mut u64,
    bytes: usize,
    stream: &mut Core,
) -> Result<(), ApiError> {
    let growth = (bytes as u64).saturating_sub(*buffered_bytes);
    if growth > stream.memory_allowance {
        return Err(out_of_memory_error());
    }
    stream.memory_allowance -= growth;
    *buffered_bytes = bytes as u64;
    Ok(())
}

/// Sets the name of a consumer from another server, validates its configuration, and fills in its
/// defaults. `other_bytes` is additional memory to account for.
pub(super) fn check_consumer(
    stream: &Core,
    name: &str,
    config: &mut ConsumerConfig,
    other_bytes: usize,
) -> Result<(), ApiError> {
    if !is_asset_name(name) || name.len() > CONSUMER_NAME_BYTES_MAX {
        return Err(consumer_error(name, &"that is no name of a consumer"));
    }

    name.clone_into(&mut config.name);
    let context = stream.config_context();
    config::fill_defaults(config, &context, false)
        .and_then(|()| config::check(config, &context))
        .and_then(|()| stream.check_growth(0, BASE_BYTES + config.memory_bytes() + other_bytes))
        .map_err(|error| consumer_error(name, &error.description))
}

#[inline]
pub(super) fn check_subject(name: &[u8], sequence: Sequence) -> Result<Subject<'_>, ApiError> {
    if let Some(subject) = Subject::new(name)
        && !has_white_space(name)
        && !has_too_many_tokens(subject)
    {
        return Ok(subject);
    }
    Err(invalid_subject(sequence))
}
