//! Which durability is in force for a stream, and what it does when a power cut may have taken
//! acknowledged messages. *Control path.*
//!
//! Invariant: no sequence that was acknowledged ever names another message.

use super::Core;
use crate::advisory::Loss;
use crate::config::extensions::{DURABILITY_IN_FORCE_KEY, DURABILITY_KEY, Metadata};
use crate::json::Time;
use crate::stream::saved::STREAM;
use std::collections::BTreeMap;
use trunkline_configuration::model::Durability;
use trunkline_log::{EARLY_SEQUENCES_MAX, LOSS_STATE, SavedState, Storage};

impl Core {
    /// The durability that the stream, its account or the server asks for.
    fn wanted_durability(&self) -> Durability {
        let own = self.config.metadata.get(DURABILITY_KEY);
        own.and_then(|name| Durability::named(name))
            .or_else(|| self.is_async.then_some(Durability::Written))
            .or(self.account.durability)
            .unwrap_or(self.server.limits.durability)
    }

    pub(super) fn review_durability(&mut self) {
        // An origin may remove what a stream has confirmed, and a mirror cannot skip sequences. The
        // protocols of services make their own promises.
        let can_lose = !self.config.has_origins() && !self.has_service;
        let is_early = self.wanted_durability() == Durability::Written
            && can_lose
            && !self.server.limits.has_sync_interval;
        self.log.set_early(is_early);
    }

    /// Makes the metadata of an answer say what is in force, if anything has asked for a
    /// durability.
    pub(in crate::stream) fn show_durability(&self, metadata: &mut Metadata) {
        metadata.remove(DURABILITY_IN_FORCE_KEY);
        let is_asked = metadata.contains_key(DURABILITY_KEY)
            || self.wanted_durability() == Durability::Written;
        let name = match self.log.is_early() {
            _ if !is_asked || self.log.storage() == Storage::Memory => return,
            _ if self.server.limits.has_sync_interval => "sync_interval",
            true => Durability::Written.name(),
            false => Durability::Flushed.name(),
        };
        metadata.insert(DURABILITY_IN_FORCE_KEY.to_owned(), name.to_owned());
    }

    /// Skips the sequences that may have been acknowledged and lost, if the log tells of that. To
    /// be called before the stream stores anything as a leader.
    pub(in crate::stream) fn skip_lost_sequences(
        &mut self,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) {
        if !states.contains_key(LOSS_STATE) {
            return;
        }
        let state = self.state();
        let (first, next) = (state.last + 1, state.last + 1 + EARLY_SEQUENCES_MAX);
        let loss = Loss {
            last_seq: state.last,
            last_ts: Time::since_epoch(state.last_time),
            next_seq: next,
            found_at: Time::since_epoch(self.time.wall),
        };
        self.warnings.push(format!(
            "may have lost messages from {first} on, which were written and not flushed at a power \
             cut. The message before them is of {}. Its next sequence is {next}",
            loss.last_ts
        ));
        (self.damage.loss, self.has_new_loss) = (Some(Box::new(loss)), true);
        self.log.skip_to(next);
        if self.log.states().contains_key(LOSS_STATE) {
            self.log.remove_state(LOSS_STATE);
        }
        self.save(STREAM);
        self.log.require_flush();
    }
}
