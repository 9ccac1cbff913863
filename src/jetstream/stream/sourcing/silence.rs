//! What a feed does when its consumer goes silent. A feed copies messages from one origin, the
//! upstream stream of a mirror or source. *Control path.*
//!
//! On a slow link, heartbeats queue behind a large message, or behind the messages of other
//! streams. A feed therefore cannot distinguish a lost consumer from a slow link, and a wrong guess
//! must lose nothing.
//!
//! - For an ephemeral consumer, the feed requests a replacement, and keeps reading in the meantime.
//!   The response arrives after everything that is in transit. If a message from the old consumer
//!   arrives first, that consumer is kept, and the new one expires without having sent anything.
//! - Requesting a replacement would rewind a durable consumer to its last ack. Such a consumer
//!   resumes by itself after an outage, so the feed only probes it, by requesting its info. Any
//!   response that arrives while the consumer is still silent proves that nothing is in transit,
//!   and the feed then requests a replacement. Exports and permissions may block probes, so it also
//!   does that after a long timeout.
//! - Each silence that a slow link can explain doubles the timeout, until the feed has caught up.

use super::Sourcing;
use super::consumer_request::{is_token, random_token};
use super::feed::{Feed, Phase};
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::{OutboundMessage, StreamEffect, StreamSubscription};
use std::time::Duration;
use trunkline_base::clock::Now;

/// The initial timeout, which is five heartbeats.
const SILENCE_FIRST: Duration = Duration::from_secs(5);
const SILENCE_MAX: Duration = Duration::from_secs(40);
const DURABLE_SILENCE_FIRST: Duration = Duration::from_secs(10);
const DURABLE_SILENCE_MAX: Duration = Duration::from_secs(640);
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// This long after the first probe, a missing response is reported as an error.
const PROBED_QUIETLY_FOR: Duration = Duration::from_secs(10);
/// The feed waits for a probe's response for this multiple of the silence timeout.
const PROBED_SILENCES: u32 = 6;
/// How often a delivery that the stream has not accepted is retried. After `STUCK_TIMEOUT` without
/// progress, the feed drops its queue and reconnects.
pub(super) const TRY_EVERY: Duration = Duration::from_millis(100);
const STUCK_MAX: Duration = Duration::from_secs(10);

impl Feed {
    fn silence_max(&mut self) -> Duration {
        let factor = 1 << self.silences.min(8);
        if self.reading().is_durable {
            (DURABLE_SILENCE_FIRST * factor).min(DURABLE_SILENCE_MAX)
        } else {
            (SILENCE_FIRST * factor).min(SILENCE_MAX)
        }
    }

    fn silent_at(&mut self, now: Now) -> Now {
        self.heard_at.unwrap_or(now).after(self.silence_max())
    }
}

impl Sourcing {
    /// Handles the timer of a feed in the `Reading` phase.
    pub(super) fn watch(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let now = stream.time.now;
        let silent_at = feed.silent_at(now);
        let probed_max = (feed.silence_max() * PROBED_SILENCES).min(DURABLE_SILENCE_MAX);
        let reading = feed.reading();
        if !reading.queue.is_empty() {
            let given_up_at = reading.stuck_since.after(STUCK_MAX);
            return if given_up_at <= now {
                self.retry(stream, id)
            } else {
                self.wake_at(id, given_up_at.min(now.after(TRY_EVERY)))
            };
        }
        if silent_at > now {
            return self.wake_at(id, silent_at);
        }
        let probed_for = now.since(silent_at);
        if reading.is_durable && probed_for < probed_max && is_token(&reading.consumer) {
            if probed_for >= PROBED_QUIETLY_FOR {
                let error = feed.failure("the origin does not answer");
                self.report_error(id, error);
            }
            return self.probe(stream, id);
        }
        self.replace_consumer(stream, id);
    }

    fn probe(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let consumer = feed.reading().consumer.clone();
        let request = format!("CONSUMER.INFO.{}.{consumer}", feed.source.name);
        let new = || format!("$JSC.R.{}", random_token(&mut stream.random));
        let reply = feed.reading().probe.get_or_insert_with(new).clone();
        let ask = OutboundMessage {
            to: feed.source.api_subject(&request).into_bytes(),
            reply: reply.clone(),
            is_for_origin: true,
            ..OutboundMessage::default()
        };
        self.effects.extend([
            StreamEffect::Listen(StreamSubscription::FeedAnswers(id), Some(reply)),
            StreamEffect::Send(ask),
        ]);
        self.wake_at(id, stream.time.now.after(PROBE_EVERY));
    }

    /// Handles the response to a probe. The content is irrelevant: its arrival proves that nothing
    /// that the consumer sent earlier is still in transit.
    pub(super) fn handle_probe_response(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let now = stream.time.now;
        let has_probed = feed.reading.as_ref().is_some_and(|it| it.probe.is_some());
        if has_probed && feed.silent_at(now) <= now {
            self.replace_consumer(stream, id);
        }
    }

    fn replace_consumer(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let reading = feed.reading();
        let is_durable = reading.is_durable;
        let is_in_vain = !reading.has_progressed;
        feed.silences = feed.silences.saturating_add(is_in_vain.into());
        if is_durable {
            self.retry(stream, id)
        } else {
            self.ask(stream, id, None)
        }
    }

    /// Keeps a consumer that was silent, but has sent something before its replacement arrived.
    #[cold]
    pub(super) fn keep_reading(&mut self, stream: &Core, id: FeedId) {
        self.end_request(id);
        let feed = self.feed(id);
        (feed.phase, feed.silences) = (Phase::Reading, feed.silences.saturating_add(1));
        self.wake_at(id, stream.time.now);
    }
}
