//! Applies changes to a stream verbatim, from its leader or from a Raft snapshot. *Hot path* of
//! followers.
//!
//! Invariant: message IDs and TTLs are kept up to date, so a new leader reads no messages unless
//! the stream allows schedules. No check rejects a message, and no limit removes one.

mod activity;
mod snapshot_ids;

use super::admission::Admission;
use super::core::Core;
use super::headers::{Name, PublishHeaders};
use super::saved::{Created, STREAM};
use super::timers::Lifetime;
use crate::config::{StreamConfig, memory_of};
use crate::json::{self, Nanos, UnknownFields};
use snapshot_ids::NO_SEQUENCE;
use std::fmt::Debug;
use trunkline_log::{Change, Forgotten, NewMessage, Sequence};

pub(super) use activity::Activity;
pub(super) use snapshot_ids::copy_ids;

/// Applies changes to the log of a stream.
#[derive(Debug)]
pub(super) struct Follower<'a> {
    pub(super) core: &'a mut Core,
    admission: &'a mut Admission,
}

impl<'a> Follower<'a> {
    #[inline]
    pub(super) fn new(core: &'a mut Core, admission: &'a mut Admission) -> Self {
        Follower { core, admission }
    }

    #[inline]
    pub(super) fn apply(&mut self, change: &Change<'_>) -> Forgotten {
        let next = self.core.log.next_sequence();

        let forgotten = self.core.log.apply(change);
        match *change {
            Change::Append(sequence, message) if sequence >= next => {
                self.note_headers(sequence, &message)
            }
            Change::Append(NO_SEQUENCE, part) => {
                // Not a real message: it carries the duplicate window's IDs in a Raft snapshot.
                self.apply_snapshot_ids(&part);
            }
            // A skip of exactly one sequence stands for a message that no consumer wanted, and that
            // had no ID.
            Change::SkipTo(to, _) if to.checked_sub(next) == Some(1) => {
                self.admission.last_id.clear();
            }
            Change::Remove(first, last) if first < last => {
                let timed = self.core.timers.lifetimes.between(first, last);
                let gone = timed.filter(|sequence| !self.core.log.contains(*sequence));
                for sequence in gone.collect::<Vec<_>>() {
                    self.core.timers.removed(sequence);
                }
            }
            Change::Remove(sequence, _) | Change::Erase(sequence) => {
                self.core.timers.removed(sequence)
            }
            Change::PutState(STREAM, value) => self.follow_config(value),
            Change::PutState(name, _) | Change::RemoveState(name) if name.ends_with(b".") => {
                // A state whose name ends in a dot is a consumer's configuration, so the cached
                // count is stale.
                self.core.followed.take();
            }
            _ => {}
        }
        forgotten
    }

    /// Records the message ID and TTL from the headers of an appended message.
    #[inline]
    fn note_headers(&mut self, sequence: Sequence, message: &NewMessage<'_>) {
        self.admission.last_id.clear();
        if message.headers.is_empty() {
            return;
        }
        let headers = PublishHeaders::of(message.headers);
        if let Some(id) = headers.get(Name::Id) {
            self.admission.last_id.extend_from_slice(id);
            if self.core.config.duplicate_window != Nanos::ZERO {
                self.admission.ids.insert(id, sequence, message.time);
            }
        }
        if self.core.config.allow_msg_ttl
            && let Some(lifetime) = headers.get(Name::Ttl).and_then(Lifetime::read)
        {
            self.core
                .timers
                .lifetimes
                .insert(sequence, message.time, lifetime);
        }
    }

    fn follow_config(&mut self, value: &[u8]) {
        let Ok(own) = json::read::<Created<StreamConfig>>(value, UnknownFields::Ignore) else {
            return;
        };
        let old = std::mem::replace(&mut self.core.config, own.config);
        self.core.created = own.created;
        self.core.damage = own.damage;
        self.core.revision = own.revision;
        self.core.is_async = own.is_async;
        self.core.config_bytes = memory_of(&self.core.config);
        self.admission.update(&old, &self.core.config);
        self.core.timers.follow_update(&old, &self.core.config);
        self.core.review_settings();
        self.core.pin_index();
    }
}
