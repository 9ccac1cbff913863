//! A connection that reads from a stream: it asks for messages, verifies them, and acknowledges
//! them if the scenario wants that. *Hot path.*
//!
//! - `fetch` asks for a batch when the one before is complete.
//! - Otherwise it asks again when half of a batch is missing, like the client libraries. So the
//!   server always knows what to send.

use super::consumer_name;
use crate::load::connection::Listener;
use crate::load::counters::Counters;
use crate::load::subscriber::{Findings, Subscriber};
use crate::scenario::subjects::{Names, class_of_subscriber};
use crate::scenario::{JetStream, Scenario, Work};
use crate::wire::{Message, Wire};
use std::io::Write;

#[derive(Debug)]
pub(in crate::load) struct Puller {
    subscriber: Subscriber,
    /// Where to ask for messages.
    next: Vec<u8>,
    inbox: Vec<u8>,
    batch: u64,
    is_fetching: bool,
    is_acknowledging: bool,
    /// No load has begun yet, or the consumer is gone.
    is_off: bool,
    /// Messages that were asked for and have not arrived.
    missing: u64,
    asked_ns: u64,
}

impl Puller {
    pub(in crate::load) fn new<W: Wire>(
        scenario: &Scenario,
        jetstream: &JetStream,
        index: u32,
        names: &Names,
    ) -> Puller {
        let stream = &names.stream_of(class_of_subscriber(scenario, index)).stream;
        let consumer = consumer_name(jetstream, index);
        Puller {
            subscriber: Subscriber::new::<W>(scenario, index, names, 1),
            next: format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}").into_bytes(),
            inbox: names.inbox_of_subscriber(index).into_bytes(),
            batch: u64::from(jetstream.batch),
            is_fetching: jetstream.work == Work::Fetch,
            is_acknowledging: jetstream.is_acknowledged(),
            is_off: true,
            missing: 0,
            asked_ns: 0,
        }
    }

    /// From now on, [`ask`](Self::ask) asks.
    pub(in crate::load) fn begin(&mut self) {
        self.is_off = false;
    }

    /// Asks for messages if too few are on their way.
    #[inline]
    pub(in crate::load) fn ask<W: Wire>(&mut self, wire: &W, out: &mut Vec<u8>, now_ns: u64) {
        let enough = if self.is_fetching { 0 } else { self.batch / 2 };
        if self.missing > enough || self.is_off {
            return;
        }
        let mut request = Vec::with_capacity(64);
        let count = self.batch - self.missing;
        write!(request, "{{\"batch\":{count},\"expires\":{EXPIRES_NS}}}")
            .expect("a Vec takes every byte");
        wire.publish(out, &self.next, Some(&self.inbox), &request);
        self.missing = self.batch;
        self.asked_ns = now_ns;
    }

    pub(in crate::load) fn result(self) -> Option<Findings> {
        self.subscriber.result()
    }
}

impl<W: Wire> Listener<W> for Puller {
    #[inline]
    fn message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        wire: &W,
        out: &mut Vec<u8>,
    ) {
        let Some(reply) = message.reply else {
            // The server ends a request, for instance because it has expired.
            self.missing = 0;
            self.is_off |= message.is_no_responders;
            self.ask(wire, out, now_ns);
            return;
        };
        self.subscriber
            .message(message, now_ns, counters, wire, out);
        if self.is_acknowledging {
            wire.publish(out, reply, None, b"+ACK");
        }
        self.missing = self.missing.saturating_sub(1);
        if self.is_fetching && self.missing == 0 {
            let took_ns = now_ns.saturating_sub(self.asked_ns);
            counters.record(took_ns, took_ns);
        }
        self.ask(wire, out, now_ns);
    }
}

/// As the client libraries do by default.
const EXPIRES_NS: u64 = 30_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Credentials;
    use crate::wire::nats::Nats;

    fn puller(work: Work) -> (Puller, Nats) {
        let jetstream = JetStream {
            work,
            batch: 4,
            ack: crate::scenario::Ack::Explicit,
            ..JetStream::default()
        };
        let scenario = Scenario {
            jetstream: Some(jetstream),
            ..Scenario::default()
        };
        let names = Names::new(&scenario, "tag");
        let mut puller = Puller::new::<Nats>(&scenario, &jetstream, 0, &names);
        puller.begin();
        (puller, Nats::new(&Credentials::default(), ""))
    }

    /// What the puller sends when this many messages arrive.
    fn sent(puller: &mut Puller, wire: &Nats, messages: u32) -> String {
        let (mut out, mut counters) = (Vec::new(), Counters::new(true));
        for _ in 0..messages {
            let message = Message {
                subscription: Some(1),
                subject: b"tag.0.0",
                reply: Some(b"$JS.ACK.x"),
                header: &[],
                payload: b"",
                is_no_responders: false,
            };
            puller.message(&message, 0, &mut counters, wire, &mut out);
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn fetching_waits_for_the_whole_batch() {
        let (mut puller, wire) = puller(Work::Fetch);
        let mut out = Vec::new();
        puller.ask(&wire, &mut out, 0);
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
        puller.ask(&wire, &mut Vec::new(), 0);
        assert!(!sent(&mut puller, &wire, 1).contains("MSG.NEXT"));
        assert!(sent(&mut puller, &wire, 1).contains("\"batch\":2,"));
        assert_eq!(puller.missing, 4);
    }
}
