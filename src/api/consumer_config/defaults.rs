//! Default values for the fields that a consumer configuration omits. *Control path.*

use super::{AckPolicy, ConfigContext, ConsumerConfig, PriorityPolicy};
use crate::errors::{ApiError, PEDANTIC};
use crate::json::Nanos;

const DEFAULT_MAX_WAITING: i64 = 512;
const DEFAULT_MAX_ACK_PENDING: i64 = 1_000;
const DEFAULT_ACK_WAIT: Nanos = Nanos::from_secs(30);
pub(super) const DEFAULT_INACTIVE_THRESHOLD: Nanos = Nanos::from_secs(5);
const DEFAULT_PIN_TIMEOUT: Nanos = Nanos::from_secs(120);

/// The heartbeat interval of consumers with the flow control ack policy. Mirrors and sources on
/// other servers rely on this value.
pub(super) const SOURCE_HEARTBEAT: Nanos = Nanos::from_secs(1);

/// Fills in the defaults of `config`. A pedantic request is rejected if one of its values would
/// have to be overridden.
///
/// # Errors
/// Only pedantic requests can fail.
pub fn fill_defaults(
    config: &mut ConsumerConfig,
    context: &ConfigContext<'_>,
    pedantic: bool,
) -> Result<(), ApiError> {
    let reject_if_pedantic = |contradicts: bool, text: &str| {
        if pedantic && contradicts {
            Err(PEDANTIC.with(text))
        } else {
            Ok(())
        }
    };
    reject_if_pedantic(config.max_deliver < -1, "max_deliver must be set to -1")?;
    if config.max_deliver <= 0 {
        config.max_deliver = -1;
    }
    reject_if_pedantic(config.max_waiting < 0, "max_waiting must not be negative")?;
    reject_if_pedantic(
        config.max_ack_pending < -1,
        "max_ack_pending must be set to -1",
    )?;
    config.max_ack_pending = config.max_ack_pending.max(-1);
    reject_if_pedantic(config.max_batch < 0, "max_batch must not be negative")?;
    let is_negative = |nanos: Nanos| nanos < Nanos::ZERO;
    reject_if_pedantic(
        is_negative(config.max_expires),
        "max_expires must not be negative",
    )?;
    reject_if_pedantic(config.max_bytes < 0, "max_bytes must not be negative")?;
    reject_if_pedantic(
        is_negative(config.idle_heartbeat),
        "idle_heartbeat must not be negative",
    )?;
    reject_if_pedantic(
        is_negative(config.inactive_threshold),
        "inactive_threshold must not be negative",
    )?;
    reject_if_pedantic(
        is_negative(config.priority_timeout),
        "priority_timeout must not be negative",
    )?;
    for number in [
        &mut config.max_waiting,
        &mut config.max_batch,
        &mut config.max_bytes,
    ] {
        *number = (*number).max(0);
    }
    for nanos in [
        &mut config.max_expires,
        &mut config.idle_heartbeat,
        &mut config.inactive_threshold,
        &mut config.priority_timeout,
    ] {
        *nanos = (*nanos).max(Nanos::ZERO);
    }

    if !config.is_push() && config.max_waiting == 0 {
        config.max_waiting = DEFAULT_MAX_WAITING;
    }
    let waits_for_acks = matches!(config.ack_policy, AckPolicy::Explicit | AckPolicy::All);
    if config.ack_wait == Nanos::ZERO && waits_for_acks {
        config.ack_wait = DEFAULT_ACK_WAIT;
    }
    if let Some(first) = config.backoff.first() {
        let text = "first backoff value has to equal batch AckWait";
        reject_if_pedantic(config.ack_wait != *first, text)?;
        config.ack_wait = *first;
    }
    fill_in_limits(config, context, reject_if_pedantic)?;
    if config.priority_policy == PriorityPolicy::PinnedClient
        && config.priority_timeout == Nanos::ZERO
    {
        config.priority_timeout = DEFAULT_PIN_TIMEOUT;
    }
    if config.ack_policy == AckPolicy::FlowControl && !pedantic {
        config.flow_control = true;
        config.idle_heartbeat = SOURCE_HEARTBEAT;
    }
    Ok(())
}

/// Applies the limits of the stream, the account or the server as defaults.
fn fill_in_limits(
    config: &mut ConsumerConfig,
    context: &ConfigContext<'_>,
    reject_if_pedantic: impl Fn(bool, &str) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let stream_limits = &context.stream.consumer_limits;

    // The consumer of a mirror or source may use no acks. It must not inherit `max_ack_pending`,
    // which is rejected without acks.
    let is_source_without_acks = !config.serves_clients() && config.ack_policy == AckPolicy::None;
    if config.max_ack_pending == 0 && !is_source_without_acks {
        let text = "max_ack_pending must be set if it's configured in stream limits";
        reject_if_pedantic(stream_limits.max_ack_pending > 0, text)?;
        config.max_ack_pending = stream_limits.max_ack_pending;
    }

    if config.inactive_threshold == Nanos::ZERO {
        let text = "inactive_threshold must be set if it's configured in stream limits";
        reject_if_pedantic(stream_limits.inactive_threshold > Nanos::ZERO, text)?;
        config.inactive_threshold = stream_limits.inactive_threshold;
    }
    if config.inactive_threshold == Nanos::ZERO && !config.is_durable() {
        config.inactive_threshold = DEFAULT_INACTIVE_THRESHOLD;
    }

    if config.max_ack_pending == 0 && config.ack_policy != AckPolicy::None {
        let limits = [context.max_ack_pending, context.account.max_ack_pending];
        let limits = limits.into_iter().filter(|limit| *limit > 0);
        config.max_ack_pending = limits.fold(DEFAULT_MAX_ACK_PENDING, i64::min);
    }

    // -1 asks for no limit, and gets the highest value that the limits allow.
    if config.max_ack_pending == -1 && config.ack_policy != AckPolicy::None {
        let limits = [
            context.max_ack_pending,
            context.account.max_ack_pending,
            stream_limits.max_ack_pending,
        ];
        if let Some(limit) = limits.into_iter().filter(|limit| *limit > 0).min() {
            reject_if_pedantic(true, "max_ack_pending must not be -1 if it is limited")?;
            config.max_ack_pending = limit;
        }
    }

    if !config.is_push() && config.max_batch == 0 && context.max_request_batch > 0 {
        let text = "max_request_batch must be set if it's JetStream limits are set";
        reject_if_pedantic(true, text)?;
        config.max_batch = context.max_request_batch;
    }
    Ok(())
}
