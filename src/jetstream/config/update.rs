//! What may change later, and when two configurations are the same.

use super::{Discard, Retention, StreamConfig, check_consistent_reads, metadata};
use crate::errors::{ApiError, MIRROR_NOT_UPDATABLE, STREAM_INVALID_CONFIG};
use crate::json::Nanos;

/// Whether a change from the first to the second configuration is forbidden, and what the client is
/// told.
type Rule = (fn(&StreamConfig, &StreamConfig) -> bool, &'static str);

const RULES: &[Rule] = &[
    (
        |old, new| new.storage != old.storage,
        "stream configuration update can not change storage type",
    ),
    (
        |old, new| {
            let either = [old.retention, new.retention];
            new.retention != old.retention && either.contains(&Retention::WorkQueue)
        },
        "stream configuration update can not change retention policy to/from workqueue",
    ),
    (
        |old, new| old.sealed && !new.sealed,
        "stream configuration update can not unseal a sealed stream",
    ),
    (
        |old, new| old.deny_delete && !new.deny_delete,
        "stream configuration update can not cancel deny message deletes",
    ),
    (
        |old, new| old.deny_purge && !new.deny_purge,
        "stream configuration update can not cancel deny purge",
    ),
    (
        |old, new| old.allow_msg_ttl && !new.allow_msg_ttl,
        "message TTL status can not be disabled",
    ),
    (
        |old, new| old.allow_msg_counter != new.allow_msg_counter,
        "stream configuration update can not change message counter setting",
    ),
    (
        |old, new| old.allow_msg_schedules && !new.allow_msg_schedules,
        "message schedules can not be disabled",
    ),
    (
        |old, new| old.persist_mode != new.persist_mode,
        "stream configuration update can not change persist mode",
    ),
];

/// The configuration after an update from `old` to `new`, which is checked.
pub fn update(old: &StreamConfig, mut new: StreamConfig) -> Result<StreamConfig, ApiError> {
    if let Some((_, text)) = RULES
        .iter()
        .find(|(is_forbidden, _)| is_forbidden(old, &new))
    {
        return Err(STREAM_INVALID_CONFIG.with(text));
    }
    check_consistent_reads(Some(old), &new)?;
    // Without its mirror, it is promoted to an ordinary stream.
    if new.mirror.is_some() && new.mirror != old.mirror {
        return Err(MIRROR_NOT_UPDATABLE);
    }
    if new.sealed {
        new.max_age = Nanos::ZERO;
        new.discard = Discard::New;
        (new.deny_delete, new.deny_purge) = (true, true);
        new.allow_rollup = false;
    }
    Ok(new)
}

/// Whether a create request asks for the stream that exists. The server's own metadata does not
/// count.
pub fn is_same(existing: &StreamConfig, requested: &StreamConfig) -> bool {
    let without_own = |config: &StreamConfig| {
        let mut config = config.clone();
        metadata::remove_own(&mut config.metadata);
        config
    };
    without_own(existing) == without_own(requested)
}
