//! Validates a consumer configuration. The checks run in nats-server's order, so a configuration
//! with several mistakes gets the same error. *Control path.*

use super::defaults::SOURCE_HEARTBEAT;
use super::{AckPolicy, ConfigContext, ConsumerConfig, DeliverPolicy, PriorityPolicy};
use crate::config::{Retention, is_asset_name};
use crate::errors::{self, ApiError};
use crate::json::Nanos;
use crate::patterns::{self, Comparison, Patterns};
use trunkline_base::budget::Meter;
use trunkline_base::subject::{Pattern, covers, has_white_space};
use trunkline_configuration::config::duration::GoDuration;

const DESCRIPTION_BYTES_MAX: usize = 4 * 1024;
const METADATA_BYTES_MAX: usize = 128 * 1024;
const GROUP_NAME_BYTES_MAX: usize = 16;
/// Maximum number of backoff values. nats-server has no limit.
const BACKOFF_MAX: usize = 1024;

/// Validates a configuration whose defaults are filled in.
///
/// # Errors
/// Returns the first mistake, with nats-server's code and text.
pub fn check(config: &ConsumerConfig, context: &ConfigContext<'_>) -> Result<(), ApiError> {
    check_names(config)?;
    check_replicas(config, context)?;
    super::key_order::check(config)?;
    check_acks(config)?;
    reject_if(
        config.description.len() > DESCRIPTION_BYTES_MAX,
        &errors::CONSUMER_DESCRIPTION_TOO_LONG.with(DESCRIPTION_BYTES_MAX),
    )?;

    if config.is_push() {
        check_push(config, context)?;
    } else {
        check_pull(config, context)?;
    }
    check_limits(config, context)?;
    if config.direct {
        reject_if(!config.is_push(), &errors::CONSUMER_DIRECT_REQUIRES_PUSH)?;
        reject_if(
            config.is_durable(),
            &errors::CONSUMER_DIRECT_REQUIRES_EPHEMERAL,
        )?;
    }

    check_filters(config)?;
    check_start(config)?;
    super::dead_letters::check(config, context.stream)?;
    super::redelivery::check(config)?;
    parse_sampling(&config.sample_frequency)?;

    reject_if(
        config.flow_control && config.idle_heartbeat == Nanos::ZERO,
        &errors::CONSUMER_WITH_FLOW_CONTROL_NEEDS_HEARTBEATS,
    )?;
    reject_if(
        config.is_durable() && !config.name.is_empty() && config.name != config.durable,
        &errors::CONSUMER_CREATE_DURABLE_AND_NAME_MISMATCH,
    )?;

    let metadata = config.metadata.iter();
    let metadata_bytes: usize = metadata.map(|(key, value)| key.len() + value.len()).sum();
    reject_if(
        metadata_bytes > METADATA_BYTES_MAX,
        &errors::CONSUMER_METADATA_LENGTH.with(format_args!("{}KB", METADATA_BYTES_MAX / 1024)),
    )?;
    check_priorities(config)
}

/// Checks the extra rules of a work queue, where each message belongs to at most one consumer.
/// `others` are the stream's other consumers, excluding direct and sourcing ones. The work is
/// charged to `meter`.
///
/// # Errors
/// Returns the first violated rule.
pub fn check_work_queue<'a>(
    config: &ConsumerConfig,
    mut others: impl Iterator<Item = &'a ConsumerConfig>,
    meter: &Meter,
) -> Result<(), ApiError> {
    if !config.serves_clients() {
        return Ok(());
    }

    let (AckPolicy::Explicit | AckPolicy::FlowControl) = config.ack_policy else {
        return Err(errors::CONSUMER_WQ_REQUIRES_EXPLICIT_ACK);
    };
    reject_if(
        config.deliver_policy != DeliverPolicy::All,
        &errors::CONSUMER_WQ_CONSUMER_NOT_DELIVER_ALL,
    )?;

    let Some(first) = others.next() else {
        return Ok(());
    };
    reject_if(
        config.filters().next().is_none(),
        &errors::CONSUMER_WQ_MULTIPLE_UNFILTERED,
    )?;

    let patterns = Patterns::from_indexed(config.filters());
    let comparison = Comparison::new(meter);
    for other in std::iter::once(first).chain(others) {
        let unfiltered = other.filters().next().is_none().then_some(">");
        for other_filter in other.filters().chain(unfiltered) {
            reject_if(
                patterns.any_overlapping(other_filter.as_bytes(), comparison, |_| Ok(true))?,
                &errors::CONSUMER_WQ_CONSUMER_NOT_UNIQUE,
            )?;
        }
    }
    Ok(())
}

