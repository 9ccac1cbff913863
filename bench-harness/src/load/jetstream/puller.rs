//! A pull consumer client. It requests messages, verifies them, and acknowledges them if the
//! scenario says so. *Hot path.*
//!
//! - In a fetch scenario, the client requests the next batch when the previous one is complete.
//! - In other scenarios, it requests more when half of the batch has arrived, like the client
//!   libraries, so the server always has a pending request.
//! - If a batch could make the connection a slow consumer, each request sets `max_bytes`, and only
//!   one is outstanding at a time.
//! - A consumer that fails over may silently drop its requests. So each request asks for idle
//!   heartbeats, and is retried if they stop.

use super::IN_FLIGHT_BYTES_MAX;
use super::config::consumer_name;
use super::reader::describe_status;
use crate::load::connection::MessageHandler;
use crate::load::counters::Counters;
use crate::load::subscriber::{Subscriber, SubscriberResult};
use crate::load::{Address, LoadError};
use crate::scenario::subjects::{SubjectNames, class_of_subscriber};
use crate::scenario::{JetStream, Scenario, Work};
use crate::wire::{Message, Wire};
use std::io::Write;

#[derive(Debug)]
pub(in crate::load) struct Puller {
    subscriber: Subscriber,
    /// The subject for pull requests.
    pull_subject: Vec<u8>,
    inbox: Vec<u8>,
    batch: u64,
    max_bytes: Option<u64>,
    is_fetch_mode: bool,
    is_acknowledging: bool,
    /// Set before the load starts, and from a failed request until the next tick.
    is_paused: bool,
    is_started: bool,
    /// When the consumer last sent a message or a status. 0 before its first message.
    last_received_ns: u64,
    /// Number of messages requested but not yet received.
    outstanding: u64,
    /// The bytes received for a request with `max_bytes`, as the server counts them.
    received_bytes: u64,
    requested_ns: u64,
    /// A status that no further request can overcome.
    refusal: Option<String>,
}

impl Puller {
    pub(in crate::load) fn new<W: Wire>(
        scenario: &Scenario,
        jetstream: &JetStream,
        index: u32,
        names: &SubjectNames,
    ) -> Puller {
        let stream = &names.stream_of(class_of_subscriber(scenario, index)).stream;
        let consumer = consumer_name(jetstream, index);
        let batch = u64::from(jetstream.batch);
        let max_size = u64::from(scenario.size.max_bytes());
        let is_large = batch * max_size > IN_FLIGHT_BYTES_MAX;
        Puller {
            subscriber: Subscriber::new::<W>(scenario, index, names, 1),
            pull_subject: format!(
                "{}.CONSUMER.MSG.NEXT.{stream}.{consumer}",
                names.api_prefix()
            )
            .into_bytes(),
            inbox: names.inbox_of_subscriber(index).into_bytes(),
            batch,
            max_bytes: is_large.then_some(IN_FLIGHT_BYTES_MAX.max(max_size + ENVELOPE_BYTES_MAX)),
            is_fetch_mode: jetstream.work == Work::Fetch,
            is_acknowledging: jetstream.is_acknowledged(),
            is_paused: true,
            is_started: false,
            last_received_ns: 0,
            outstanding: 0,
            received_bytes: 0,
            requested_ns: 0,
            refusal: None,
        }
    }

    /// Allows [`request_more`](Self::request_more) to send pull requests.
    pub(in crate::load) fn start(&mut self) {
        self.is_started = true;
        self.is_paused = false;
    }

    /// Forgets the outstanding requests, which were lost with the connection.
    pub(in crate::load) fn reset_requests(&mut self) {
        self.outstanding = 0;
    }

    /// Abandons a request that has missed its heartbeats, and ends a pause. Returns `true` if the
    /// load has started and no request is outstanding, so that a new one must be sent.
    pub(in crate::load) fn tick(&mut self, now_ns: u64, counters: &mut Counters) -> bool {
        let idle_ns = now_ns.saturating_sub(self.last_received_ns.max(self.requested_ns));
        if self.outstanding > 0 && idle_ns > HEARTBEAT_TIMEOUT_NS {
            counters.counts.pull_retries += 1;
            self.outstanding = 0;
        }
        // Once the load has started, a pause lasts only until the next tick.
        self.is_paused &= !self.is_started;
        self.is_started && self.outstanding == 0
    }

