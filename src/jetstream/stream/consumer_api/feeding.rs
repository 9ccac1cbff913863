//! Consumers that feed a mirror or a source, of any brand of server. *Control path.*

use super::ConsumerRequests;
use crate::config::Retention;
use crate::consumer::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use crate::errors::{self, ApiError};
use crate::json::{self, Nanos, Time, UnknownFields};
use crate::stream::Request;
use crate::stream::saved::Created;
use crate::stream::sourcing::{IDENTITY, Mark, SOURCE_PREFIX, identity_of};
use trunkline_protocols::protocol::headers;

/// The identity that a request expects of the stream. Empty: it only wants to learn it.
pub(super) fn expected_identity<'a>(request: &Request<'a>) -> Option<&'a [u8]> {
    let mut all = headers::iter(request.headers);
    all.find_map(|(name, value)| (name == IDENTITY.as_bytes()).then_some(value))
}

/// The definition of a source's consumer without its first sequence, for a stream that starts again
/// empty. `None` if the definition stays as it is. That of a mirror does: a mirror cannot store
/// earlier sequences, and must not acknowledge them.
pub(super) fn without_start(name: &str, definition: &[u8]) -> Option<Vec<u8>> {
    if !name.starts_with(SOURCE_PREFIX) {
        return None;
    }
    let mut own: Created<ConsumerConfig> = json::read(definition, UnknownFields::Ignore).ok()?;
    if !own.config.sourcing || own.config.deliver_policy != DeliverPolicy::ByStartSequence {
        return None;
    }
    own.config.deliver_policy = DeliverPolicy::All;
    own.config.opt_start_seq = 0;
    Some(json::write(&own))
}

/// The headers of an answer that tells the identity of the stream.
pub(super) fn identity_headers(created: Time) -> Vec<u8> {
    headers::with(b"", IDENTITY, identity_of(created).as_bytes())
}

impl ConsumerRequests<'_> {
    /// Turns what a feed asks for into what suits the stream. One that removes delivered messages
    /// needs acks, and a consumer that lasts.
    pub(super) fn fit_feeding(
        &mut self,
        request: &Request<'_>,
        config: &mut ConsumerConfig,
    ) -> Result<(), ApiError> {
        let own = identity_of(self.core.created);
        let is_another = |it: &[u8]| !it.is_empty() && it != own.as_bytes();
        if expected_identity(request).is_some_and(is_another) || self.has_started_again(request) {
            return Err(errors::STREAM_IDENTITY_MISMATCH.with(own));
        }
        if config.direct && config.sourcing && !config.name.is_empty() {
            if self.core.config.retention == Retention::Limits {
                config.name += &format!("-{}", self.core.consumers.new_name(&mut self.core.random));
            } else {
                (config.direct, config.durable) = (false, config.name.clone());
                config.ack_policy = AckPolicy::FlowControl;
                config.max_deliver = 0;
                config.ack_wait = Nanos::ZERO;
                config.inactive_threshold = Nanos::ZERO;
            }
        }
        let threshold_max = self.core.config.consumer_limits.inactive_threshold;
        if threshold_max > Nanos::ZERO {
            // No user could make the feed ask for less.
            config.inactive_threshold = config.inactive_threshold.min(threshold_max);
        }
        let existing = self.core.consumers.get(&config.name).map(|it| it.config());
        if let Some(old) = existing.filter(|_| config.sourcing && config.is_durable()) {
            // It goes on behind its last ack.
            config.deliver_policy = old.deliver_policy;
            config.opt_start_seq = old.opt_start_seq;
            config.opt_start_time = old.opt_start_time;
        }
        Ok(())
    }

    /// Whether the stream has started again empty since the feed has last copied from it.
    fn has_started_again(&self, request: &Request<'_>) -> bool {
        // As in nats-server, a mirror goes on at its next sequence in a stream that was made anew.
        let is_of_source = expected_identity(request).is_some();
        let mark = Mark::among(request.headers);
        let mark = mark.filter(|it| is_of_source || !it.is_before(self.core.created));
        mark.is_some_and(|it| {
            it.is_outdated_by(&self.core.state(), self.core.config.mirror.is_some())
        })
    }

    /// A feed asks again for its consumer, so it lacks all that it has not acknowledged.
    pub(super) fn rewind_feeding(&mut self, name: &str) {
        let time = self.core.time;
        self.core
            .tell_consumer(name, time, |consumer, log, outputs| {
                if let Ok(Some(next)) = consumer.place_after_reset(None, log) {
                    consumer.reset(next, time);
                    consumer.note(log, outputs);
                }
            });
    }
}
