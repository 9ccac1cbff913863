//! Writes a stream's configuration and its consumers' states to the log. A state is a named value
//! that the log stores beside the messages. *Control path.*

use super::{Core, LOST_WORK_STATE};
use crate::consumer::LOST_WORK_PREFIX;
use crate::json;
use crate::stream::saved::{Created, STREAM, is_config_state, serialize_with_time};
use trunkline_base::budget::cost;

impl Core {
    /// Writes the full value of a stream or consumer state. Returns `false` if there is nothing to
    /// write.
    pub(in crate::stream) fn save(&mut self, name: &[u8]) -> bool {
        let Some(value) = self.serialize_state(name) else {
            return false;
        };
        self.put_state(name, &value);
        true
    }

    /// Writes a configuration, unless the log already has it. Clients declare the same one at each
    /// start, and a write would make them wait for an fsync. A damaged log may need the record.
    pub(in crate::stream) fn save_config(&mut self, name: &[u8]) {
        let Some(value) = self.serialize_state(name) else {
            return;
        };

        let saved = self.log.states().get(name);
        let is_saved = saved.is_some_and(|saved| saved.value == value && saved.changes.is_empty());
        if !is_saved || self.log.damage().is_some() {
            self.put_state(name, &value);
        }
    }

    /// Removes a state, if the log may have it. It has none for the memory consumers through which
    /// clients read a bucket, so such a read needs no fsync.
    pub(in crate::stream) fn remove_state(&mut self, name: &[u8]) {
        if self.log.states().contains_key(name) || self.log.damage().is_some() {
            self.log.remove_state(name);
        }
    }

    /// Writes a full value, and charges the cost of serializing it.
    pub(in crate::stream) fn put_state(&mut self, name: &[u8], value: &[u8]) {
        self.log.meter.count(value.len() * cost::JSON_BYTE);
        self.log.put_state(name, value);
    }

    /// Serializes a state. Returns `None` if its consumer no longer exists, or is kept only in
    /// memory.
    pub(in crate::stream) fn serialize_state(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        if name == STREAM {
            return Some(json::write(&Created {
                config: &self.config,
                created: self.created,
                damage: self.damage.clone(),
                revision: self.revision,
                is_restoring: self.is_restoring,
                is_async: self.is_async,
            }));
        }

        if name == LOST_WORK_STATE {
            return self.ledger.encode_state();
        }
        if let Some(consumer) = name.strip_prefix(LOST_WORK_PREFIX) {
            let consumer = std::str::from_utf8(consumer).ok()?;
            return self.consumers.get(consumer)?.lost_work_state();
        }

        // The state `NAME` holds a consumer's progress, and `NAME.` holds its configuration.
        let consumer = std::str::from_utf8(name.strip_suffix(b".").unwrap_or(name)).ok()?;
        let entry = self.consumers.get_mut(consumer)?;
        let is_in_memory = entry.config().mem_storage && !self.log.is_replicated();
        if !is_config_state(name) {
            return (!is_in_memory).then(|| entry.encode_full_state());
        }

        // In a cluster (`revision > 0`), a long-lived memory consumer keeps its configuration
        // across a restart, and loses only its progress.
        let survives_restart = self.revision > 0 && entry.config().is_long_lived();
        if is_in_memory && !survives_restart {
            return None;
        }
        self.serialize_config(consumer)
    }

    /// Serializes the state that holds a consumer's configuration.
    pub(in crate::stream) fn serialize_config(&self, consumer: &str) -> Option<Vec<u8>> {
        let config = self.consumers.get(consumer)?.config();
        let created = self.consumers.created(consumer)?;
        Some(serialize_with_time(config, created))
    }

    /// Rewrites what remains of an offline consumer's state. Returns whether anything remains.
    pub(in crate::stream) fn save_offline_state(&mut self, name: &[u8]) -> bool {
        let Some(saved) = self.damage.remains.get(name) else {
            return false;
        };
        self.log.put_state(name, &saved.value);
        for change in &saved.changes {
            self.log.change_state(name, change);
        }
        true
    }
}
