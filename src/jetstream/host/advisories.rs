//! Publishes advisories about a stream's consumers, atomic batches, transfers (backups and
//! restores) and lost messages. *Control path, except for acks that trigger advisories.*

use super::view::StreamView;
use crate::advisory::{self, Advisory, ClusterEvent, Loss};
use crate::consumer::{Event, Interest};
use crate::history::Action;
use crate::json::Time;
use trunkline_base::failures::{Failure, Outcome, Reason};

impl StreamView<'_> {
    /// Publishes that the stream was created, updated or deleted.
    pub(super) fn publish_advisory(
        &mut self,
        action: advisory::Action,
        clients: &mut dyn Interest,
    ) {
        let name = &self.slot.name;
        self.context
            .responder
            .publish_advisory(&Advisory::Stream { name, action }, clients);
    }

    /// Publishes advisories for the atomic batches that the stream has abandoned.
    fn publish_batch_advisories(&mut self, clients: &mut dyn Interest) {
        while let Some(open) = self.slot.as_open_mut()
            && let Some((batch, reason)) = open.stream.intake().next_abandoned_batch()
        {
            let stream = open.stream.config().name.clone();
            let failure_reason = Reason::new(Outcome::Abandoned, "batch_abandoned");
            let text = format!("an atomic batch was abandoned ({reason:?})").to_lowercase();
            let failure = Failure::new(failure_reason, text).with_stream(&stream, "");
            self.context.responder.failures.add(failure);

            let advisory = Advisory::BatchAbandoned {
                stream: &stream,
                batch: &batch,
                reason,
            };
            self.context.responder.publish_advisory(&advisory, clients);
        }
    }

    /// Publishes the deletion of each consumer, for a stream that is about to be deleted.
    pub(super) fn publish_consumer_deletions(&mut self, clients: &mut dyn Interest) {
        let names: Vec<String> = match (self.slot.as_open(), self.slot.unloaded()) {
            (Some(open), _) => {
                let consumers = open.stream.consumers().iter();
                let listed = consumers.filter(|consumer| !consumer.config().direct);
                listed.map(|consumer| consumer.name().to_owned()).collect()
            }
            (None, Some(unloaded)) => unloaded.consumer_names(),
            (None, None) => Vec::new(),
        };

        for name in &names {
            let advisory = Advisory::Consumer {
                stream: &self.slot.name,
                name,
                event: &Event::Deleted,
                pause_until: Time::default(),
            };
            self.context.responder.publish_advisory(&advisory, clients);
        }
    }

    /// Publishes all of the stream's pending advisories: for batches, transfers, lost messages and
    /// consumer events.
    pub(super) fn publish_stream_advisories(&mut self, clients: &mut dyn Interest) {
        self.publish_batch_advisories(clients);
        self.publish_transfer_advisories(clients);

        let losses = self
            .slot
            .as_open_mut()
            .and_then(|open| open.stream.take_new_losses());
        for loss in losses.iter().flat_map(|losses| losses.all()) {
            self.record_now(Action::MessagesLost, None);
            let stream = &self.slot.name;
            let loss = &Loss::from(loss);
            self.context
                .responder
                .publish_advisory(&Advisory::MessagesLost { stream, loss }, clients);
        }

        while let Some(open) = self.slot.as_open_mut()
            && let Some((name, event)) = open.stream.poll_event()
        {
            let stream = open.stream.config().name.clone();
            let consumer = open.stream.consumers().get(&name);
            let pause_until = consumer.and_then(|consumer| consumer.config().pause_until);
            let failure = consumer
                .and_then(|consumer| event.failure(open.stream.config(), consumer.config()));
            if let Some(failure) = failure {
                let failures = &mut self.context.responder.failures;
                failures.add(failure.with_stream(&stream, &name));
            }

            let is_new = matches!(event, Event::Created) && self.context.rules.announces_leaders;
            if is_new && let Some(cluster) = &open.stream.consumer_cluster_info(&name) {
                let leader_event = ClusterEvent::Leader {
                    stream: &stream,
                    consumer: Some(&name),
                    cluster,
                    is_lost: false,
                };
                self.context.publish_cluster_event(&leader_event, clients);
            }

            let advisory = Advisory::Consumer {
                stream: &stream,
                name: &name,
                event: &event,
                pause_until: pause_until.unwrap_or_default().time,
            };
            self.context.responder.publish_advisory(&advisory, clients);
        }
    }
}
