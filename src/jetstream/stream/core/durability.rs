//! Determines a stream's effective durability. *Control path.*

use super::Core;
use crate::config::extensions::{DURABILITY_IN_FORCE_KEY, DURABILITY_KEY, Metadata};
use trunkline_configuration::model::Durability;
use trunkline_log::Storage;

impl Core {
    /// Returns the durability configured by the stream, its account or the server.
    fn wanted_durability(&self) -> Durability {
        let own = self.config.metadata.get(DURABILITY_KEY);
        own.and_then(|name| Durability::named(name))
            .or_else(|| self.is_async.then_some(Durability::Written))
            .or(self.account.durability)
            .unwrap_or(self.server.limits.durability)
    }

    /// Decides whether the log may acknowledge messages that are written but not yet synced.
    pub(super) fn review_durability(&mut self) {
        // Some streams cannot afford to lose acknowledged messages. The origin of a mirror or
        // source (the stream that it copies) may remove messages once they are confirmed. A mirror
        // cannot skip sequences. Services, such as the MQTT session store, make their own
        // guarantees to clients.
        let can_lose = !self.config.has_origins() && !self.has_service;
        let is_early = self.wanted_durability() == Durability::Written
            && can_lose
            && !self.server.limits.has_sync_interval;
        self.log.set_early(is_early);
    }

    /// Adds the effective durability to a response's metadata, if a durability was requested
    /// anywhere.
    pub(in crate::stream) fn show_durability(&self, metadata: &mut Metadata) {
        metadata.remove(DURABILITY_IN_FORCE_KEY);
        let is_asked = metadata.contains_key(DURABILITY_KEY)
            || self.wanted_durability() == Durability::Written;
        if let Some(name) = self.durability_in_force().filter(|_| is_asked) {
            metadata.insert(DURABILITY_IN_FORCE_KEY.to_owned(), name.to_owned());
        }
    }

    /// Returns the name of the effective durability, or `None` for a memory stream.
    pub(in crate::stream) fn durability_in_force(&self) -> Option<&'static str> {
        Some(match self.log.is_early() {
            _ if self.log.storage() == Storage::Memory => return None,
            _ if self.server.limits.has_sync_interval => "sync_interval",
            true => Durability::Written.name(),
            false => Durability::Flushed.name(),
        })
    }
}