/// Parses the percentage of acks to sample.
///
/// # Errors
/// Fails unless the text is a non-negative integer, with an optional percent sign.
pub fn parse_sampling(frequency: &str) -> Result<u32, ApiError> {
    if frequency.is_empty() {
        return Ok(0);
    }
    let number = frequency.strip_suffix('%').unwrap_or(frequency);
    let syntax = format!("strconv.Atoi: parsing {number:?}: invalid syntax");
    match number.parse::<i64>() {
        Ok(percent @ 0..) => Ok(u32::try_from(percent).unwrap_or(u32::MAX)),
        // nats-server prints a nil error for a negative number, and Go formats that as `<nil>`.
        Ok(_) => Err(errors::CONSUMER_INVALID_SAMPLING.with("<nil>")),
        Err(_) => Err(errors::CONSUMER_INVALID_SAMPLING.with(syntax)),
    }
}

fn reject_if(condition: bool, error: &ApiError) -> Result<(), ApiError> {
    if condition {
        Err(error.clone())
    } else {
        Ok(())
    }
}

fn invalid_config(text: &str) -> ApiError {
    errors::STREAM_INVALID_CONFIG.with(text)
}

fn check_names(config: &ConsumerConfig) -> Result<(), ApiError> {
    let is_invalid = |name: &str| !name.is_empty() && !is_asset_name(name);
    reject_if(
        is_invalid(&config.name),
        &invalid_config(r"consumer name can not contain '.', '*', '>', '\', '/'"),
    )?;
    reject_if(
        is_invalid(&config.durable),
        &invalid_config(r"consumer durable name can not contain '.', '*', '>', '\', '/'"),
    )
}

fn check_replicas(config: &ConsumerConfig, context: &ConfigContext<'_>) -> Result<(), ApiError> {
    let requested = config.num_replicas;
    let stream_replicas = context.stream.num_replicas;
    reject_if(
        requested > stream_replicas,
        &errors::CONSUMER_REPLICAS_EXCEEDS_STREAM,
    )?;
    reject_if(requested < 0, &errors::REPLICAS_COUNT_CANNOT_BE_NEGATIVE)?;
    let must_match_stream = context.stream.retention != Retention::Limits;
    reject_if(
        must_match_stream && requested != 0 && requested != stream_replicas,
        &errors::CONSUMER_REPLICAS_SHOULD_MATCH_STREAM,
    )
}

fn check_acks(config: &ConsumerConfig) -> Result<(), ApiError> {
    if config.backoff.len() > BACKOFF_MAX {
        let feature = format!("more than {BACKOFF_MAX} backoff values");
        return Err(patterns::unsupported_error(&feature));
    }
    reject_if(
        config.backoff.iter().any(|wait| *wait < Nanos::ZERO),
        &errors::CONSUMER_BACKOFF_NEGATIVE,
    )?;
    reject_if(
        config.ack_wait < Nanos::ZERO,
        &errors::CONSUMER_ACK_WAIT_NEGATIVE,
    )?;

    if config.ack_policy == AckPolicy::FlowControl {
        reject_if(!config.is_push(), &errors::CONSUMER_ACK_FC_REQUIRES_PUSH)?;
        reject_if(!config.flow_control, &errors::CONSUMER_ACK_FC_REQUIRES_FC)?;
        reject_if(
            config.idle_heartbeat != SOURCE_HEARTBEAT,
            &invalid_config("flow control ack policy heartbeat needs to be 1s"),
        )?;
        reject_if(
            config.max_ack_pending <= 0,
            &errors::CONSUMER_ACK_FC_REQUIRES_MAX_ACK_PENDING,
        )?;
        reject_if(
            config.ack_wait != Nanos::ZERO || !config.backoff.is_empty(),
            &errors::CONSUMER_ACK_FC_REQUIRES_NO_ACK_WAIT,
        )?;
        reject_if(
            config.max_deliver > 0,
            &errors::CONSUMER_ACK_FC_REQUIRES_NO_MAX_DELIVER,
        )?;
    }

    check_backoff(config)
}

