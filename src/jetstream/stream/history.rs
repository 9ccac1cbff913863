//! The interface to a stream's history (its record of changes and removals) for the host, which
//! runs the stream on a shard. *Control path.*

use super::Stream;
use crate::consumer::Moment;
use crate::history::{Action, Actor, Event};

impl Stream {
    /// Attributes the events of the following requests to `requester`.
    pub fn set_requester(&mut self, requester: Option<&Actor>) {
        self.core.history.requester = requester.cloned().map(Box::new);
    }

    /// Records a change that the host has made, as soon as the log has committed it.
    pub fn record(&mut self, action: Action, time: Moment, fill_in: impl FnOnce(&mut Event)) {
        self.core.time = time;
        let mut event = self.core.new_event(action);
        fill_in(&mut event);
        self.core.record(event);
    }

    /// Takes the events of a stream that is being deleted. The last one is the deletion.
    pub fn take_final_events(&mut self, time: Moment) -> Vec<Event> {
        self.core.time = time;
        let mut events = self.core.take_events(self.core.log.end());
        events.push(self.core.deletion_event());
        events
    }
}
