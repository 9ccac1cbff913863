//! Whether the direct gets of a stream must be consistent. That is in the metadata, which every
//! client can set. *Control path.*

use super::StreamConfig;
use crate::errors::{ApiError, STREAM_INVALID_CONFIG};
use std::collections::BTreeMap;

pub const CONSISTENT_READS_KEY: &str = "trunkline.consistent_reads";

/// Answers have this while the setting is in force. Tools leave keys that begin with `_nats.` out
/// of the configurations that they compare and copy.
pub(super) const IN_FORCE_KEY: &str = "_nats.trunkline.consistent_reads";

/// `None` without the setting, or with a value that an earlier release has stored unchecked.
pub fn consistent_reads(config: &StreamConfig) -> Option<bool> {
    config.metadata.get(CONSISTENT_READS_KEY)?.parse().ok()
}

/// Refuses a value that a request brings anew. The one that `old` has may stay, and so may that of
/// a backup or of a migrated store.
pub fn check_consistent_reads(
    old: Option<&StreamConfig>,
    new: &StreamConfig,
) -> Result<(), ApiError> {
    let value = new.metadata.get(CONSISTENT_READS_KEY);
    let is_new =
        value.is_some() && value != old.and_then(|it| it.metadata.get(CONSISTENT_READS_KEY));
    match is_new && consistent_reads(new).is_none() {
        true => Err(STREAM_INVALID_CONFIG.with(format_args!(
            "{CONSISTENT_READS_KEY} must be \"true\" or \"false\""
        ))),
        false => Ok(()),
    }
}

/// Makes the metadata of an answer say whether the server honours the setting.
pub fn show_consistent_reads(metadata: &mut BTreeMap<String, String>, is_in_force: bool) {
    // A server of an earlier release may have stored what a client has sent back.
    metadata.remove(IN_FORCE_KEY);
    metadata.extend(is_in_force.then(|| (IN_FORCE_KEY.to_owned(), "true".to_owned())));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(value: &str) -> StreamConfig {
        StreamConfig {
            metadata: [(CONSISTENT_READS_KEY.to_owned(), value.to_owned())].into(),
            ..StreamConfig::default()
        }
    }

    #[test]
    fn only_true_and_false_are_taken_but_a_stored_value_may_stay() {
        for (value, setting) in [("true", Some(true)), ("false", Some(false))] {
            assert_eq!(consistent_reads(&with(value)), setting);
            assert_eq!(check_consistent_reads(None, &with(value)), Ok(()));
        }
        for value in ["", "True", "1", "yes", "true "] {
            let config = with(value);
            assert_eq!(consistent_reads(&config), None);
            assert!(check_consistent_reads(None, &config).is_err());
            assert!(check_consistent_reads(Some(&with("true")), &config).is_err());
            assert_eq!(check_consistent_reads(Some(&config), &config), Ok(()));
        }
    }
}
