//! Rules for updating a stream's configuration, and for comparing two configurations.

use super::extensions::{
    DURABILITY_KEY, OWNER_KEY, RENEW_TTL_KEY, STREAM_EXTENSIONS, bool_setting, is_enabled,
};
use super::{Discard, Retention, StreamConfig, defaults, filling, metadata};
use crate::errors::{ApiError, MIRROR_NOT_UPDATABLE, STREAM_INVALID_CONFIG};
use crate::json::Nanos;
use trunkline_configuration::model::Durability;

/// A predicate that detects a forbidden change from an old to a new configuration, and the error
/// text for the client.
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

/// Returns the configuration that results from updating `old` to `new`, which is already validated.
pub fn update(old: &StreamConfig, mut new: StreamConfig) -> Result<StreamConfig, ApiError> {
    filling::check_update(old, &mut new)?;
    if let Some((_, text)) = RULES
        .iter()
        .find(|(is_forbidden, _)| is_forbidden(old, &new))
    {
        return Err(STREAM_INVALID_CONFIG.with(text));
    }
    check_extension_values(Some(old), &new)?;
    // Removing the mirror is allowed, and promotes the stream to an ordinary one.
    if new.mirror.is_some() && new.mirror != old.mirror {
        return Err(MIRROR_NOT_UPDATABLE);
    }
    if new.sealed {
        new.max_age = Nanos::ZERO;
        new.discard = Discard::New;
        new.deny_delete = true;
        new.deny_purge = true;
        new.allow_rollup = false;
    }
    let is_change = without_server_metadata(old) != without_server_metadata(&new);
    STREAM_EXTENSIONS.record_dropped(&old.metadata, &mut new.metadata, is_change);
    Ok(new)
}

/// Rejects invalid values that a request introduces for the settings in the metadata. A value that
/// `old` already has is accepted, as is one from a backup or a migrated store.
pub fn check_extension_values(
    old: Option<&StreamConfig>,
    new: &StreamConfig,
) -> Result<(), ApiError> {
    for &key in STREAM_EXTENSIONS.keys {
        let Some(value) = new.metadata.get(key) else {
            continue;
        };
        if old.and_then(|old| old.metadata.get(key)) == Some(value) {
            continue;
        }

        let (is_valid, expected) = match key {
            DURABILITY_KEY => (
                Durability::from_name(value).is_some(),
                r#""flushed" or "written""#,
            ),
            _ => (
                bool_setting(&new.metadata, key).is_some(),
                r#""true" or "false""#,
            ),
        };
        if !is_valid {
            let text = format_args!("{key} must be {expected}");
            return Err(STREAM_INVALID_CONFIG.with(text));
        }

        if key == RENEW_TTL_KEY && is_enabled(&new.metadata, key) && !new.allow_msg_ttl {
            let text = format_args!("{key} needs allow_msg_ttl, which a marker TTL gives a bucket");
            return Err(STREAM_INVALID_CONFIG.with(text));
        }
    }
    Ok(())
}

/// Whether a create request matches the existing stream.
pub fn is_same(existing: &StreamConfig, requested: &StreamConfig) -> bool {
    let mut requested = without_server_metadata(requested);
    STREAM_EXTENSIONS.inherit(&existing.metadata, &mut requested.metadata);
    // nats-py sets `allow_msg_ttl` on every bucket, and nats-server 2.10 ignored it. An existing
    // bucket without it therefore still matches.
    requested.allow_msg_ttl &= existing.allow_msg_ttl || !existing.name.starts_with("KV_");
    // Up to 2.12, nats-server also gave the default window to streams with sources.
    let has_legacy_default =
        existing.duplicate_window == defaults::default_duplicate_window(existing);
    if has_legacy_default
        && !existing.sources.is_empty()
        && requested.duplicate_window == Nanos::ZERO
    {
        requested.duplicate_window = existing.duplicate_window;
    }
    without_server_metadata(existing) == requested
}

/// Returns the configuration without the metadata that the server adds.
fn without_server_metadata(config: &StreamConfig) -> StreamConfig {
    let mut config = config.clone();
    metadata::remove_server_keys(&mut config.metadata);
    config.metadata.remove(OWNER_KEY);
    config
}