    /// Sends a pull request if too few messages are outstanding.
    #[inline]
    pub(in crate::load) fn request_more<W: Wire>(
        &mut self,
        wire: &W,
        out: &mut Vec<u8>,
        now_ns: u64,
    ) {
        let is_one_at_a_time = self.is_fetch_mode || self.max_bytes.is_some();
        let low_water_mark = if is_one_at_a_time { 0 } else { self.batch / 2 };
        if self.outstanding > low_water_mark || self.is_paused {
            return;
        }
        let mut request = Vec::with_capacity(64);
        let count = self.batch - self.outstanding;
        write!(
            request,
            "{{\"batch\":{count},\"expires\":{EXPIRES_NS},\"idle_heartbeat\":{HEARTBEAT_NS}"
        )
        .expect("writing to a Vec cannot fail");
        if let Some(max_bytes) = self.max_bytes {
            write!(request, ",\"max_bytes\":{max_bytes}").expect("writing to a Vec cannot fail");
        }
        request.push(b'}');
        wire.publish(out, &self.pull_subject, Some(&self.inbox), &request);
        self.outstanding = self.batch;
        self.received_bytes = 0;
        self.requested_ns = now_ns;
    }

    /// Fails if the server has refused this client's requests for good.
    #[inline]
    pub(in crate::load) fn check_refusal(&mut self, address: &Address) -> Result<(), LoadError> {
        match self.refusal.take() {
            None => Ok(()),
            Some(message) => Err(LoadError::JetStream {
                address: address.clone(),
                request: String::from_utf8_lossy(&self.pull_subject).into_owned(),
                message,
            }),
        }
    }

    pub(in crate::load) fn finish(self) -> Option<SubscriberResult> {
        self.subscriber.finish()
    }

    /// Handles a status message: a heartbeat, or the end of a request, such as its expiry.
    fn handle_status(&mut self, status: &Message<'_>, now_ns: u64, counters: &mut Counters) {
        if status.header.starts_with(HEARTBEAT) {
            self.last_received_ns = now_ns;
            return;
        }
        // This status is for a request that was already completed by its last message. A newer
        // request is now outstanding.
        if status.header.starts_with(BATCH_COMPLETED) {
            return;
        }
        if REFUSALS.iter().any(|it| status.header.starts_with(it)) {
            self.refusal = Some(describe_status(status.header));
            self.is_paused = true;
        } else if status.header.starts_with(MAX_BYTES_REACHED) {
            self.complete_batch(now_ns, counters);
        } else if !status.header.starts_with(EXPIRED) {
            // Before its first response, the consumer may just not be known on this server yet.
            counters.counts.pull_retries += u64::from(self.last_received_ns > 0);
            self.is_paused = true;
        }
        self.outstanding = 0;
    }

    fn complete_batch(&mut self, now_ns: u64, counters: &mut Counters) {
        self.outstanding = 0;
        if self.is_fetch_mode {
            let elapsed_ns = now_ns.saturating_sub(self.requested_ns);
            // A fetch has no schedule, so its corrected latency equals its service latency.
            counters.record_latency(elapsed_ns, elapsed_ns);
        }
    }
}

impl<W: Wire> MessageHandler<W> for Puller {
    #[inline]
    fn on_message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        wire: &W,
        out: &mut Vec<u8>,
    ) {
        let Some(reply) = message.reply else {
            self.handle_status(message, now_ns, counters);
            self.request_more(wire, out, now_ns);
            return;
        };
        self.last_received_ns = now_ns;
        self.subscriber
            .on_message(message, now_ns, counters, wire, out);
        if self.is_acknowledging {
            wire.publish(out, reply, None, b"+ACK");
        }
        self.outstanding = self.outstanding.saturating_sub(1);
        let envelope_bytes = message.subject.len() + reply.len() + message.header.len();
        self.received_bytes += (envelope_bytes + message.payload.len()) as u64;
        // If a message brings the total to exactly `max_bytes`, the server ends the request without
        // a status.
        if self.outstanding == 0 || self.max_bytes == Some(self.received_bytes) {
            self.complete_batch(now_ns, counters);
        }
        self.request_more(wire, out, now_ns);
    }
}

