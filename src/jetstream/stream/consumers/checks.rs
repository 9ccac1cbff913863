//! Checks of names and limits that involve all consumers of a stream. *Control path.*

use super::Consumers;
use crate::config::ConsumerLimits;
use crate::errors::{self, ApiError};
use crate::json::Nanos;
use trunkline_base::secrets::Secrets;

/// The length of a generated consumer name.
const NAME_LENGTH: usize = 8;

impl Consumers {
    /// Checks that all consumers are within the stream's new consumer limits.
    pub(in crate::stream) fn check_limits(
        &self,
        old: &ConsumerLimits,
        new: &ConsumerLimits,
    ) -> Result<(), ApiError> {
        let max_threshold = new.inactive_threshold;
        let max_ack_pending = new.max_ack_pending;
        let threshold_changed =
            max_threshold > Nanos::ZERO && max_threshold != old.inactive_threshold;
        let pending_changed = max_ack_pending > 0 && max_ack_pending != old.max_ack_pending;
        if !threshold_changed && !pending_changed {
            return Ok(());
        }

        let mut violators = Vec::new();
        for consumer in self.iter() {
            let config = consumer.config();
            let exceeds = max_threshold > Nanos::ZERO && config.inactive_threshold > max_threshold
                || max_ack_pending > 0 && config.max_ack_pending > max_ack_pending;
            // The user did not create the consumer of a mirror or source, and cannot change it, so
            // it is exempt.
            if exceeds && config.serves_clients() {
                violators.push(consumer.name());
            }
        }
        if violators.is_empty() {
            return Ok(());
        }

        let names = violators.join(", ");
        let text = format_args!("change to limits violates consumers: {names}");
        Err(errors::STREAM_UPDATE.with(text))
    }

    /// Generates an unused consumer name.
    pub(in crate::stream) fn new_name(&self, random: &mut Secrets) -> String {
        loop {
            let mut name = random.next_name();
            name.truncate(NAME_LENGTH);
            if self.get(&name).is_none() {
                return name;
            }
        }
    }
}
