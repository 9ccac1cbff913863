//! Checks of names and limits that involve all consumers of a stream. *Control path.*

use super::Consumers;
use crate::config::ConsumerLimits;
use crate::consumer::Consumer;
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
        let threshold = new.inactive_threshold;
        let pending = new.max_ack_pending;
        let has_threshold = threshold > Nanos::ZERO && threshold != old.inactive_threshold;
        let has_pending = pending > 0 && pending != old.max_ack_pending;
        if !has_threshold && !has_pending {
            return Ok(());
        }
        let is_beyond = |consumer: &&Consumer| {
            let config = consumer.config();
            let exceeds = (threshold > Nanos::ZERO && config.inactive_threshold > threshold)
                || (pending > 0 && config.max_ack_pending > pending);
            // The user did not create the consumer of a mirror or source, and cannot change it, so
            // it is exempt.
            exceeds && config.is_worker()
        };
        let beyond: Vec<&str> = self.iter().filter(is_beyond).map(Consumer::name).collect();
        if beyond.is_empty() {
            return Ok(());
        }
        let names = beyond.join(", ");
        let text = format_args!("change to limits violates consumers: {names}");
        Err(errors::STREAM_UPDATE.with(text))
    }

    /// Generates an unused consumer name.
    pub(in crate::stream) fn new_name(&self, names: &mut Secrets) -> String {
        loop {
            let mut name = names.name();
            name.truncate(NAME_LENGTH);
            if self.get(&name).is_none() {
                return name;
            }
        }
    }
}
