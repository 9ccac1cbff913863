//! Saves and restores the state of per-key ordering in the progress records that a consumer writes
//! to the log. *Once per record.*
//!
//! A record stores only a key's first deferred sequence, however long its backlog is. The keys of
//! pending messages are derived from their subjects.

use super::Keys;
use super::backlog::Backlog;
use trunkline_api::progress::state::{SavedKey, SavedKeys};
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

impl Keys {
    /// Restores a saved state. `pending` lists its pending messages in ascending order. Lingering
    /// messages (removed from the stream while a client was processing them) get the ack deadline
    /// `deadline`.
    pub(in crate::consumer) fn restore(
        &mut self,
        saved: &SavedKeys,
        pending: Vec<Sequence>,
        now: MonoTime,
        deadline: MonoTime,
    ) {
        self.last_per_subject_end = self.last_per_subject_end.max(saved.lasts_end);

        for (name, saved_key) in &saved.keys {
            let mut saved_key = *saved_key;
            self.key_buffer.clear();
            self.key_buffer.extend_from_slice(name);
            let slot = self
                .get_or_insert_slot(self.look_up_buffered_key(), now)
                .expect("a lookup by name never returns `NoKey`");

            // A record comes from a file, and may list a message twice.
            let is_pending = pending.binary_search(&saved_key.lingering).is_ok();
            if is_pending || self.find_in_flight(saved_key.lingering).is_some() {
                saved_key.lingering = 0;
            } else if saved_key.lingering > 0 {
                self.add_in_flight(slot, saved_key.lingering, Some(deadline));
                self.lingering.insert((deadline, saved_key.lingering));
            }

            let entry = &mut self.entries[slot];
            entry.blocker = saved_key.lingering;
            entry.backlog = Some(Box::new(Backlog::from_saved(saved_key)));
        }

        self.start_count();
        self.start_key_lookup(pending, now);
    }

    /// Returns the changes since the last record or, if `is_full`, the full state.
    pub(in crate::consumer) fn take_record(&mut self, is_full: bool) -> SavedKeys {
        let mut record = SavedKeys {
            lasts_end: self.last_per_subject_end,
            ..SavedKeys::default()
        };

        let deleted_keys = std::mem::take(&mut self.deleted_keys);
        let mut slots = std::mem::take(&mut self.unsaved);
        if is_full {
            slots = self.slots_with_backlog();
        } else {
            for name in deleted_keys {
                record.keys.insert(name, SavedKey::default());
            }
        }

        for slot in slots {
            if let Some(key) = self.entries.get_mut(slot)
                && let Some(backlog) = &mut key.backlog
            {
                record.keys.insert(key.name.clone(), backlog.take_record());
            }
        }
        record
    }
}
