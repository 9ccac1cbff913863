//! Saves and restores the state of per-key ordering in the progress records that a consumer writes
//! to the log. *Once per record.*
//!
//! A record stores only a key's first deferred sequence, however long its backlog is. The keys of
//! pending messages are derived from their subjects.

use super::Keys;
use super::backlog::Backlog;
use trunkline_api::progress::state::{SavedKey, SavedKeys};
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

impl Keys {
    /// Restores a saved state. `pending` lists its pending messages in ascending order. Lingering
    /// messages (removed from the stream while a client was processing them) get the ack deadline
    /// `deadline`.
    pub(in crate::consumer) fn restore(
        &mut self,
        saved: &SavedKeys,
        pending: Vec<Sequence>,
        now: Now,
        ends_at: Now,
    ) {
        self.lasts_end = self.lasts_end.max(saved.lasts_end);
        for (name, key) in &saved.keys {
            let mut key = *key;
            self.name.clear();
            self.name.extend_from_slice(name);
            let slot = self.slot_of(self.find_name(), now).expect("a lookup by name never returns `NoKey`");
            // A record comes from a file, and may list a message twice.
            let is_taken = pending.binary_search(&key.lingering).is_ok();
            if is_taken || self.flight_of(key.lingering).is_some() {
                key.lingering = 0;
            } else if key.lingering > 0 {
                self.add_flight(slot, key.lingering, Some(ends_at));
                self.removed.insert((ends_at, key.lingering));
            }
            let entry = &mut self.entries[slot];
            entry.blocker = key.lingering;
            entry.backlog = Some(Box::new(Backlog::restored(key)));
        }
        self.begin_count();
        self.begin_keying(pending, now);
    }

    /// Returns the changes since the last record or, if `is_whole`, the full state.
    pub(in crate::consumer) fn take_record(&mut self, is_whole: bool) -> SavedKeys {
        let mut record = SavedKeys {
            lasts_end: self.lasts_end,
            ..SavedKeys::default()
        };
        let ended = std::mem::take(&mut self.ended);
        let mut slots = std::mem::take(&mut self.unsaved);
        if is_whole {
            slots = self.with_backlogs();
        } else {
            (record.keys).extend(ended.into_iter().map(|it| (it, SavedKey::default())))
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
