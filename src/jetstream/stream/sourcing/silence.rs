//! Handles a feed whose consumer has gone silent. A feed copies messages from one origin, the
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
//!
//! A consumer is durable if the origin has work queue or interest retention, or if the
//! configuration names a `consumer`. A message that takes longer than the first silence and probe
//! timeouts together (70 s) is then sent more than once.
//!
//! The timeout is 5 to 40 s for an ephemeral consumer, and 10 to 640 s for a durable one.

use super::Sourcing;
use super::consumer_request::{is_token, new_inbox};
use super::feed::{Feed, FeedPhase};
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The initial timeout, which is five heartbeats.
const INITIAL_SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SILENCE_TIMEOUT: Duration = Duration::from_secs(40);
const INITIAL_DURABLE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_DURABLE_TIMEOUT: Duration = Duration::from_secs(640);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// This long after the first probe, a missing response is reported as an error.
const PROBE_ERROR_DELAY: Duration = Duration::from_secs(10);
/// The feed waits for a probe's response for this multiple of the silence timeout.
const PROBE_TIMEOUT_FACTOR: u32 = 6;
/// How often a delivery that the stream has not accepted is retried. After `STUCK_TIMEOUT` without
/// progress, the feed drops its queue and reconnects.
pub(super) const STORE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);

impl Feed {
    fn silence_timeout(&mut self) -> Duration {
        let factor = 1 << self.silence_count.min(8);
        if self.reading().is_durable {
            (INITIAL_DURABLE_TIMEOUT * factor).min(MAX_DURABLE_TIMEOUT)
        } else {
            (INITIAL_SILENCE_TIMEOUT * factor).min(MAX_SILENCE_TIMEOUT)
        }
    }

    fn silence_deadline(&mut self, now: MonoTime) -> MonoTime {
        self.last_contact_at
            .unwrap_or(now)
            .after(self.silence_timeout())
    }
}

impl Sourcing {
    /// Handles the timer of a feed in the `Reading` phase.
    pub(super) fn handle_reading_timeout(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let now = stream.time.now;
        let silence_deadline = feed.silence_deadline(now);
        let probe_timeout =
            (feed.silence_timeout() * PROBE_TIMEOUT_FACTOR).min(MAX_DURABLE_TIMEOUT);
        let reading = feed.reading();

        if !reading.queue.is_empty() {
            let stuck_deadline = reading.stuck_since.after(STUCK_TIMEOUT);
            return if stuck_deadline <= now {
                self.retry(stream, id)
            } else {
                self.set_timer(id, stuck_deadline.min(now.after(STORE_RETRY_INTERVAL)))
            };
        }

        if silence_deadline > now {
            return self.set_timer(id, silence_deadline);
        }

        let probed_for = now.since(silence_deadline);
        if reading.is_durable && probed_for < probe_timeout && is_token(&reading.consumer) {
            if probed_for >= PROBE_ERROR_DELAY {
                let error = feed.setup_error("the origin does not answer");
                self.report_error(id, error);
            }
            return self.probe(stream, id);
        }
        self.replace_consumer(stream, id);
    }

    fn probe(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let consumer = feed.reading().consumer.clone();
        let path = format!("CONSUMER.INFO.{}.{consumer}", feed.source.name);
        let inbox = &mut feed.reading().probe;
        let reply = inbox.get_or_insert_with(|| new_inbox(stream)).clone();

        let request = feed.api_request(&path, reply);
        self.send_request(id, request);
        self.set_timer(id, stream.time.now.after(PROBE_INTERVAL));
    }

    /// Handles the response to a probe. The content is irrelevant: its arrival proves that nothing
    /// that the consumer sent earlier is still in transit.
    pub(super) fn handle_probe_response(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        let now = stream.time.now;
        if let Some(reading) = &feed.reading
            && reading.probe.is_some()
            && feed.silence_deadline(now) <= now
        {
            self.replace_consumer(stream, id);
        }
    }

    fn replace_consumer(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        if !feed.reading().has_progressed {
            feed.silence_count = feed.silence_count.saturating_add(1);
        }
        if feed.reading().is_durable {
            self.retry(stream, id)
        } else {
            self.request_consumer(stream, id, None)
        }
    }

    /// Keeps a consumer that was silent, but has sent something before its replacement arrived.
    #[cold]
    pub(super) fn keep_reading(&mut self, stream: &Core, id: FeedId) {
        self.end_request(id);
        let feed = self.feed(id);
        feed.phase = FeedPhase::Reading;
        feed.silence_count = feed.silence_count.saturating_add(1);
        self.set_timer(id, stream.time.now);
    }
}
