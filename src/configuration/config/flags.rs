//! Flags that the command line has set, kept so that they win over a configuration file each time
//! the server reads it.
//!
//! *Control path.* Pure.

use super::table::{Draft, Row};
use std::fmt;

/// Valid flags for options, in the order of the command line.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub(super) struct Flags(pub(super) Vec<Flag>);

impl Flags {
    /// Stores their values in `draft`.
    pub(super) fn apply(&self, draft: &mut Draft) {
        for flag in &self.0 {
            let stored = flag.row.set(draft, &flag.value);
            assert!(
                stored.is_ok(),
                "-{} was valid before: {stored:?}",
                flag.name
            );
        }
    }
}

/// One flag. Its value may be a password, so `Debug` does not print it.
#[derive(Clone)]
pub(super) struct Flag {
    pub(super) row: &'static Row,
    /// The name that the operator used.
    pub(super) name: &'static str,
    pub(super) value: String,
}

impl fmt::Debug for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "-{}=…", self.name)
    }
}

impl PartialEq for Flag {
    fn eq(&self, other: &Flag) -> bool {
        (self.name, &self.value) == (other.name, &other.value)
    }
}

impl Eq for Flag {}
