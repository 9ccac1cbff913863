//! Trunkline-specific stream and consumer settings. They are metadata keys, which any client can
//! set and which nats-server stores without interpreting. *Control path.*
//!
//! Applications are often unaware of a key that an operator added. A create request therefore need
//! not repeat the key, and the server warns when an update drops it.

use super::filling::FILLING_KEY;
use std::collections::BTreeMap;

pub type Metadata = BTreeMap<String, String>;

pub const ARCHIVE_KEY: &str = "trunkline.archive";
pub const CONSISTENT_READS_KEY: &str = "trunkline.consistent_reads";
pub const DURABILITY_KEY: &str = "trunkline.durability";
pub const KEEP_LAST_KEY: &str = "trunkline.keep_last";
pub const EXPECTED_LOSSES_KEY: &str = "trunkline.losses_are_meant";
pub const RENEW_TTL_KEY: &str = "trunkline.renew_ttl";
pub const DEAD_LETTER_KEY: &str = "trunkline.dead_letter_subject";
pub const ORDER_KEY: &str = "trunkline.order_by";
pub const NAK_BACKOFF_KEY: &str = "trunkline.nak_backoff";
pub const REDELIVER_KEY: &str = "trunkline.redeliver_on_disconnect";
/// The name of the owning user, on a consumer or on a stream with sources. Set by the server.
pub const OWNER_KEY: &str = "trunkline.owner";

/// Lists the settings that the last update dropped. This key is stored, but not sent to clients.
const DROPPED_KEY: &str = "_nats.trunkline.dropped";

/// The Trunkline-specific stream settings. Code that must handle all of them matches on this enum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamSetting {
    Archive,
    ConsistentReads,
    Durability,
    KeepLast,
    ExpectedLosses,
    RenewTtl,
}

impl StreamSetting {
    pub const ALL: [StreamSetting; 6] = [
        StreamSetting::Archive,
        StreamSetting::ConsistentReads,
        StreamSetting::Durability,
        StreamSetting::KeepLast,
        StreamSetting::ExpectedLosses,
        StreamSetting::RenewTtl,
    ];

    const KEYS: [&str; StreamSetting::ALL.len()] = {
        let mut keys = [""; StreamSetting::ALL.len()];
        let mut place = 0;
        while place < keys.len() {
            keys[place] = StreamSetting::ALL[place].key();
            place += 1;
        }
        keys
    };

    pub const fn key(self) -> &'static str {
        match self {
            StreamSetting::Archive => ARCHIVE_KEY,
            StreamSetting::ConsistentReads => CONSISTENT_READS_KEY,
            StreamSetting::Durability => DURABILITY_KEY,
            StreamSetting::KeepLast => KEEP_LAST_KEY,
            StreamSetting::ExpectedLosses => EXPECTED_LOSSES_KEY,
            StreamSetting::RenewTtl => RENEW_TTL_KEY,
        }
    }
}

/// The Trunkline-specific settings of either streams or consumers.
#[derive(Clone, Copy, Debug)]
pub struct Extensions {
    kind: &'static str,
    pub keys: &'static [&'static str],
}

pub const STREAM_EXTENSIONS: Extensions = Extensions {
    kind: "stream",
    keys: &StreamSetting::KEYS,
};
pub const CONSUMER_EXTENSIONS: Extensions = Extensions {
    kind: "consumer",
    keys: &[DEAD_LETTER_KEY, ORDER_KEY, NAK_BACKOFF_KEY, REDELIVER_KEY],
};

/// Parses a boolean setting. Returns `None` if the key is absent, or if an invalid value was stored
/// without validation.
pub fn bool_setting(metadata: &Metadata, key: &str) -> Option<bool> {
    metadata.get(key)?.parse().ok()
}

pub fn is_enabled(metadata: &Metadata, key: &str) -> bool {
    bool_setting(metadata, key) == Some(true)
}

impl Extensions {
    /// Copies the settings that a create request omits from the existing stream or consumer.
    pub fn inherit(self, existing: &Metadata, requested: &mut Metadata) {
        for (key, value) in (self.keys.iter()).filter_map(|key| existing.get_key_value(*key)) {
            requested
                .entry(key.clone())
                .or_insert_with(|| value.clone());
        }
    }

