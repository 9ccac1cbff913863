//! Rules for updating the configuration of an existing consumer. *Control path.*

use super::ConsumerConfig;
use super::checks::check_backoff;
use crate::errors::{self, ApiError};

/// The prefix of server-maintained metadata. Clients echo it back, but it is not part of their
/// request.
const SERVERS_METADATA: &str = "_nats.";

/// Whether two configurations, with defaults filled in, describe the same consumer.
pub fn is_same(one: &ConsumerConfig, other: &ConsumerConfig) -> bool {
    let clients = |config: &ConsumerConfig| {
        let mut metadata = config.metadata.clone();
        metadata.retain(|key, _| !key.starts_with(SERVERS_METADATA));
        ConsumerConfig {
            metadata,
            ..config.clone()
        }
    };
    one == other || clients(one) == clients(other)
}

/// Checks whether `new` may replace `old`. Both have their defaults filled in. `is_heard` says
/// whether the old deliver subject still has a subscriber.
///
/// # Errors
/// Reports the first changed field that is immutable.
pub fn update(old: &ConsumerConfig, new: &ConsumerConfig, is_heard: bool) -> Result<(), ApiError> {
    for (differs, text) in [
        (
            old.deliver_policy != new.deliver_policy,
            "deliver policy can not be updated",
        ),
        (
            old.mem_storage != new.mem_storage,
            "storage type can not be updated",
        ),
        (old.direct != new.direct, "direct can not be updated"),
        (old.sourcing != new.sourcing, "sourcing can not be updated"),
        (
            old.opt_start_seq != new.opt_start_seq,
            "start sequence can not be updated",
        ),
        (
            old.opt_start_time != new.opt_start_time,
            "start time can not be updated",
        ),
        (
            old.ack_policy != new.ack_policy,
            "ack policy can not be updated",
        ),
        (
            old.replay_policy != new.replay_policy,
            "replay policy can not be updated",
        ),
        (
            old.idle_heartbeat != new.idle_heartbeat,
            "heart beats can not be updated",
        ),
        (
            old.flow_control != new.flow_control,
            "flow control can not be updated",
        ),
        (
            !old.is_push() && new.is_push(),
            "can not update pull consumer to push based",
        ),
        (
            old.is_push() && !new.is_push(),
            "can not update push consumer to pull based",
        ),
    ] {
        if differs {
            return Err(errors::CONSUMER_CREATE.with(text));
        }
    }
    if old.deliver_subject != new.deliver_subject && is_heard {
        return Err(errors::CONSUMER_NAME_IN_USE);
    }
    if old.max_waiting != new.max_waiting {
        return Err(errors::CONSUMER_CREATE.with("max waiting can not be updated"));
    }
    super::key_order::check_update(old, new)?;
    check_backoff(new)
}
