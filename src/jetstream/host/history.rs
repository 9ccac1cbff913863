//! Records the history events for changes that the host (the part that runs an account's streams on
//! one shard) makes to a stream. *Control path.*

use super::messages::ForwardedRequest;
use super::requests::parse_call;
use super::slot::ClosedReason;
use super::view::StreamView;
use crate::api::Kind;
use crate::history::{Action, Actor, Changes, Event, initial_fields};

impl StreamView<'_> {
    pub(super) fn set_requester(&mut self, actor: Option<&Actor>) {
        if let Some(open) = self.slot.as_open_mut() {
            open.stream.set_requester(actor);
        }
    }

    /// Records the creation or update of a stream on a standalone server. In a cluster, the meta
    /// leader records these.
    pub(super) fn record_change(&mut self, request: &ForwardedRequest, updated_fields: Changes) {
        let responder = &self.context.responder;
        let subject = request.plain_subject(responder);
        let action = match parse_call(&subject).kind {
            Kind::StreamUpdate => Action::StreamUpdated,
            Kind::Restore => Action::StreamRestored,
            _ => Action::StreamCreated,
        };

        if let Some(open) = self.slot.as_open_mut() {
            let updated_fields = match action {
                Action::StreamUpdated => updated_fields,
                _ => initial_fields(open.stream.config()),
            };
            open.stream.record(action, responder.time, |event| {
                event.by = request.actor.as_deref().cloned();
                event.changes = updated_fields;
            });
        }
    }

    /// Records an event that involves no change to the stream's log.
    pub(super) fn record_now(&mut self, action: Action, actor: Option<&Actor>) {
        let event = self.new_event(action, actor);
        self.context.responder.events.push(event);
    }

    /// Records the deletion of the stream, after any events that the stream has not published yet.
    pub(super) fn record_deletion(&mut self, actor: Option<&Actor>) {
        let time = self.context.responder.time;
        let mut events = match self.slot.as_open_mut() {
            Some(open) => open.stream.take_final_events(time),
            None => vec![self.closed_deletion_event()],
        };

        let deletion = events.last_mut().expect("the deletion is the last event");
        deletion.by = actor.cloned();
        if self.context.rules.shares_deletion_events {
            deletion.id = Event::deletion_id(self.slot.id.0);
        }
        self.context.responder.events.append(&mut events);
    }

    /// The event for deleting a stream that is not open. A stream that has not been loaded since
    /// startup has its counts in its checkpoint.
    fn closed_deletion_event(&self) -> Event {
        let responder = &self.context.responder;
        let mut event = self.new_event(Action::StreamDeleted, None);
        event.uncounted = true;
        if let Some(closed) = self.slot.closed()
            && let ClosedReason::Unloaded(unloaded) = &closed.reason
        {
            let consumers =
                unloaded.consumers_after("", usize::MAX, &responder.server, responder.time);
            let backlogs = consumers
                .iter()
                .filter(|consumer| consumer.config.is_durable())
                .map(|consumer| consumer.num_pending + consumer.num_ack_pending as u64);
            event.count_deletion(&closed.entry.config, unloaded.state().messages, backlogs);
        }
        event
    }

    fn new_event(&self, action: Action, actor: Option<&Actor>) -> Event {
        let responder = &self.context.responder;
        let wall = responder.time.wall;
        Event {
            by: actor.cloned(),
            ..Event::new(action, &responder.account, &self.slot.name, wall)
        }
    }
}
