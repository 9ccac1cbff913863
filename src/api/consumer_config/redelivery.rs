//! The metadata settings that control when a message is redelivered. *Control path.*

use super::{AckPolicy, ConsumerConfig};
use crate::config::extensions::{NAK_BACKOFF_KEY, REDELIVER_KEY, bool_setting, is_enabled};
use crate::errors::{ApiError, CONSUMER_INVALID_POLICY};
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;

/// Minimum grace period. The subscriptions of a closed connection must be gone from all servers by
/// then, or the redelivery could be routed to them.
const GRACE_MIN: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, Default)]
pub struct Redelivery {
    /// Whether a nak without a delay follows `backoff`.
    pub has_nak_backoff: bool,
    /// The delay between a client's disconnect and the redelivery of its unacknowledged messages.
    /// `None` if a disconnect causes no redelivery.
    pub grace: Option<Duration>,
}

impl Redelivery {
    pub fn from_config(config: &ConsumerConfig) -> Redelivery {
        let grace = match config.metadata.get(REDELIVER_KEY) {
            Some(text) if config.ack_policy == AckPolicy::Explicit => match &**text {
                "true" => Some(GRACE_MIN),
                text => parse_duration(text).map(|grace| grace.max(GRACE_MIN)),
            },
            _ => None,
        };
        Redelivery {
            has_nak_backoff: is_enabled(&config.metadata, NAK_BACKOFF_KEY)
                && !config.backoff.is_empty(),
            grace,
        }
    }
}

pub(super) fn check(config: &ConsumerConfig) -> Result<(), ApiError> {
    let settings = Redelivery::from_config(config);
    for (key, has_effect, rule) in [
        (
            NAK_BACKOFF_KEY,
            settings.has_nak_backoff,
            "must be \"true\" or \"false\", and needs a backoff",
        ),
        (
            REDELIVER_KEY,
            settings.grace.is_some(),
            "must be \"true\", \"false\" or a duration such as \"5s\", and needs explicit acks",
        ),
    ] {
        let is_off = bool_setting(&config.metadata, key) == Some(false);
        if config.metadata.contains_key(key) && !is_off && !has_effect {
            return Err(CONSUMER_INVALID_POLICY.with(format_args!("{key} {rule}")));
        }
    }
    Ok(())
}
