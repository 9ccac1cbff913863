//! Consumers that serve a *feed*: another stream's mirror or source, which may run on Trunkline or
//! on nats-server. *Control path.*
//!
//! The stream's limits do not reject such a consumer: it is exempt from `max_consumers`, and its
//! inactive threshold is clamped to the one in `consumer_limits`.

use super::ConsumerRequests;
use crate::config::Retention;
use crate::consumer::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use crate::errors::{self, ApiError};
use crate::json::{self, Nanos, Time, UnknownFields};
use crate::stream::Request;
use crate::stream::admission::NotAccepted;
use crate::stream::headers::header_value;
use crate::stream::saved::Created;
use crate::stream::sourcing::{CopyMark, IDENTITY_HEADER, SOURCE_PREFIX, identity_of};
use trunkline_protocols::protocol::headers;

/// Returns the stream identity that a request expects. The identity is derived from the stream's
/// creation time. An empty value expects none, and only asks the stream to report it.
pub(super) fn expected_identity<'a>(request: &Request<'a>) -> Option<&'a [u8]> {
    header_value(request.headers, IDENTITY_HEADER)
}

/// Removes the start sequence from the definition of a source's consumer, for a stream that
/// restarts empty. Returns `None` if the definition is unchanged. The definition of a mirror's
/// consumer is never changed, because a mirror cannot store earlier sequences, and must not
/// acknowledge them.
pub(super) fn without_start(name: &str, definition: &[u8]) -> Option<Vec<u8>> {
    if !name.starts_with(SOURCE_PREFIX) {
        return None;
    }
    let mut created: Created<ConsumerConfig> =
        json::read(definition, UnknownFields::Ignore).ok()?;
    if !created.config.sourcing || created.config.deliver_policy != DeliverPolicy::ByStartSequence {
        return None;
    }

    created.config.deliver_policy = DeliverPolicy::All;
    created.config.opt_start_seq = 0;
    Some(json::write(&created))
}

/// Builds the response headers that report the stream's identity.
pub(super) fn identity_headers(created: Time) -> Vec<u8> {
    headers::with(b"", IDENTITY_HEADER, identity_of(created).as_bytes())
}

impl ConsumerRequests<'_> {
    /// Adapts the consumer that a feed requests to this stream. A stream that removes consumed
    /// messages needs acks and a durable consumer.
    pub(super) fn adapt_feed_consumer(
        &mut self,
        request: &Request<'_>,
        config: &mut ConsumerConfig,
    ) -> Result<(), ApiError> {
        let identity = identity_of(self.core.created);
        let expected = expected_identity(request).unwrap_or_default();
        let is_other_stream = !expected.is_empty()
            && expected != identity.as_bytes()
            && !self.has_last_copied(request)?;
        if is_other_stream || self.has_restarted_empty(request) {
            return Err(errors::STREAM_IDENTITY_MISMATCH.with(identity));
        }

        if config.direct && config.sourcing && !config.name.is_empty() {
            if self.core.config.retention == Retention::Limits {
                config.name += &format!("-{}", self.core.consumers.new_name(&mut self.core.random));
            } else {
                config.direct = false;
                config.durable = config.name.clone();
                config.ack_policy = AckPolicy::FlowControl;
                config.max_deliver = 0;
                config.ack_wait = Nanos::ZERO;
                config.inactive_threshold = Nanos::ZERO;
            }
        }

        let max_threshold = self.core.config.consumer_limits.inactive_threshold;
        if max_threshold > Nanos::ZERO {
            // Clamp the value, because a user has no way to make the feed ask for less.
            config.inactive_threshold = config.inactive_threshold.min(max_threshold);
        }

        if config.sourcing
            && config.is_durable()
            && let Some(existing) = self.core.consumers.get(&config.name)
        {
            // The existing consumer resumes after its last ack.
            config.deliver_policy = existing.config().deliver_policy;
            config.opt_start_seq = existing.config().opt_start_seq;
            config.opt_start_time = existing.config().opt_start_time;
        }
        Ok(())
    }

    /// Whether the stream has what the feed has copied. A stream that was restored from a backup
    /// has a new identity, but may have the same history.
    fn has_last_copied(&self, request: &Request<'_>) -> Result<bool, ApiError> {
        let Some(mark) = CopyMark::from_headers(request.headers) else {
            return Ok(false);
        };
        // The feed repeats a failed request.
        mark.is_continued_by(self.core)
            .map_err(|read| NotAccepted::from(read).into_error())
    }

    /// Whether the stream has restarted empty since the feed last copied from it.
    fn has_restarted_empty(&self, request: &Request<'_>) -> bool {
        let Some(mark) = CopyMark::from_headers(request.headers) else {
            return false;
        };
        // As in nats-server, a mirror resumes at its next sequence if the stream was recreated.
        let is_source = expected_identity(request).is_some();
        (is_source || !mark.is_before(self.core.created))
            && mark.is_outdated_by(&self.core.state(), self.core.config.mirror.is_some())
    }

    /// Rewinds a feed's consumer to its ack floor. A feed that requests its consumer again is
    /// missing everything that it has not acknowledged.
    pub(super) fn rewind_feed_consumer(&mut self, name: &str) {
        let time = self.core.time;
        self.core
            .with_consumer(name, time, |consumer, log, outputs| {
                if let Ok(Some(next)) = consumer.position_after_reset(None, log) {
                    consumer.reset(next, time);
                    consumer.save_progress(log, outputs);
                }
            });
    }
}
