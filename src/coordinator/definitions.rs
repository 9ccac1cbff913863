//! The definitions of lasting consumers, as the catalog keeps them. *Control path.*
//!
//! A consumer lives in the log of its stream. The catalog has a copy of its definition, so that it
//! comes back when no replica has that log any more: after the restart of a memory stream, or on a
//! wiped server. The stream's leader keeps the copy current (`host/replica/defining.rs`).
//!
//! Each definition is a state of its own: `c`, the number of the stream in hexadecimal, a dot, and
//! the name of the consumer. Earlier versions keep such states without reading them.

use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use trunkline_base::limits::SURVEYED_CONSUMERS;
use trunkline_jetstream::consumer::config::{DEAD_LETTER_KEY, asked_letter_subject};
use trunkline_log::Log;

/// The catalog derives these sets from the states that hold definitions.
#[derive(Debug, Default)]
pub(super) struct Definitions {
    /// The streams and consumers that have changed, until the coordinator has told the hosts.
    pub(super) changed: BTreeSet<(u64, String)>,
    /// The streams that have definitions, and are gone.
    pub(super) orphaned: BTreeSet<u64>,
}

impl Definitions {
    /// Takes note of a state that the log has put or removed.
    pub(super) fn follow(&mut self, log: &Log, state: &[u8]) {
        let Ok(state) = std::str::from_utf8(state) else {
            return;
        };
        let of_consumer = state.strip_prefix('c').and_then(|it| it.split_once('.'));
        let digits = of_consumer.map(|(digits, _)| digits);
        let digits = digits.or_else(|| state.strip_prefix('s'));
        let Some(number) = digits.and_then(|it| u64::from_str_radix(it, 16).ok()) else {
            return;
        };
        self.changed
            .extend(of_consumer.map(|(_, name)| (number, name.to_owned())));
        let has_stream = log.states().contains_key(format!("s{number:x}").as_bytes());
        if !has_stream && of_stream(log, number).next().is_some() {
            self.orphaned.insert(number)
        } else {
            self.orphaned.remove(&number)
        };
    }
}

/// The name of the state with the definition of a consumer.
pub(super) fn state_of(stream: u64, consumer: &str) -> String {
    format!("c{stream:x}.{consumer}")
}

pub(super) fn get<'a>(log: &'a Log, stream: u64, consumer: &str) -> Option<&'a [u8]> {
    let saved = log.states().get(state_of(stream, consumer).as_bytes())?;
    Some(&saved.value)
}

/// The names of a stream's consumers, each with its definition.
pub(super) fn of_stream(log: &Log, stream: u64) -> impl Iterator<Item = (&str, &[u8])> {
    let prefix = state_of(stream, "");
    let from = (Bound::Included(prefix.as_bytes()), Bound::Unbounded);
    let states = log.states().range::<[u8], _>(from);
    states.map_while(move |(state, saved)| {
        let name = std::str::from_utf8(state.strip_prefix(prefix.as_bytes())?).ok()?;
        Some((name, &saved.value[..]))
    })
}

type StateName = Box<[u8]>;

/// The subjects for dead letters in the next definitions from the state `from` on, each with the
/// number of its stream. Also returns the state to go on with.
pub(super) fn letter_subjects(log: &Log, from: &[u8]) -> (Vec<(u64, String)>, Option<StateName>) {
    let from = (Bound::Included(from.max(&b"c"[..])), Bound::Unbounded);
    let states = log.states().range::<[u8], _>(from);
    let mut states = states.take_while(|(state, _)| state.starts_with(b"c"));
    let page = states.by_ref().take(SURVEYED_CONSUMERS);
    let found = page.filter_map(|(state, saved)| {
        memchr::memmem::find(&saved.value, DEAD_LETTER_KEY.as_bytes())?;
        let (digits, _) = std::str::from_utf8(&state[1..]).ok()?.split_once('.')?;
        let definition: WithMetadata = serde_json::from_slice(&saved.value).ok()?;
        let subject = asked_letter_subject(&definition.config.metadata)?.to_owned();
        Some((u64::from_str_radix(digits, 16).ok()?, subject))
    });
    let found = found.collect();
    (found, states.next().map(|(state, _)| state.clone()))
}

/// The part of a definition that has the metadata.
#[derive(Deserialize)]
struct WithMetadata {
    config: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    metadata: BTreeMap<String, String>,
}