pub(super) fn check_backoff(config: &ConsumerConfig) -> Result<(), ApiError> {
    let backoff_count = i64::try_from(config.backoff.len()).unwrap_or(i64::MAX);
    reject_if(
        backoff_count > 0 && config.max_deliver != -1 && backoff_count > config.max_deliver,
        &errors::CONSUMER_MAX_DELIVER_BACKOFF,
    )
}

/// Whether JetStream would take a message to this subject for a request, an ack or an event. No new
/// consumer or backup may deliver there. An older consumer that does still opens.
pub fn is_reserved_destination(subject: &[u8]) -> bool {
    let mut tokens = subject.split(|byte| *byte == b'.');
    if tokens.next() != Some(b"$JS") {
        return false;
    }
    let is_reserved = matches!(
        tokens.next(),
        Some(b"API" | b"ACK" | b"FC" | b"SNAPSHOT" | b"EVENT")
    );
    is_reserved || tokens.next() == Some(b"API")
}

fn check_push(config: &ConsumerConfig, context: &ConfigContext<'_>) -> Result<(), ApiError> {
    let deliver_subject = config.deliver_subject.as_bytes();
    let mut tokens = deliver_subject.split(|byte| *byte == b'.');
    reject_if(
        tokens.any(|token| matches!(token, b"*" | b">")),
        &errors::CONSUMER_DELIVER_TO_WILDCARDS,
    )?;
    reject_if(
        !is_subject(deliver_subject),
        &errors::CONSUMER_INVALID_DELIVER_SUBJECT,
    )?;
    let mut subjects = context.stream.subjects.iter();
    reject_if(
        subjects.any(|subject| covers(subject.as_bytes(), deliver_subject)),
        &errors::CONSUMER_DELIVER_CYCLE,
    )?;
    reject_if(config.max_waiting != 0, &errors::CONSUMER_PUSH_MAX_WAITING)?;
    reject_if(
        config.max_ack_pending > 0 && config.ack_policy == AckPolicy::None,
        &errors::CONSUMER_MAX_PENDING_ACK_POLICY_REQUIRED,
    )?;
    let heartbeat = config.idle_heartbeat;
    reject_if(
        heartbeat > Nanos::ZERO && heartbeat < Nanos::from_millis(100),
        &errors::CONSUMER_SMALL_HEARTBEAT,
    )
}

fn check_pull(config: &ConsumerConfig, context: &ConfigContext<'_>) -> Result<(), ApiError> {
    reject_if(
        config.ack_policy == AckPolicy::None && context.stream.retention == Retention::WorkQueue,
        &errors::CONSUMER_PULL_REQUIRES_ACK,
    )?;
    reject_if(
        config.rate_limit > 0,
        &errors::CONSUMER_PULL_WITH_RATE_LIMIT,
    )?;
    reject_if(
        config.idle_heartbeat > Nanos::ZERO,
        &errors::CONSUMER_HB_REQUIRES_PUSH,
    )?;
    reject_if(config.flow_control, &errors::CONSUMER_FC_REQUIRES_PUSH)?;
    let expires = config.max_expires;
    reject_if(
        expires != Nanos::ZERO && expires < Nanos::from_millis(1),
        &errors::CONSUMER_MAX_REQUEST_EXPIRES_TOO_SMALL,
    )?;
    let limit = context.max_request_batch;
    reject_if(
        limit > 0 && config.max_batch > limit,
        &errors::CONSUMER_MAX_REQUEST_BATCH_EXCEEDED.with(limit),
    )
}

fn check_limits(config: &ConsumerConfig, context: &ConfigContext<'_>) -> Result<(), ApiError> {
    let stream_limits = &context.stream.consumer_limits;
    for limit in [
        context.max_ack_pending,
        context.account.max_ack_pending,
        stream_limits.max_ack_pending,
    ] {
        reject_if(
            limit > 0 && config.max_ack_pending > limit,
            &errors::CONSUMER_MAX_PENDING_ACK_EXCESS.with(limit),
        )?;
    }
    let limit = stream_limits.inactive_threshold;
    reject_if(
        limit > Nanos::ZERO && config.inactive_threshold > limit,
        &errors::CONSUMER_INACTIVE_THRESHOLD_EXCESS.with(GoDuration(limit.duration())),
    )
}

