//! The flags given on the command line. They are kept so that they override the configuration file
//! on every reload.
//!
//! *Control path.* No I/O.

use super::help::with_dashes;
use super::table::{IgnoredType, OptionKind, OptionsBuilder, Row, ValueError};
use std::fmt;

/// Validated option flags, in command-line order.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub(super) struct Flags(pub(super) Vec<Flag>);

impl Flags {
    /// Stores the flags' values in `builder`.
    pub(super) fn apply(&self, builder: &mut OptionsBuilder) {
        for flag in &self.0 {
            let result = flag.store(builder);
            assert!(
                result.is_ok(),
                "-{} was valid before: {result:?}",
                flag.name
            );
        }
    }
}

/// One flag. Its value may be a password, so `Debug` does not print it.
#[derive(Clone)]
pub(super) struct Flag {
    pub(super) row: &'static Row,
    /// The alias that was used on the command line.
    pub(super) name: &'static str,
    pub(super) value: String,
}

impl Flag {
    /// Stores the value in `builder`, or a warning if the flag has no effect.
    pub(super) fn store(&self, builder: &mut OptionsBuilder) -> Result<(), ValueError> {
        match self.row.kind {
            OptionKind::Ignored(IgnoredType::Integer) if self.value == "0" => {}
            OptionKind::Ignored(_) => {
                let note = format!(
                    "{} has no effect: {}",
                    with_dashes(self.name),
                    self.row.help
                );
                builder.options.flag_notes.push(note);
            }
            _ => self.row.set(builder, &self.value)?,
        }
        Ok(())
    }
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
