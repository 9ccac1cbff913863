//! Applies changes to a stream verbatim, from its leader or from a Raft snapshot. *Hot path* of
//! followers.
//!
//! Invariant: message IDs and TTLs are kept up to date, so a new leader reads no messages unless
//! the stream allows schedules. No check rejects a message, and no limit removes one.

mod activity;
mod snapshot_ids;

use super::admission::Admission;
use super::core::Core;
use super::headers::{HeaderName, PublishHeaders};
use super::saved::{Created, STREAM, is_config_state};
use super::timers::Lifetime;
use crate::config::{StreamConfig, estimate_memory};
use crate::json::{self, UnknownFields};
use snapshot_ids::NO_SEQUENCE;
use std::fmt::Debug;
use trunkline_log::{Change, NewMessage, RemovalProgress, Sequence};

pub(super) use activity::Activity;
pub(super) use snapshot_ids::write_snapshot_ids;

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
    pub(super) fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        let next = self.core.log.next_sequence();

        let result = self.core.log.apply(change);
        match *change {
            Change::Append(sequence, message) if sequence >= next => {
                self.record_headers(sequence, &message)
            }
            Change::Append(NO_SEQUENCE, part) => {
                // Not a real message: it carries the duplicate window's IDs in a Raft snapshot.
                self.apply_snapshot_ids(&part);
            }
            // A skip of exactly one sequence stands for a message that no consumer wanted, and that
            // had no ID.
            Change::SkipTo(target_seq, _) if target_seq.checked_sub(next) == Some(1) => {
                self.admission.last_id.clear();
            }
            Change::Remove(first, last) if first < last => {
                let with_timers = self.core.timers.lifetimes.between(first, last);
                let removed = with_timers.filter(|sequence| !self.core.log.contains(*sequence));
                for sequence in removed.collect::<Vec<_>>() {
                    self.core.timers.remove(sequence);
                }
            }
            Change::Remove(sequence, _) | Change::Erase(sequence) => {
                self.core.timers.remove(sequence)
            }
            Change::PutState(STREAM, value) => self.apply_config(value),
            Change::PutState(name, _) | Change::RemoveState(name) if is_config_state(name) => {
                self.core.follower_consumer_count.take();
            }
            _ => {}
        }
        result
    }

    /// Records the message ID and TTL from the headers of an appended message.
    #[inline]
    fn record_headers(&mut self, sequence: Sequence, message: &NewMessage<'_>) {
        if message.headers.is_empty() {
            self.admission.last_id.clear();
            return;
        }

        let headers = PublishHeaders::parse(message.headers);
        let id = headers.get(HeaderName::Id);
        let window = self.core.config.duplicate_window;
        self.admission.record_id(id, sequence, message.time, window);

        if self.core.config.allow_msg_ttl
            && let Some(lifetime) = headers.get(HeaderName::Ttl).and_then(Lifetime::parse)
        {
            let lifetimes = &mut self.core.timers.lifetimes;
            lifetimes.insert(sequence, message.time, lifetime);
        }
    }

    fn apply_config(&mut self, value: &[u8]) {
        let Ok(saved) = json::read::<Created<StreamConfig>>(value, UnknownFields::Ignore) else {
            return;
        };

        let core = &mut *self.core;
        let old = std::mem::replace(&mut core.config, saved.config);
        core.created = saved.created;
        core.damage = saved.damage;
        core.revision = saved.revision;
        core.is_async = saved.is_async;

        core.config_bytes = estimate_memory(&core.config);
        self.admission.update(&old, &core.config);
        core.timers.handle_config_update(&old, &core.config);
        core.update_settings();
        core.pin_index();
    }
}
