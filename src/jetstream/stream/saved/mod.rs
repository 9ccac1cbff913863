//! The named states that a stream stores in its log alongside the messages. *Control path.*
//!
//! | state name | contents |
//! |---|---|
//! | `.` | the stream's configuration |
//! | `.sources` | the positions of its sources |
//! | `.losses` | the list of its losses |
//! | `.ledger`, `.ledger.c` | the lost work of the stream, or of its consumer `c` |
//! | `.erased` | erasures that the archive has yet to apply |
//! | `.work.*` | a leader's [`work`] in progress |
//! | any other `.NAME` | a state of the stream's service |
//! | `c.` | the configuration of the consumer `c` |
//! | `c` | its progress, which the consumer itself writes |
//!
//! Lost work is the count of messages that were dropped unprocessed. A service, such as the MQTT
//! session store, keeps its data in the stream. Consumer names never contain a dot. A replica's log
//! also has its own states, `.mark` and `.loss`.

mod damage;
pub(super) mod work;

use crate::config::StreamConfig;
use crate::consumer::ConsumerState;
use crate::consumer::config::ConsumerConfig;
use crate::json::{self, Time, UnknownFields};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
use trunkline_base::cold::SortCold;
use trunkline_log::{APPLIED_STATE, CONFIG_STATE, Log, SavedState};

pub(super) use damage::{Damage, safe_progress};

/// The states of a log, by name.
pub type States = BTreeMap<Box<[u8]>, SavedState>;

/// A configuration, with the creation time of its stream or consumer.
///
/// The value of the states `.` and `c.`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Created<T> {
    pub(super) config: T,
    pub(super) created: Time,
    /// Only for streams.
    #[serde(skip_serializing_if = "Damage::is_none")]
    pub(super) damage: Damage,
    /// Only for streams in a cluster.
    #[serde(skip_serializing_if = "json::is_default")]
    pub(super) revision: u64,
    /// Only for streams whose restore is unfinished.
    #[serde(skip_serializing_if = "json::is_default")]
    pub(super) is_restoring: bool,
    /// Only for streams that were created with `persist_mode: async` by a release that honours it.
    #[serde(skip_serializing_if = "json::is_default")]
    pub(super) is_async: bool,
}

/// The name of the state that holds the stream's configuration.
pub(super) const STREAM: &[u8] = CONFIG_STATE;

/// Counts the consumers in `states` that appear in lists, which omit those of mirrors and sources.
pub(super) fn listed_consumers(states: &States) -> usize {
    listed_consumer_names(states).count()
}

/// Returns the names of the consumers that [`listed_consumers`] counts.
pub(crate) fn listed_consumer_names(states: &States) -> impl Iterator<Item = &str> {
    // Parsing all configurations would take too long. The substring search cannot match inside a
    // string value, because quotes inside strings are escaped.
    let direct_finder = memchr::memmem::Finder::new(br#""direct":true"#);
    consumer_configs(states)
        .filter(move |(_, saved)| direct_finder.find(&saved.value).is_none())
        .map(|(name, _)| name)
}

/// Iterates over the consumers in `states`, each with the state that holds its configuration.
pub(super) fn consumer_configs(states: &States) -> impl Iterator<Item = (&str, &SavedState)> {
    states
        .iter()
        .filter(|(name, _)| is_config_state(name))
        .filter_map(|(name, saved)| Some((consumer_of(name)?, saved)))
}

/// Returns the names of the first `max` consumers in `states` that sort after `after`.
pub(super) fn consumers_after<'a>(states: &'a States, after: &str, max: usize) -> Vec<&'a str> {
    let following = (Bound::Excluded(after.as_bytes()), Bound::Unbounded);
    let mut names: Vec<&str> = states
        .range::<[u8], _>(following)
        .filter(|(state, _)| is_config_state(state))
        .filter_map(|(state, _)| consumer_of(state))
        .filter(|name| *name > after)
        .take(max)
        .collect();

    // States and names sort differently: the state `a.` sorts after `a-b.`, but the name `a` sorts
    // before `a-b`. So the scan may have missed consumers whose names are prefixes of the last name
    // found.
    let last = names.last().copied().unwrap_or_default();
    for (end, _) in last.char_indices() {
        let prefix = &last[..end];
        if prefix > after && states.contains_key(&config_state_name(prefix)[..]) {
            names.push(prefix);
        }
    }

    names.sort_cold();
    names.dedup();
    names.truncate(max);
    names
}

