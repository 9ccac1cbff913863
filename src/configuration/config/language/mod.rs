//! nats-server's configuration language: turns text into a tree of values with positions.
//!
//! *Control path.* Pure: files and the environment come in through [`Surroundings`].
//!
//! - The grammar is nats-server's (`conf/lex.go`, `conf/parse.go`): JSON with `=`, `:` or a space
//!   after keys, comments, bare words, sizes, block texts, `include` and `$VARIABLE`.
//!   `docs/reference/compatibility.md` lists the differences.
//! - No input makes it panic, recurse without bound, or take more time and memory than the limits
//!   below allow. A value counts each time that a variable or an include repeats it.
//! - It does not know the options. Only a fault asks the table which values it may quote.

mod digest;
mod encoding;
mod fault;
mod lexer;
mod parser;
mod quotable;
mod value;

use std::collections::BTreeMap;
use std::fmt;

pub use digest::digest;
pub use encoding::as_utf8;
pub use fault::{Fault, FaultPosition};
pub use parser::parse;
pub use value::{List, Map, MapEntry, Position, Value};

/// What the language needs from outside.
pub trait Surroundings {
    /// The bytes of a file. The parser needs at most [`FILES_BYTES_MAX`] bytes and one more.
    ///
    /// # Errors
    /// The reason in Go's words, such as `open x.conf: no such file or directory`.
    fn read(&self, path: &str) -> Result<Vec<u8>, String>;

    /// The file to which `path` leads, if it is a symbolic link.
    fn link_target(&self, _path: &str) -> Option<String> {
        None
    }

    /// The value of an environment variable.
    fn variable(&self, name: &str) -> Option<String>;
}

/// A configuration file with all files that it includes. `Debug` shows only the path, because the
/// values may be passwords.
pub struct Document {
    /// As the operator wrote it.
    pub path: String,
    pub root: Map,
    sources: Vec<Source>,
    unwritten: BTreeMap<Position, Unwritten>,
}

/// Why a key has an empty text, if the file does not say `""`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unwritten {
    /// This variable is empty.
    Variable(String),
    /// There is no value behind the key.
    Value,
}

impl Document {
    /// Why the key at `position` has an empty text. `None` if the file says `""`.
    pub fn unwritten(&self, position: Position) -> Option<&Unwritten> {
        self.unwritten.get(&position)
    }

    /// `file:line` of a position.
    pub fn place(&self, position: Position) -> String {
        let source = &self.sources[usize::from(position.source)];
        format!("{}:{}", source.path, position.line)
    }

    /// A fault at `position`, with its line.
    pub fn fault(&self, position: Position, reason: impl Into<String>) -> Fault {
        let source = &self.sources[usize::from(position.source)];
        Fault::at(&source.path, &source.bytes, position, reason)
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// A file that was read. Faults show its lines.
struct Source {
    path: String,
    bytes: Vec<u8>,
}

/// Bytes of all files together. nats-server has no limit, but a longer configuration must be a
/// mistake.
pub const FILES_BYTES_MAX: usize = 8 << 20;
/// Maps and lists inside each other, also through variables.
pub const DEPTH_MAX: usize = 100;
/// Files that include each other in a chain.
pub const INCLUDE_DEPTH_MAX: usize = 16;
/// Includes in all files together.
pub const INCLUDES_MAX: usize = 1000;
/// Bytes of all values if every variable were replaced by its value.
pub const EXPANDED_BYTES_MAX: usize = 64 << 20;

#[cfg(test)]
mod tests;
