//! Records where a stream's messages came from, according to their headers. *Hot path* of a
//! migration.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_protocols::protocol::headers;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Provenance {
    /// The sequence of the last message read from each source. The key is the source's name,
    /// filters and destinations.
    sources: BTreeMap<String, u64>,
    /// The highest sequence whose message was removed before it could be read.
    gap: u64,
    /// The names of the streams that have republished into this one.
    pub(crate) republishers: BTreeSet<String>,
}

/// Limits the number of tracked names, because any client can set these headers.
const NAMES_MAX: usize = 1 << 14;

impl Provenance {
    #[inline]
    pub(super) fn record(&mut self, sequence: u64, header_block: &[u8]) {
        if header_block.is_empty() || self.sources.len() + self.republishers.len() >= NAMES_MAX {
            return;
        }
        // `Nats-Stream` marks a republished message, and `Nats-Stream-Source` a sourced one.
        for (name, value) in headers::iter(header_block) {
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

    pub(super) fn record_gap(&mut self, last: u64) {
        self.gap = self.gap.max(last);
    }

    /// Merges in the provenance of the messages that follow.
    pub(super) fn merge(&mut self, later: Provenance) {
        self.sources.extend(later.sources);
        self.republishers.extend(later.republishers);
        self.record_gap(later.gap);
    }

    /// Whether the headers show how far this source has been copied. They do not if a later message
    /// was removed unread, because that message may have come from the same source.
    pub(crate) fn reveals_position(&self, key: &str) -> bool {
        self.sources.get(key).copied().unwrap_or(0) >= self.gap
    }

    pub(crate) fn has_seen(&self, key: &str) -> bool {
        self.sources.contains_key(key)
    }
}
