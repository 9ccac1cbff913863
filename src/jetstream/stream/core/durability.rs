//! Determines a stream's effective durability. *Control path.*

use super::Core;
use crate::config::extensions::DURABILITY_KEY;
use trunkline_configuration::model::Durability;
use trunkline_log::Storage;

impl Core {
    /// Returns the durability configured by the stream, its account or the server.
    fn configured_durability(&self) -> Durability {
        let setting = self.config.metadata.get(DURABILITY_KEY);
        setting
            .and_then(|name| Durability::from_name(name))
            .or_else(|| self.is_async.then_some(Durability::Written))
            .or(self.account.durability)
            .unwrap_or(self.server.limits.durability)
    }

    /// Decides whether the log may acknowledge messages that are written but not yet synced.
    pub(super) fn update_durability(&mut self) {
        // Some streams cannot afford to lose acknowledged messages. The origin of a mirror or
        // source (the stream that it copies) may remove messages once they are confirmed. A mirror
        // cannot skip sequences. Services, such as the MQTT session store, make their own
        // guarantees to clients.
        let tolerates_loss = !self.config.has_origins() && !self.has_service;
        let acks_early = self.configured_durability() == Durability::Written
            && tolerates_loss
            && !self.server.limits.has_sync_interval;
        self.log.set_early_ack(acks_early);
    }

    /// Returns the name of the effective durability, or `None` for a memory stream.
    pub(in crate::stream) fn effective_durability(&self) -> Option<&'static str> {
        if self.log.storage() == Storage::Memory {
            None
        } else if self.server.limits.has_sync_interval {
            Some("sync_interval")
        } else if self.log.allows_early_ack() {
            Some(Durability::Written.name())
        } else {
            Some(Durability::Flushed.name())
        }
    }
}
