//! The setting that makes a stream's direct gets consistent. The setting is a metadata key, so that
//! any client can set it. *Control path.*

use super::StreamConfig;
use super::extensions::{CONSISTENT_READS_KEY, bool_setting};

/// Returns `None` if the setting is absent, or has an invalid value that an earlier release stored
/// without validation.
pub fn consistent_reads(config: &StreamConfig) -> Option<bool> {
    bool_setting(&config.metadata, CONSISTENT_READS_KEY)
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
