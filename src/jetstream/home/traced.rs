//! Messages that are traced: the stream says what becomes of them. *Off the hot path.*

use super::interests::Wanted;
use super::{Home, InterestId};
use crate::consumer::{Interest, Moment};
use crate::stream::Publication;
use trunkline_configuration::base::budget::price;
use trunkline_protocols::events::trace::{DESTINATION, DISABLED, StreamStep};
use trunkline_protocols::protocol::headers;

impl Home {
    /// [`Home::take`] for a traced message. Returns the step of its stream, if it is for one. A
    /// message that is only traced changes nothing.
    pub fn take_traced(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        is_only: bool,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> Option<StreamStep> {
        let Some(Wanted::Messages(key)) = self.interests.get(id) else {
            if !is_only {
                self.take(id, message, time, clients);
            }
            return None;
        };
        // Otherwise each delivery to a consumer would ask other servers for a trace again.
        let headers = headers::with(message.headers, DESTINATION, DISABLED.as_bytes());
        let message = Publication {
            headers: &headers,
            ..*message
        };
        self.time = time;
        if self.early.is_over()
            && let Some(held) = self.streams.get_mut(key)
        {
            let room = self.usage.room(held, Some(&message));
            let step = held.stream.publish_traced(&message, is_only, &room, time);
            self.touch(key);
            return Some(step);
        }
        // The trace does not wait until the files of the stream are read.
        let stream = self.name_of(key);
        if !is_only {
            self.take(id, &message, time, clients);
        } else if !self.sleepers.is_offline(key) {
            self.wake(key);
        }
        Some(StreamStep {
            stream: stream?,
            error: match self.sleepers.is_offline(key) {
                true => "stream is offline".to_owned(),
                false => String::new(),
            },
            ..StreamStep::default()
        })
    }

    /// The name of a stream, which may be asleep.
    fn name_of(&self, key: u32) -> Option<String> {
        if let Some(held) = self.streams.get(key) {
            return Some(held.stream.config().name.clone());
        }
        let found = self.sleepers.names_after("").find(|name| {
            self.meter.count(price::LOOK_UP);
            self.sleepers.named(name) == Some(key)
        });
        found.map(str::to_owned)
    }
}