    /// Returns the keys of the settings that have a non-default value.
    pub fn in_use(self, metadata: &Metadata) -> impl Iterator<Item = &'static str> {
        let default = |key: &str| if key == ARCHIVE_KEY { "true" } else { "false" };
        let is_used = move |key: &&str| {
            metadata
                .get(*key)
                .is_some_and(|value| value != default(key))
        };
        self.keys.iter().copied().filter(is_used)
    }

    /// Records in `new` which settings an update drops. A no-op update keeps the previous record,
    /// because an application may repeat its update at every start.
    pub fn record_dropped(self, old: &Metadata, new: &mut Metadata, is_change: bool) {
        let dropped = self.in_use(old).filter(|key| !new.contains_key(*key));
        let dropped = if is_change {
            dropped.collect::<Vec<_>>().join(", ")
        } else {
            old.get(DROPPED_KEY).cloned().unwrap_or_default()
        };
        if !dropped.is_empty() {
            new.insert(DROPPED_KEY.to_owned(), dropped);
        }
    }

    /// Returns a warning if the metadata probably does not do what the user intended. The text is a
    /// sentence without its subject, which is the stream or consumer.
    pub fn warning(self, metadata: &Metadata) -> Option<String> {
        let dropped = metadata
            .get(DROPPED_KEY)
            .map(|keys| format!("has lost {keys}: an update omitted it"));

        let unknown = metadata.keys().find(|key| self.is_misspelt_key(key));
        let unknown = unknown.map(|key| {
            let kind = self.kind;
            let key = format!("{key:.100}");
            // Suggest a similar key, if there is one.
            let hint = self
                .closest_key(&key)
                .map(|closest| format!("; did you mean {closest}?"))
                .unwrap_or_default();
            format!("has the metadata {key:?}, which is not a setting of a {kind}{hint}")
        });

        let warnings = dropped.into_iter().chain(unknown);
        warnings.reduce(|first, second| format!("{first}. It also {second}"))
    }

    /// Returns the [`Extensions::warning`] for `new`, unless `old` had the same warning.
    pub fn new_warning(self, old: &Metadata, new: &Metadata) -> Option<String> {
        let old_warning = self.warning(old);
        self.warning(new)
            .filter(|warning| Some(warning) != old_warning.as_ref())
    }

    /// Returns the [`Extensions::warning`] as a complete sentence.
    pub fn warning_sentence(self, metadata: &Metadata) -> Option<String> {
        Some(format!("The {} {}", self.kind, self.warning(metadata)?))
    }

    fn is_misspelt_key(self, key: &str) -> bool {
        let has_prefix = |prefix: &str| {
            let start = key.trim_start().get(..prefix.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        };
        !self.keys.contains(&key)
            && ![OWNER_KEY, FILLING_KEY].contains(&key)
            && (has_prefix("trunkline.") || has_prefix("tr") && self.closest_key(key).is_some())
    }

    fn closest_key(self, key: &str) -> Option<&'static str> {
        let key = format!("{key:.100}").to_lowercase();
        let distances = self
            .keys
            .iter()
            .map(|known| (strsim::damerau_levenshtein(&key, known), *known));
        // Allow one edit per five characters.
        let close_matches = distances.filter(|(distance, known)| *distance <= known.len() / 5);
        close_matches.min().map(|(_, known)| known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(key: &str, value: &str) -> Metadata {
        [(key.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn a_misspelt_key_gets_the_likely_one() {
        for key in [
            "trunkline.orderby",
            "Trunkline.Order-By",
            "trunklin.order_by",
        ] {
            let warning = CONSUMER_EXTENSIONS.warning(&with(key, "subject")).unwrap();
            assert!(
                warning.ends_with("did you mean trunkline.order_by?"),
                "{warning}"
            );
        }
        let misplaced = STREAM_EXTENSIONS
            .warning(&with(ORDER_KEY, "subject"))
            .unwrap();
        assert!(
            misplaced.ends_with("not a setting of a stream"),
            "{misplaced}"
        );
        for key in [ORDER_KEY, OWNER_KEY, "trace", "team", "é"] {
            assert_eq!(CONSUMER_EXTENSIONS.warning(&with(key, "x")), None);
        }
    }

    #[test]
    fn only_a_setting_that_is_on_and_left_out_counts_as_dropped() {
        let [on, off] = ["true", "false"].map(|value| with(KEEP_LAST_KEY, value));
        let none = Metadata::new();
        for (old, new, is_dropped) in [(&on, &none, true), (&on, &off, false), (&off, &none, false)]
        {
            let mut new = new.clone();
            STREAM_EXTENSIONS.record_dropped(old, &mut new, true);
            assert_eq!(STREAM_EXTENSIONS.warning(&new).is_some(), is_dropped);
        }
    }
}
