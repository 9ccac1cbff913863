//! The host's interface to a stream's history. *Control path.*

use super::Stream;
use crate::config::Retention;
use crate::consumer::config::dead_letter_subject;
use crate::consumer::{Event as ConsumerEvent, Moment};
use crate::history::{Action, Actor, Event};
use crate::ledger::Cause;

impl Stream {
    /// Attributes the events of the following requests to `requester`.
    pub fn set_requester(&mut self, requester: Option<&Actor>) {
        self.core.history.requester = requester.cloned().map(Box::new);
    }

    /// Records a change that the host has made, as soon as the log has committed it.
    pub fn record(&mut self, action: Action, time: Moment, complete: impl FnOnce(&mut Event)) {
        self.core.time = time;
        let mut event = self.core.event(action);
        complete(&mut event);
        self.core.record(event);
    }

    /// Records the lost work that a consumer reports in `event`, if any.
    pub fn record_lost_work(&mut self, name: &str, event: &ConsumerEvent) {
        let (cause, count) = match *event {
            // A work queue counts the jobs that it removes, with or without a consumer.
            ConsumerEvent::Lost { .. } if self.core.config.retention == Retention::WorkQueue => {
                return;
            }
            ConsumerEvent::Lost { cause, messages } => (cause, messages),
            ConsumerEvent::MaxDeliveries { .. } => (Cause::MaxDeliver, 1),
            _ => return,
        };
        let config = self.core.consumers.get(name).map(|it| it.config());
        let is_durable = config.is_some_and(|it| it.is_durable());
        let is_loss = cause != Cause::MaxDeliver
            || (is_durable || self.core.config.retention != Retention::Limits)
                && config.and_then(dead_letter_subject).is_none();
        if is_loss {
            // The losses of all ephemeral consumers share one entry.
            let consumer = if is_durable { name } else { "" };
            self.core.record_discard(consumer, cause, count);
        }
    }

    /// Takes the events of a stream that is being deleted. The last one is the deletion.
    pub fn take_final_events(&mut self, time: Moment) -> Vec<Event> {
        self.core.time = time;
        let mut events = self.core.take_events(self.core.log.end());
        events.push(self.core.deletion_event());
        events
    }
}
