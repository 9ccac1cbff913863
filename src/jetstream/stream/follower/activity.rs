//! Tracks when a stream's consumers were last active, which the log does not record. *Control
//! path.*

use crate::consumer::{ConsumerState, LastActive};
use crate::stream::core::Core;
use crate::stream::saved::config_of;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// The last activity of each consumer, while this replica does not run them.
#[derive(Debug, Default)]
pub(in crate::stream) struct Activity(BTreeMap<Box<str>, LastActive>);

impl Activity {
    /// Updates the activity before a follower applies a state record, which may be a consumer's
    /// progress.
    pub(in crate::stream) fn note(&mut self, core: &Core, state: &[u8], record: &[u8]) {
        let name = std::str::from_utf8(state).ok();
        // Only the name of a consumer's progress state has no dot.
        let Some(name) = name.filter(|name| !name.contains('.')) else {
            return;
        };
        let states = core.log.states();
        let before = states.get(state);
        let before = before.map(|it| &it.changes.last().unwrap_or(&it.value)[..]);
        // Progress without a configuration comes from a Raft snapshot. Its age is unknown, so it
        // does not count as activity.
        if before.is_none() && !states.contains_key(&config_of(name)[..]) {
            return;
        }
        let news = ConsumerState::activity_in(record, before);
        let new = news.map(|is_news| is_news.then_some(core.time.wall));
        match self.0.get_mut(name) {
            Some(own) => *own = [new[0].or(own[0]), new[1].or(own[1])],
            None => drop(self.0.insert(name.into(), new)),
        }
    }

    /// Handles a follower's removal of a state.
    pub(in crate::stream) fn forget(&mut self, state: &[u8]) {
        if let Ok(name) = std::str::from_utf8(state) {
            self.0.remove(name);
        }
    }

    /// Saves the consumers' activity before the stream stops running them.
    pub(in crate::stream) fn keep(&mut self, core: &Core) {
        let all = core.consumers.iter();
        let all = all.map(|it| (it.name().into(), it.last_active(core.time)));
        self.0 = all.collect();
    }

    /// Passes the saved activity to the consumers that a new leader has restored.
    pub(in crate::stream) fn hand_out(&mut self, core: &mut Core) {
        for (name, earlier) in std::mem::take(&mut self.0) {
            if let Some(consumer) = core.consumers.get_mut(&name) {
                consumer.set_earlier_activity(earlier);
            }
        }
    }
}
