//! Validates a stream configuration. The checks run in nats-server's order, so a configuration with
//! several mistakes gets the same error.

use super::names::{is_asset_name, is_valid, overlap};
use super::{
    AccountLimits, Discard, PersistMode, Retention, ServerLimits, Storage, StreamConfig, defaults,
    metadata, transforms,
};
use crate::errors::{ApiError, REPLICAS_COUNT_CANNOT_BE_NEGATIVE, STREAM_INVALID_CONFIG};
use crate::json::Nanos;
use crate::patterns::{self, Comparison, Patterns};
use trunkline_base::budget::Meter;
use trunkline_base::go_text::go_quote;
use trunkline_base::subject::covers;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_log::CLIENT_SEQUENCE_MAX;

const NAME_BYTES_MAX: usize = 255;
const DESCRIPTION_BYTES_MAX: usize = 4096;
const METADATA_BYTES_MAX: usize = 128 * 1024;
/// Maximum number of subjects per stream. nats-server has no limit. All pairs are compared for
/// overlap, which takes a few milliseconds at this size.
const SUBJECTS_MAX: usize = 1024;

/// A predicate that detects an invalid configuration, and the error text for the client.
type Rule = (fn(&StreamConfig) -> bool, &'static str);

const NAME_RULES: &[Rule] = &[
    (
        |config| !is_asset_name(&config.name),
        "stream name is required and can not contain '.', '*', '>', '\\', '/'",
    ),
    (
        |config| config.name.len() > NAME_BYTES_MAX,
        "stream name is too long, maximum allowed is 255",
    ),
    (
        |config| config.description.len() > DESCRIPTION_BYTES_MAX,
        "stream description is too long, maximum allowed is 4096",
    ),
    (
        |config| {
            let entries = config.metadata.iter();
            let bytes: usize = entries.map(|(key, value)| key.len() + value.len()).sum();
            bytes > METADATA_BYTES_MAX
        },
        "stream metadata exceeds maximum size of 131072 bytes",
    ),
    (|config| config.num_replicas > 5, "maximum replicas is 5"),
];

const AGE_RULES: &[Rule] = &[
    (
        |config| config.max_age < Nanos::ZERO,
        "max age can not be negative",
    ),
    (
        |config| is_below_resolution(config.max_age),
        "max age needs to be >= 100ms",
    ),
];

const DUPLICATE_RULES: &[Rule] = &[
    (
        |config| config.duplicate_window < Nanos::ZERO,
        "duplicates window can not be negative",
    ),
    (
        |config| config.max_age != Nanos::ZERO && config.duplicate_window > config.max_age,
        "duplicates window can not be larger then max age",
    ),
];

const SUBJECT_RULES: &[Rule] = &[
    (
        |config| is_below_resolution(config.duplicate_window),
        "duplicates window needs to be >= 100ms",
    ),
    (
        |config| config.deny_purge && config.allow_rollup,
        "roll-ups require the purge permission",
    ),
    (
        |config| config.allow_msg_counter && config.discard == Discard::New,
        "counter stream cannot use discard new",
    ),
    (
        |config| config.allow_msg_counter && config.allow_msg_ttl,
        "counter stream cannot use message TTLs",
    ),
    (
        |config| config.allow_msg_counter && config.allow_msg_schedules,
        "counter stream cannot use message schedules",
    ),
    (
        |config| config.allow_msg_counter && config.retention != Retention::Limits,
        "counter stream can only use limits retention",
    ),
    (
        |config| config.discard_new_per_subject && config.discard != Discard::New,
        "discard new per subject requires discard new policy to be set",
    ),
    (
        |config| config.discard_new_per_subject && config.max_msgs_per_subject <= 0,
        "discard new per subject requires max msgs per subject > 0",
    ),
    (
        |config| {
            let lifetime = config.subject_delete_marker_ttl;
            lifetime > Nanos::ZERO && lifetime < Nanos::from_secs(1)
        },
        "subject delete marker TTL must be at least 1 second",
    ),
    (
        |config| config.subject_delete_marker_ttl < Nanos::ZERO,
        "subject delete marker TTL must not be negative",
    ),
    (
        |config| config.allow_msg_schedules && config.discard == Discard::New,
        "message scheduling cannot use discard new",
    ),
];

/// Includes the rules for features that this server does not support yet.
const FEATURE_RULES: &[Rule] = &[
    (
        |config| config.persist_mode == PersistMode::Async && config.storage != Storage::File,
        "async persist mode is only supported on file storage",
    ),
    (
        |config| config.persist_mode == PersistMode::Async && config.num_replicas > 1,
        "async persist mode is not supported on replicated streams",
    ),
    (
        |config| config.persist_mode == PersistMode::Async && config.allow_atomic,
        "async persist mode is not supported with atomic batch publish",
    ),
    (
        |config| config.first_seq > CLIENT_SEQUENCE_MAX,
        "a first sequence above 9223372036854775807 is not supported by this server",
    ),
];

const PLACEMENT_RULES: &[Rule] = &[(
    |config| {
        let placement = config.placement.as_ref();
        placement.is_some_and(|placement| !placement.preferred.is_empty())
    },
    "preferred server not permitted in placement",
)];

/// Validates a configuration and fills in its defaults.
pub fn check(
    mut config: StreamConfig,
    account: &AccountLimits,
    server: &ServerLimits,
) -> Result<StreamConfig, ApiError> {
    apply_rules(NAME_RULES, &config)?;
    if config.num_replicas < 0 {
        return Err(REPLICAS_COUNT_CANNOT_BE_NEGATIVE);
    }
    config.num_replicas = config.num_replicas.max(1);

    defaults::fill_in_limits(&mut config)?;
    apply_rules(AGE_RULES, &config)?;
    defaults::fill_in_duplicate_window(&mut config, server)?;
    apply_rules(DUPLICATE_RULES, &config)?;
    let window_max = server.duplicate_window;
    if window_max > Nanos::ZERO && config.duplicate_window > window_max {
        let max = GoDuration(window_max.duration());
        return Err(STREAM_INVALID_CONFIG.with(format_args!(
            "duplicates window can not be larger then server limit of {max}"
        )));
    }

    apply_rules(SUBJECT_RULES, &config)?;
    defaults::fill_in_rollups(&mut config)?;
    apply_rules(FEATURE_RULES, &config)?;

    super::sources::check(&config)?;
    if !config.subjects.is_empty() {
        check_subjects(&config)?;
    } else if !config.has_origins() {
        config.subjects.push(config.name.clone());
    }
    super::limits::check_stream_bytes(account, &config)?;
    transforms::check(&mut config)?;

    // An empty placement is the same as none.
    config.placement = config
        .placement
        .filter(|placement| *placement != super::Placement::default());
    apply_rules(PLACEMENT_RULES, &config)?;

    let level = metadata::required_level(&config);
    metadata::set_required_level(&mut config.metadata, level);
    config.pedantic = false;
    Ok(config)
}

fn apply_rules(rules: &[Rule], config: &StreamConfig) -> Result<(), ApiError> {
    let violated = rules.iter().find(|(is_violated, _)| is_violated(config));
    violated.map_or(Ok(()), |(_, text)| Err(STREAM_INVALID_CONFIG.with(text)))
}

fn check_subjects(config: &StreamConfig) -> Result<(), ApiError> {
    let reject = |text: &str| Err(STREAM_INVALID_CONFIG.with(text));
    if config.subjects.len() > SUBJECTS_MAX {
        return Err(patterns::unsupported_error("more than 1024 subjects"));
    }
    let subjects = || config.subjects.iter().map(String::as_str);
    patterns::check_size(subjects())?;

    // The size of the request bounds this work, so the meter is not read.
    let meter = Meter::default();
    let patterns = Patterns::from_indexed(subjects());
    let comparison = Comparison::new(&meter);
    for (subject, index) in subjects().zip(0..) {
        if !is_valid(subject) {
            return reject("invalid subject");
        }
        if subject == ">" {
            if !config.no_ack {
                return reject("capturing all subjects requires no-ack to be true");
            }
            if config.num_replicas != 1 {
                return reject("capturing all subjects requires replicas of 1");
            }
        }

        // Without `no_ack`, a stream on these subjects would capture its own acks.
        if !config.no_ack {
            for (reserved, allowed, text) in [
                (
                    &["$JS.>", "$JSC.>", "$NRG.>"][..],
                    "$JS.EVENT.>",
                    "subjects that overlap with jetstream api require no-ack to be true",
                ),
                (
                    &["$SYS.>"],
                    "$SYS.ACCOUNT.>",
                    "subjects that overlap with system api require no-ack to be true",
                ),
            ] {
                let is_reserved = reserved.iter().any(|reserved| overlap(reserved, subject));
                if is_reserved && !covers(allowed.as_bytes(), subject.as_bytes()) {
                    return reject(text);
                }
            }
        }

        // Report the first later subject that overlaps with this one.
        let mut later_indexes = Vec::new();
        patterns.any_overlapping(subject.as_bytes(), comparison, |other| {
            if other > index {
                later_indexes.push(other as usize);
            }
            Ok(false)
        })?;
        if let Some(other) = later_indexes.into_iter().min() {
            let subject = go_quote(subject);
            let other = go_quote(&config.subjects[other]);
            return reject(&format!("subject {subject} overlaps with {other}"));
        }
    }
    Ok(())
}

/// Whether a duration is set, but below the resolution of the server's timers.
fn is_below_resolution(period: Nanos) -> bool {
    period > Nanos::ZERO && period < Nanos::from_millis(100)
}
