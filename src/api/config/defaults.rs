//! Default values for the fields that a stream configuration omits.

use super::{ServerLimits, StreamConfig};
use crate::errors::{ApiError, PEDANTIC, STREAM_INVALID_CONFIG};
use crate::json::Nanos;

/// The default for how long message IDs are remembered for deduplication.
const DUPLICATE_WINDOW: Nanos = Nanos::from_secs(120);

/// Normalizes zero and negative limits to -1.
pub(super) fn fill_in_limits(config: &mut StreamConfig) -> Result<(), ApiError> {
    let mut message_size = i64::from(config.max_msg_size);
    for (name, limit) in [
        ("max_msgs", &mut config.max_msgs),
        ("max_msgs_per_subject", &mut config.max_msgs_per_subject),
        ("max_bytes", &mut config.max_bytes),
        ("max_msg_size", &mut message_size),
        ("max_consumers", &mut config.max_consumers),
    ] {
        if *limit < -1 && config.pedantic {
            return Err(PEDANTIC.with(format_args!("{name} must be set to -1")));
        }
        if *limit <= 0 {
            *limit = -1;
        }
    }
    config.max_msg_size = i32::try_from(message_size).unwrap_or(i32::MAX);
    Ok(())
}

/// Returns the default duplicate window of a stream without a mirror or sources, ignoring the
/// server's limit.
pub(super) fn default_duplicate_window(config: &StreamConfig) -> Nanos {
    match config.max_age {
        Nanos::ZERO => DUPLICATE_WINDOW,
        age => age.min(DUPLICATE_WINDOW),
    }
}

/// Sets the default duplicate window, capped by the server's limit and by `max_age`. A stream with
/// a mirror or sources has no window by default.
pub(super) fn fill_in_duplicate_window(
    config: &mut StreamConfig,
    server: &ServerLimits,
) -> Result<(), ApiError> {
    if config.duplicate_window != Nanos::ZERO || config.has_origins() {
        return Ok(());
    }
    let mut window = DUPLICATE_WINDOW;
    for (max, text) in [
        (
            server.duplicate_window,
            "duplicate window limits are higher than current limits",
        ),
        (
            config.max_age,
            "duplicate window cannot be bigger than max age",
        ),
    ] {
        if max > Nanos::ZERO && max < window {
            if config.pedantic {
                return Err(PEDANTIC.with(text));
            }
            window = max;
        }
    }
    config.duplicate_window = window;
    Ok(())
}

/// Enables the features that delete markers and schedules depend on. Delete markers need
/// per-message TTLs. Both delete markers and schedules replace older messages, so they need
/// rollups.
pub(super) fn fill_in_rollups(config: &mut StreamConfig) -> Result<(), ApiError> {
    let has_markers = config.subject_delete_marker_ttl != Nanos::ZERO;
    let reject = |text| Err(STREAM_INVALID_CONFIG.with(text));
    if has_markers && !config.allow_msg_ttl {
        if config.pedantic {
            return reject("subject delete marker cannot be set if message TTLs are disabled");
        }
        config.allow_msg_ttl = true;
    }
    if config.allow_rollup || !(has_markers || config.allow_msg_schedules) {
        return Ok(());
    }
    if config.pedantic {
        return reject(if has_markers {
            "subject delete marker cannot be set if roll-ups are disabled"
        } else {
            "message scheduling cannot be set if roll-ups are disabled"
        });
    }
    config.allow_rollup = true;
    config.deny_purge = false;
    Ok(())
}
