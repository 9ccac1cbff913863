//! Rules for updating the configuration of an existing consumer. *Control path.*

use super::ConsumerConfig;
use super::checks::check_backoff;
use crate::errors::{self, ApiError};

/// The prefix of server-maintained metadata. Clients echo it back, but it is not part of their
/// request.
const SERVER_METADATA_PREFIX: &str = "_nats.";

/// Whether two configurations, with defaults filled in, describe the same consumer.
pub fn is_same(left: &ConsumerConfig, right: &ConsumerConfig) -> bool {
    let without_server_keys = |config: &ConsumerConfig| {
        let mut metadata = config.metadata.clone();
        metadata.retain(|key, _| !key.starts_with(SERVER_METADATA_PREFIX));
        ConsumerConfig {
            metadata,
            ..config.clone()
        }
    };
    left == right || without_server_keys(left) == without_server_keys(right)
}

/// Checks whether `new` may replace `old`. Both have their defaults filled in. `has_subscriber`
/// says whether the old deliver subject still has a subscriber.
///
/// # Errors
/// Reports the first changed field that is immutable.
pub fn update(
    old: &ConsumerConfig,
    new: &ConsumerConfig,
    has_subscriber: bool,
) -> Result<(), ApiError> {
    let immutable_fields = [
        ("deliver policy", old.deliver_policy != new.deliver_policy),
        ("storage type", old.mem_storage != new.mem_storage),
        ("direct", old.direct != new.direct),
        ("sourcing", old.sourcing != new.sourcing),
        ("start sequence", old.opt_start_seq != new.opt_start_seq),
        ("start time", old.opt_start_time != new.opt_start_time),
        ("ack policy", old.ack_policy != new.ack_policy),
        ("replay policy", old.replay_policy != new.replay_policy),
        ("heart beats", old.idle_heartbeat != new.idle_heartbeat),
        ("flow control", old.flow_control != new.flow_control),
    ];
    for (field, has_changed) in immutable_fields {
        if has_changed {
            return Err(errors::CONSUMER_CREATE.with(format_args!("{field} can not be updated")));
        }
    }

    if !old.is_push() && new.is_push() {
        return Err(errors::CONSUMER_CREATE.with("can not update pull consumer to push based"));
    }
    if old.is_push() && !new.is_push() {
        return Err(errors::CONSUMER_CREATE.with("can not update push consumer to pull based"));
    }
    if old.deliver_subject != new.deliver_subject && has_subscriber {
        return Err(errors::CONSUMER_NAME_IN_USE);
    }
    if old.max_waiting != new.max_waiting {
        return Err(errors::CONSUMER_CREATE.with("max waiting can not be updated"));
    }

    super::key_order::check_update(old, new)?;
    check_backoff(new)
}