/// Expiry of a pull request: the default of the client libraries.
const EXPIRES_NS: u64 = 30_000_000_000;
const HEARTBEAT_NS: u64 = 1_000_000_000;
/// After two missed heartbeats, the request is considered lost.
const HEARTBEAT_TIMEOUT_NS: u64 = HEARTBEAT_NS * 5 / 2;
/// Allowance for a message's subjects and headers, which also count toward `max_bytes`.
const ENVELOPE_BYTES_MAX: u64 = 8 << 10;
const HEARTBEAT: &[u8] = b"NATS/1.0 100";
const EXPIRED: &[u8] = b"NATS/1.0 408";
const BATCH_COMPLETED: &[u8] = b"NATS/1.0 409 Batch Completed";
const MAX_BYTES_REACHED: &[u8] = b"NATS/1.0 409 Message Size Exceeds MaxBytes";
const REFUSALS: [&[u8]; 3] = [
    b"NATS/1.0 400",
    b"NATS/1.0 409 Consumer Deleted",
    b"NATS/1.0 409 Exceeded MaxRequest",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Credentials;
    use crate::wire::nats::Nats;

    fn puller(work: Work) -> (Puller, Nats) {
        puller_of_size(work, 128)
    }

    fn puller_of_size(work: Work, size: u32) -> (Puller, Nats) {
        let jetstream = JetStream {
            work,
            batch: 4,
            ack: crate::scenario::Ack::Explicit,
            ..JetStream::default()
        };
        let scenario = Scenario {
            jetstream: Some(jetstream),
            size: crate::scenario::Size::Fixed(size),
            ..Scenario::default()
        };
        let names = SubjectNames::new(&scenario, "tag");
        let mut puller = Puller::new::<Nats>(&scenario, &jetstream, 0, &names);
        puller.start();
        (puller, Nats::new(&Credentials::default(), ""))
    }

    /// Returns the puller's output after it receives `messages` messages.
    fn sent(puller: &mut Puller, wire: &Nats, messages: u32) -> String {
        let mut out = Vec::new();
        let mut counters = Counters::new(true);
        for _ in 0..messages {
            let message = Message {
                subscription: Some(1),
                subject: b"tag.0.0",
                reply: Some(b"$JS.ACK.x"),
                header: &[],
                payload: b"",
                is_no_responders: false,
            };
            puller.on_message(&message, 0, &mut counters, wire, &mut out);
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn fetching_waits_for_the_whole_batch() {
        let (mut puller, wire) = puller(Work::Fetch);
        let mut out = Vec::new();
        puller.request_more(&wire, &mut out, 0);
        let first = String::from_utf8(out).unwrap();
        assert!(first.starts_with("PUB $JS.API.CONSUMER.MSG.NEXT.BENCH_tag_0.reader-0 "));
        assert!(first.contains("\"batch\":4,"), "{first}");
        assert_eq!(sent(&mut puller, &wire, 3).matches("MSG.NEXT").count(), 0);
        let last = sent(&mut puller, &wire, 1);
        assert!(last.starts_with("PUB $JS.ACK.x 4\r\n+ACK\r\nPUB $JS.API.CONSUMER.MSG.NEXT"));
    }

    #[test]
    fn consuming_asks_again_at_half_a_batch() {
        let (mut puller, wire) = puller(Work::Consume);
        puller.request_more(&wire, &mut Vec::new(), 0);
        assert!(!sent(&mut puller, &wire, 1).contains("MSG.NEXT"));
        assert!(sent(&mut puller, &wire, 1).contains("\"batch\":2,"));
        assert_eq!(puller.outstanding, 4);
    }

    fn asks_after_status(puller: &mut Puller, wire: &Nats, header: &[u8]) -> bool {
        let status = Message {
            subscription: Some(1),
            subject: b"inbox",
            reply: None,
            header,
            payload: b"",
            is_no_responders: false,
        };
        let mut out = Vec::new();
        puller.on_message(&status, 0, &mut Counters::new(true), wire, &mut out);
        !out.is_empty()
    }

    #[test]
    fn a_failed_or_silent_request_is_repeated_after_a_tick() {
        let (mut puller, wire) = puller(Work::Consume);
        let mut counters = Counters::new(false);
        puller.request_more(&wire, &mut Vec::new(), 0);
        assert!(!asks_after_status(&mut puller, &wire, HEARTBEAT));
        assert!(!puller.tick(HEARTBEAT_TIMEOUT_NS, &mut counters));
        assert!(puller.tick(HEARTBEAT_TIMEOUT_NS + 1, &mut counters));
        assert_eq!(counters.counts.pull_retries, 1);
        assert!(asks_after_status(&mut puller, &wire, EXPIRED));
        let failover = b"NATS/1.0 409 Leadership Change";
        assert!(!asks_after_status(&mut puller, &wire, failover));
        assert!(puller.tick(1, &mut counters));
        assert!(sent(&mut puller, &wire, 1).contains("MSG.NEXT"));
    }

    #[test]
    fn large_batches_have_max_bytes_and_one_request_at_a_time() {
        assert_eq!(puller_of_size(Work::Consume, 8 << 20).0.max_bytes, None);
        let (mut puller, wire) = puller_of_size(Work::Consume, (8 << 20) + 1);
        puller.request_more(&wire, &mut Vec::new(), 0);
        assert!(!sent(&mut puller, &wire, 3).contains("MSG.NEXT"));
        assert!(sent(&mut puller, &wire, 1).contains(",\"max_bytes\":33554432}"));
        assert!(!asks_after_status(&mut puller, &wire, BATCH_COMPLETED));
        assert!(asks_after_status(&mut puller, &wire, MAX_BYTES_REACHED));
    }

    #[test]
    fn a_request_ends_when_its_bytes_are_used_up_exactly() {
        let (mut puller, wire) = puller(Work::Consume);
        puller.max_bytes = Some(("tag.0.0".len() + "$JS.ACK.x".len()) as u64);
        puller.request_more(&wire, &mut Vec::new(), 0);
        assert!(sent(&mut puller, &wire, 1).contains("\"batch\":4,"));
    }
}
