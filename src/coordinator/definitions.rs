//! The catalog's copies of the definitions of long-lived consumers. *Control path.*
//!
//! A consumer lives in its stream's log. The catalog (the meta group's replicated key-value states)
//! keeps a copy of the definition, so that the consumer can be recreated when no replica has that
//! log any more: after a restart of a memory stream, or on a wiped server. The stream's leader
//! keeps the copy up to date (`host/replica/definitions.rs`).
//!
//! Each definition is a separate state, named `c`, the stream's number in hexadecimal, a dot, and
//! the consumer's name. Earlier versions preserve these states without reading them.

use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use trunkline_base::limits::MONITOR_CONSUMERS_PER_TURN;
use trunkline_jetstream::consumer::config::{DEAD_LETTER_KEY, raw_dead_letter_subject};
use trunkline_log::Log;

/// Sets that the catalog derives from the definition states.
#[derive(Debug, Default)]
pub(super) struct Definitions {
    /// The changed definitions, by stream and consumer, that have not been sent to the streams'
    /// hosts (the parts that run them on the shards) yet.
    pub(super) changed: BTreeSet<(u64, String)>,
    /// Streams that no longer exist but still have definitions.
    pub(super) orphaned: BTreeSet<u64>,
}

impl Definitions {
    /// Updates the sets after the log has put or removed `state_name`.
    pub(super) fn handle_state_change(&mut self, log: &Log, state_name: &[u8]) {
        let Ok(state_name) = std::str::from_utf8(state_name) else {
            return;
        };
        let consumer_parts = state_name
            .strip_prefix('c')
            .and_then(|text| text.split_once('.'));
        let hex_number = match consumer_parts {
            Some((hex_number, _)) => Some(hex_number),
            None => state_name.strip_prefix('s'),
        };
        let Some(number) = hex_number.and_then(|text| u64::from_str_radix(text, 16).ok()) else {
            return;
        };

        if let Some((_, consumer)) = consumer_parts {
            self.changed.insert((number, consumer.to_owned()));
        }
        let has_stream = log.states().contains_key(format!("s{number:x}").as_bytes());
        if !has_stream && for_stream(log, number).next().is_some() {
            self.orphaned.insert(number);
        } else {
            self.orphaned.remove(&number);
        }
    }
}

/// The name of the state that holds a consumer's definition.
pub(super) fn state_name(stream: u64, consumer: &str) -> String {
    format!("c{stream:x}.{consumer}")
}

pub(super) fn get<'a>(log: &'a Log, stream: u64, consumer: &str) -> Option<&'a [u8]> {
    let saved = log.states().get(state_name(stream, consumer).as_bytes())?;
    Some(&saved.value)
}

/// The names of a stream's consumers, each with its definition.
pub(super) fn for_stream(log: &Log, stream: u64) -> impl Iterator<Item = (&str, &[u8])> {
    let prefix = state_name(stream, "");
    let from = (Bound::Included(prefix.as_bytes()), Bound::Unbounded);
    let states = log.states().range::<[u8], _>(from);
    states.map_while(move |(state, saved)| {
        let name = std::str::from_utf8(state.strip_prefix(prefix.as_bytes())?).ok()?;
        Some((name, &saved.value[..]))
    })
}

type StateName = Box<[u8]>;

/// Scans one page of definitions, starting at the state `from`. Returns their dead letter subjects,
/// each with its stream's number, and the state at which to continue.
pub(super) fn dead_letter_subjects(
    log: &Log,
    from: &[u8],
) -> (Vec<(u64, String)>, Option<StateName>) {
    let from = (Bound::Included(from.max(&b"c"[..])), Bound::Unbounded);
    let states = log.states().range::<[u8], _>(from);
    let mut states = states.take_while(|(state, _)| state.starts_with(b"c"));
    let page = states.by_ref().take(MONITOR_CONSUMERS_PER_TURN);
    let subjects = page.filter_map(|(state, saved)| {
        // Skip the JSON parsing if the key does not occur at all.
        memchr::memmem::find(&saved.value, DEAD_LETTER_KEY.as_bytes())?;
        let (digits, _) = std::str::from_utf8(&state[1..]).ok()?.split_once('.')?;
        let definition: WithMetadata = serde_json::from_slice(&saved.value).ok()?;
        let subject = raw_dead_letter_subject(&definition.config.metadata)?.to_owned();
        Some((u64::from_str_radix(digits, 16).ok()?, subject))
    });
    let subjects = subjects.collect();
    (subjects, states.next().map(|(state, _)| state.clone()))
}

/// Deserializes only the metadata of a definition.
#[derive(Deserialize)]
struct WithMetadata {
    config: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    metadata: BTreeMap<String, String>,
}
