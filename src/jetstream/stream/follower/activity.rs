//! What a replica knows beyond its log, and takes along when it is opened again. *Control path.*
//!
//! A deposed leader with uncommitted changes is built anew from its log. That log lacks the ids of
//! messages that are gone, and the times at which consumers were last active.

use crate::consumer::{ConsumerState, LastActive};
use crate::stream::Stream;
use crate::stream::admission::MessageIds;
use crate::stream::saved::config_of;
use std::collections::BTreeMap;

/// What a stream has known when it was given up.
#[derive(Debug)]
pub struct Recollection {
    ids: MessageIds,
    activity: Activity,
}

/// When each consumer was last active, while the stream does not run it.
pub(in crate::stream) type Activity = BTreeMap<Box<str>, LastActive>;

impl Stream {
    /// Takes out what its log does not have. The stream is of no further use.
    pub fn take_recollection(&mut self) -> Recollection {
        Recollection {
            ids: std::mem::replace(&mut self.admission.ids, MessageIds::new(0)),
            activity: std::mem::take(&mut self.activity),
        }
    }

    /// Takes that in again. The stream is ready, and has applied nothing since it was opened: the
    /// committed ones of the later messages will bring their ids again.
    pub fn recollect(&mut self, recollection: Recollection) {
        let Recollection { mut ids, activity } = recollection;
        let next = self.log.next_sequence();
        ids.forget_from(next);
        (self.admission.ids, self.activity) = (ids, activity);
        if !self.log.contains(next.saturating_sub(1)) {
            // It is that of the last message that is left.
            self.admission.last_id.clear();
        }
    }

    /// A follower is about to apply a record of a state, which may be the progress of a consumer.
    pub(in crate::stream) fn note_activity(&mut self, state: &[u8], record: &[u8]) {
        let name = std::str::from_utf8(state).ok();
        let Some(name) = name.filter(|name| !name.contains('.')) else {
            return;
        };
        let states = self.log.states();
        let before = states.get(state);
        let before = before.map(|it| &it.changes.last().unwrap_or(&it.value)[..]);
        // A copy brings the progress before the configuration, and does not tell its age.
        if before.is_none() && !states.contains_key(&config_of(name)[..]) {
            return;
        }
        let news = ConsumerState::activity_in(record, before);
        let new = news.map(|is_news| is_news.then_some(self.time.wall));
        match self.activity.get_mut(name) {
            Some(own) => *own = [new[0].or(own[0]), new[1].or(own[1])],
            None => drop(self.activity.insert(name.into(), new)),
        }
    }

    /// A follower removes a state.
    pub(in crate::stream) fn forget_activity(&mut self, state: &[u8]) {
        if let Ok(name) = std::str::from_utf8(state) {
            self.activity.remove(name);
        }
    }

    /// Notes the activity of the consumers before the stream ceases to run them.
    pub(in crate::stream) fn keep_activity(&mut self) {
        let all = self.consumers.iter();
        let all = all.map(|it| (it.name().into(), it.last_active(self.time)));
        self.activity = all.collect();
    }

    /// Gives it to the consumers that a new leader has restored.
    pub(in crate::stream) fn hand_out_activity(&mut self) {
        for (name, earlier) in std::mem::take(&mut self.activity) {
            if let Some(consumer) = self.consumers.get_mut(&name) {
                consumer.set_earlier_activity(earlier);
            }
        }
    }
}