/// Returns the name of the state that holds a consumer's configuration.
pub(super) fn config_state_name(consumer: &str) -> Vec<u8> {
    format!("{consumer}.").into_bytes()
}

/// Whether a state's name has the form of a configuration's: the stream's, or a consumer's.
#[inline]
pub(super) fn is_config_state(state: &[u8]) -> bool {
    state.ends_with(b".")
}

/// Returns the consumer whose configuration or progress a state holds.
pub(super) fn consumer_of(state: &[u8]) -> Option<&str> {
    let name = std::str::from_utf8(state.strip_suffix(b".").unwrap_or(state));
    name.ok()
        .filter(|name| !name.is_empty() && !name.starts_with('.'))
}

/// Parses the stream's saved configuration.
pub(super) fn stream_definition(states: &States) -> Option<Created<StreamConfig>> {
    parse_state(states.get(STREAM)?)
}

/// Parses a consumer's saved configuration.
pub(super) fn consumer_definition(states: &States, name: &str) -> Option<Created<ConsumerConfig>> {
    parse_state(states.get(&config_state_name(name)[..])?)
}

/// Whether the stream with these states has ever been in a cluster's catalog.
pub fn has_been_in_cluster(states: &States) -> bool {
    states.contains_key(APPLIED_STATE)
        || stream_definition(states).is_some_and(|definition| definition.revision > 0)
}

/// Sets the stream in a log, and its consumers, to one replica. In-memory consumers are removed, as
/// in the restart of a standalone server. Returns `false` if the log has no stream.
pub(crate) fn save_as_standalone(log: &mut Log) -> bool {
    let states = log.states().clone();
    let Some(mut definition) = stream_definition(&states) else {
        return false;
    };

    for (name, saved) in consumer_configs(&states) {
        match parse_state::<Created<ConsumerConfig>>(saved) {
            Some(definition) if definition.config.mem_storage => {
                log.remove_state(name.as_bytes());
                log.remove_state(&config_state_name(name));
            }
            Some(mut definition) if definition.config.num_replicas > 1 => {
                definition.config.num_replicas = 0;
                log.put_state(&config_state_name(name), &json::write(&definition));
            }
            _ => {}
        }
    }

    if definition.revision > 0 || definition.config.num_replicas > 1 {
        definition.revision = 0;
        definition.config.num_replicas = 1;
        definition.config.placement = None;
        log.put_state(STREAM, &json::write(&definition));
    }
    true
}

/// Marks the stream in a log as never having been in a cluster. The stream keeps its replica count.
pub fn save_for_adoption(log: &mut Log) {
    if let Some(mut definition) = stream_definition(log.states())
        && definition.revision > 0
    {
        definition.revision = 0;
        log.put_state(STREAM, &json::write(&definition));
    }
}

/// Whether the stream's saved configuration records corruption that a user must resolve.
pub fn has_unresolved_damage(states: &States) -> bool {
    stream_definition(states).is_some_and(|definition| definition.damage.needs_operator())
}

/// Serializes a [`Created`] without any of the fields that only a running stream sets.
pub(super) fn serialize_with_time(config: &impl Serialize, created: Time) -> Vec<u8> {
    json::write(&Created {
        config,
        created,
        damage: Damage::default(),
        revision: 0,
        is_restoring: false,
        is_async: false,
    })
}

pub(super) fn parse_state<T: DeserializeOwned>(saved: &SavedState) -> Option<T> {
    json::read(&saved.value, UnknownFields::Ignore).ok()
}

pub(super) fn parse_progress(saved: &SavedState) -> Option<ConsumerState> {
    progress_after(saved, saved.changes.len())
}

/// Parses a consumer's progress as of its first `change_count` deltas.
fn progress_after(saved: &SavedState, change_count: usize) -> Option<ConsumerState> {
    let mut state = ConsumerState::read(&saved.value).ok()?;
    for change in saved.changes.iter().take(change_count) {
        state.apply_delta(change).ok()?;
    }
    Some(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_consumers_follow_their_names() {
        let names = ["$", "a", "a!", "a-b", "a-b-c", "a-c", "a0", "b"];
        let state = |name| (config_state_name(name).into(), SavedState::default());
        let states = BTreeMap::from(names.map(state));
        for (place, after) in [""].into_iter().chain(names).enumerate() {
            for max in 1..=names.len() {
                let wanted = Vec::from_iter(names[place..].iter().copied().take(max));
                assert_eq!(consumers_after(&states, after, max), wanted);
            }
        }
    }
}