/// Validates the filters. They need not be subsets of the stream's subjects.
fn check_filters(config: &ConsumerConfig) -> Result<(), ApiError> {
    reject_if(
        !config.filter_subject.is_empty() && !config.filter_subjects.is_empty(),
        &errors::CONSUMER_DUPLICATE_FILTER_SUBJECTS,
    )?;
    reject_if(
        config.filter_subjects.iter().any(String::is_empty),
        &errors::CONSUMER_EMPTY_FILTER,
    )?;
    patterns::check_size(config.filters())?;
    // The size of the request bounds this work, so the meter is not read.
    let meter = Meter::default();
    let comparison = Comparison::new(&meter);
    let patterns = Patterns::from_indexed(config.filters());
    let filters: Vec<&[u8]> = config.filters().map(str::as_bytes).collect();
    for (filter, index) in filters.iter().zip(0..) {
        reject_if(!is_subject(filter), &invalid_config("invalid subject"))?;
        let covers_filter = |other: u32| {
            comparison.charge(filter)?;
            Ok(other != index && covers(filters[other as usize], filter))
        };
        reject_if(
            patterns.any_overlapping(filter, comparison, covers_filter)?,
            &errors::CONSUMER_OVERLAPPING_SUBJECT_FILTERS,
        )?;
    }
    Ok(())
}

fn is_subject(bytes: &[u8]) -> bool {
    !has_white_space(bytes) && Pattern::new(bytes).is_some()
}

/// Checks that the start option of the deliver policy is set, and that no other one is.
fn check_start(config: &ConsumerConfig) -> Result<(), ApiError> {
    let policy = config.deliver_policy;
    let name = match policy {
        DeliverPolicy::All => "all",
        DeliverPolicy::Last => "last",
        DeliverPolicy::LastPerSubject => "last per subject",
        DeliverPolicy::New => "new",
        DeliverPolicy::ByStartSequence => "by start sequence",
        DeliverPolicy::ByStartTime => "by start time",
    };
    let has_sequence = config.opt_start_seq != 0;
    let has_time = config.opt_start_time.is_some();
    let is_unfiltered = config.filters().next().is_none();

    let mistake = match (policy, has_sequence, has_time) {
        (DeliverPolicy::ByStartSequence, false, _) => "start sequence is not set",
        (DeliverPolicy::ByStartTime, _, false) => "start time is not set",
        (DeliverPolicy::ByStartSequence, true, false)
        | (DeliverPolicy::ByStartTime, false, true) => return Ok(()),
        // nats-server's text for this policy repeats a word.
        (DeliverPolicy::ByStartTime, true, true) => "start start sequence is also set",
        (DeliverPolicy::ByStartSequence, true, true) | (_, false, true) => "start time is also set",
        (_, true, _) => "start sequence is also set",
        (DeliverPolicy::LastPerSubject, ..) if is_unfiltered => "filter subject is not set",
        (_, false, false) => return Ok(()),
    };
    let text = format!("consumer delivery policy is deliver {name}, but optional {mistake}");
    Err(errors::CONSUMER_INVALID_POLICY.with(text))
}

fn check_priorities(config: &ConsumerConfig) -> Result<(), ApiError> {
    if config.priority_policy == PriorityPolicy::None {
        reject_if(
            !config.priority_groups.is_empty(),
            &errors::CONSUMER_PRIORITY_GROUP_WITH_POLICY_NONE,
        )?;
        return reject_if(
            config.priority_timeout > Nanos::ZERO,
            &errors::CONSUMER_PINNED_TTL_WITHOUT_PRIORITY_POLICY,
        );
    }
    reject_if(config.is_push(), &errors::CONSUMER_PUSH_WITH_PRIORITY_GROUP)?;
    reject_if(
        config.priority_groups.is_empty(),
        &errors::CONSUMER_PRIORITY_POLICY_WITHOUT_GROUP,
    )?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/_=-".contains(&byte);
    for group in &config.priority_groups {
        reject_if(group.is_empty(), &errors::CONSUMER_EMPTY_GROUP_NAME)?;
        reject_if(
            group.len() > GROUP_NAME_BYTES_MAX || !group.bytes().all(is_allowed),
            &errors::CONSUMER_INVALID_GROUP_NAME,
        )?;
    }
    Ok(())
}
