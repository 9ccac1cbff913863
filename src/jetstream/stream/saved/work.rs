//! The states (named values in the log) in which a leader saves work in progress, so that the next
//! leader can finish it.
//!
//! | name | exists while |
//! |---|---|
//! | `.work.batch.ID` | that fast batch is open, in a replicated stream |
//! | `.work.schedules` | schedules are overdue |
//! | `.work.ended.…` | the messages of ended schedules are stored |
//! | `.work.removals` | the removals of a committed change wait for an unreadable index |
//! | `.work.witnesses` | absent voters can still disprove a possible loss |
//! | `.work.mirror` | a mirror has lost its last messages, and has not reached its origin since |
//! | `.work.origin` | the stream is a mirror, and has copied a message |
//! | `.work.identity` | the stream is a mirror of a stream on nats-server |
//! | `.work.restored` | restored consumers have had no client yet |
//! | `.work.republished` | the deletion of a republished dead letter is not confirmed |
//! | `.work.ids.…` | the IDs of removed messages are within the duplicate window |
//!
//! All but the last hold JSON. Releases up to 0.6 ignore and drop these states, which loses that
//! work but no message.

use serde::Serialize;
use serde::de::DeserializeOwned;
use trunkline_log::Log;

pub(in crate::stream) const PREFIX: &[u8] = b".work.";
pub(in crate::stream) const BATCH_PREFIX: &[u8] = b".work.batch.";
pub(in crate::stream) const SCHEDULES: &[u8] = b".work.schedules";
pub(in crate::stream) const ENDED_PREFIX: &[u8] = b".work.ended.";
pub(in crate::stream) const REMOVALS: &[u8] = b".work.removals";
pub(in crate::stream) const WITNESSES: &[u8] = b".work.witnesses";
pub(in crate::stream) const ORIGIN: &[u8] = b".work.origin";
pub(in crate::stream) const IDENTITY: &[u8] = b".work.identity";
pub(in crate::stream) const RESTORED: &[u8] = b".work.restored";
pub(in crate::stream) const REPUBLISHED: &[u8] = b".work.republished";
pub(in crate::stream) const MIRROR: &[u8] = trunkline_log::RECOPY_STATE;

pub(in crate::stream) fn get<T: DeserializeOwned>(log: &Log, name: &[u8]) -> Option<T> {
    serde_json::from_slice(&log.states().get(name)?.value).ok()
}

/// Writes a state, unless it already has this value.
pub(in crate::stream) fn put(log: &mut Log, name: &[u8], value: &impl Serialize) {
    let value = serde_json::to_vec(value).expect("all map keys are strings");
    let saved = log.states().get(name);
    if saved.is_none_or(|saved| saved.value != value) {
        log.put_state(name, &value);
    }
}

pub(in crate::stream) fn remove(log: &mut Log, name: &[u8]) {
    if log.states().contains_key(name) {
        log.remove_state(name);
    }
}
