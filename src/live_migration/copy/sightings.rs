//! What the headers of a stream's messages say about where they come from. *Hot path* of a
//! migration.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_protocols::protocol::headers;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sightings {
    /// By the key of a source: the sequence of its last message that was read.
    sources: BTreeMap<String, u64>,
    /// The last sequence whose message was gone before it was read.
    gap: u64,
    /// The names of the streams that have republished messages into it.
    pub(crate) republishers: BTreeSet<String>,
}

/// Any client can write such headers.
const NAMES_MAX: usize = 1 << 14;

impl Sightings {
    #[inline]
    pub(super) fn note(&mut self, sequence: u64, block: &[u8]) {
        if block.is_empty() || self.sources.len() + self.republishers.len() >= NAMES_MAX {
            return;
        }
        for (name, value) in headers::iter(block) {
            let value = String::from_utf8_lossy(value);
            if name == b"Nats-Stream" && !self.republishers.contains(&*value) {
                self.republishers.insert(value.into_owned());
            } else if name == b"Nats-Stream-Source"
                && let [label, _, filters, destinations, ..] =
                    value.split(' ').collect::<Vec<_>>()[..]
            {
                self.sources
                    .insert(format!("{label} {filters} {destinations}"), sequence);
            }
        }
    }

    pub(super) fn note_gap(&mut self, last: u64) {
        self.gap = self.gap.max(last);
    }

    /// Takes those of the next messages.
    pub(super) fn add(&mut self, later: Sightings) {
        self.sources.extend(later.sources);
        self.republishers.extend(later.republishers);
        self.note_gap(later.gap);
    }

    /// Whether the headers tell how far this source is: no message behind its last one was missed.
    pub(crate) fn show_position(&self, key: &str) -> bool {
        self.sources.get(key).copied().unwrap_or(0) >= self.gap
    }

    pub(crate) fn has_seen(&self, key: &str) -> bool {
        self.sources.contains_key(key)
    }
}
