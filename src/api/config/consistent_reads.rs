//! The setting that makes a stream's direct gets consistent. The setting is a metadata key, so that
//! any client can set it. *Control path.*

use super::StreamConfig;
use super::extensions::{CONSISTENT_READS_KEY, bool_setting};
use std::collections::BTreeMap;

/// Added to responses while the setting is in effect.
const EFFECTIVE_KEY: &str = "_nats.trunkline.consistent_reads";

/// Returns `None` if the setting is absent, or has an invalid value that an earlier release stored
/// without validation.
pub fn consistent_reads(config: &StreamConfig) -> Option<bool> {
    bool_setting(&config.metadata, CONSISTENT_READS_KEY)
}

/// Updates a response's metadata to show whether the server honours the setting.
pub fn show_consistent_reads(metadata: &mut BTreeMap<String, String>, is_effective: bool) {
    // An earlier release may have stored the key after a client echoed it back.
    metadata.remove(EFFECTIVE_KEY);
    metadata.extend(is_effective.then(|| (EFFECTIVE_KEY.to_owned(), "true".to_owned())));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::check_extension_values;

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
            assert_eq!(check_extension_values(None, &with(value)), Ok(()));
        }
        for value in ["", "True", "1", "yes", "true "] {
            let config = with(value);
            assert_eq!(consistent_reads(&config), None);
            assert!(check_extension_values(None, &config).is_err());
            assert!(check_extension_values(Some(&with("true")), &config).is_err());
            assert_eq!(check_extension_values(Some(&config), &config), Ok(()));
        }
    }
}
