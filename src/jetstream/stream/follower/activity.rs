//! When the consumers of a stream were last active, which its log does not tell. *Control path.*

use crate::consumer::{ConsumerState, LastActive};
use crate::stream::core::Core;
use crate::stream::saved::config_of;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// When each consumer was last active, while the stream does not run it.
#[derive(Debug, Default)]
pub(in crate::stream) struct Activity(BTreeMap<Box<str>, LastActive>);

impl Activity {
    /// A follower is about to apply a record of a state, which may be the progress of a consumer.
    pub(in crate::stream) fn note(&mut self, core: &Core, state: &[u8], record: &[u8]) {
        let name = std::str::from_utf8(state).ok();
        let Some(name) = name.filter(|name| !name.contains('.')) else {
            return;
        };
        let states = core.log.states();
        let before = states.get(state);
        let before = before.map(|it| &it.changes.last().unwrap_or(&it.value)[..]);
        // A copy brings the progress before the configuration, and does not tell its age.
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

    /// A follower removes a state.
    pub(in crate::stream) fn forget(&mut self, state: &[u8]) {
        if let Ok(name) = std::str::from_utf8(state) {
            self.0.remove(name);
        }
    }

    /// Notes the activity of the consumers before the stream ceases to run them.
    pub(in crate::stream) fn keep(&mut self, core: &Core) {
        let all = core.consumers.iter();
        let all = all.map(|it| (it.name().into(), it.last_active(core.time)));
        self.0 = all.collect();
    }

    /// Gives it to the consumers that a new leader has restored.
    pub(in crate::stream) fn hand_out(&mut self, core: &mut Core) {
        for (name, earlier) in std::mem::take(&mut self.0) {
            if let Some(consumer) = core.consumers.get_mut(&name) {
                consumer.set_earlier_activity(earlier);
            }
        }
    }
}
