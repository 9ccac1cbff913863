//! Tracks when a stream's consumers were last active, which the log does not record. *Control
//! path.*

use crate::consumer::{ConsumerState, LastActive};
use crate::stream::core::Core;
use crate::stream::saved::config_state_name;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// The last activity of each consumer, while this replica does not run them.
#[derive(Debug, Default)]
pub(in crate::stream) struct Activity(BTreeMap<Box<str>, LastActive>);

impl Activity {
    /// Updates the activity before a follower applies a state record, which may be a consumer's
    /// progress.
    pub(in crate::stream) fn record(&mut self, core: &Core, state_name: &[u8], record: &[u8]) {
        let name = std::str::from_utf8(state_name).ok();
        // Only the name of a consumer's progress state has no dot.
        let Some(name) = name.filter(|name| !name.contains('.')) else {
            return;
        };

        let states = core.log.states();
        let previous = states
            .get(state_name)
            .map(|saved| &saved.changes.last().unwrap_or(&saved.value)[..]);
        // Progress without a configuration comes from a Raft snapshot. Its age is unknown, so it
        // does not count as activity.
        if previous.is_none() && !states.contains_key(&config_state_name(name)[..]) {
            return;
        }

        let has_activity = ConsumerState::activity_in(record, previous);
        let times = has_activity.map(|is_active| is_active.then_some(core.time.wall));
        match self.0.get_mut(name) {
            Some(existing) => *existing = [times[0].or(existing[0]), times[1].or(existing[1])],
            None => drop(self.0.insert(name.into(), times)),
        }
    }

    /// Handles a follower's removal of a state.
    pub(in crate::stream) fn remove(&mut self, state_name: &[u8]) {
        if let Ok(name) = std::str::from_utf8(state_name) {
            self.0.remove(name);
        }
    }

    /// Saves the consumers' activity before the stream stops running them.
    pub(in crate::stream) fn capture(&mut self, core: &Core) {
        self.0 = core
            .consumers
            .iter()
            .map(|consumer| (consumer.name().into(), consumer.last_active(core.time)))
            .collect();
    }

    /// Passes the saved activity to the consumers that a new leader has restored.
    pub(in crate::stream) fn apply_to_consumers(&mut self, core: &mut Core) {
        for (name, last_active) in std::mem::take(&mut self.0) {
            if let Some(consumer) = core.consumers.get_mut(&name) {
                consumer.set_inherited_activity(last_active);
            }
        }
    }
}
