//! Tells those who listen what happens to streams and consumers. *Control path, but for acks with
//! advisories.*

use super::Home;
use crate::advisory::{Advisory, Origin};
use crate::consumer::Interest;
use crate::json::Time;

impl Home {
    /// Publishes an advisory if it has a subscriber.
    pub(super) fn tell(&mut self, advisory: &Advisory<'_>, clients: &mut dyn Interest) {
        let subject = advisory.subject();
        if clients.exists(subject.as_bytes()) {
            self.send_advisory(advisory);
        }
    }

    pub(super) fn send_advisory(&mut self, advisory: &Advisory<'_>) {
        let id = self.names.name();
        let payload = advisory.payload(&Origin {
            id: &id,
            time: Time::since_epoch(self.time.wall),
            domain: &self.server.domain,
        });
        self.answer(advisory.subject().as_bytes(), b"", &payload);
    }

    /// Tells of the atomic batches that a stream has given up.
    fn tell_of_batches(&mut self, key: u32, clients: &mut dyn Interest) {
        while let Some(held) = self.streams.get_mut(key)
            && let Some((batch, reason)) = held.stream.next_abandoned_batch()
        {
            let stream = held.stream.config().name.clone();
            let advisory = Advisory::BatchAbandoned {
                stream: &stream,
                batch: &batch,
                reason,
            };
            self.tell(&advisory, clients);
        }
    }

    /// Tells what has happened to the consumers of a stream, and to its batches.
    pub(super) fn tell_of_consumers(&mut self, key: u32, clients: &mut dyn Interest) {
        self.tell_of_batches(key, clients);
        while let Some(held) = self.streams.get_mut(key)
            && let Some((name, event)) = held.stream.next_event()
        {
            let stream = held.stream.config().name.clone();
            let consumer = held.stream.consumers().get(&name);
            let pause_until = consumer.and_then(|consumer| consumer.config().pause_until);
            let advisory = Advisory::OfConsumer {
                stream: &stream,
                name: &name,
                event: &event,
                pause_until: pause_until.unwrap_or_default(),
            };
            self.tell(&advisory, clients);
        }
    }
}
