//! Parses nats-server's configuration language into a tree of values with positions.
//!
//! *Control path.* It does no I/O itself: files and environment variables are accessed through
//! [`ConfigEnv`].
//!
//! - The grammar is nats-server's (`conf/lex.go`, `conf/parse.go`): JSON with `=`, `:` or a space
//!   after keys, comments, bare words, sizes, block strings, `include` and `$VARIABLE`.
//!   `docs/reference/compatibility.md` lists the differences.
//! - No input can cause a panic or unbounded recursion, or take more time and memory than the
//!   limits below allow. A value is counted again each time a variable or an include repeats it.
//! - The parser knows nothing about options. Only error reporting consults the option table, to
//!   learn which values it may quote.

mod digest;
mod encoding;
mod error;
mod lexer;
mod parser;
mod quotable;
mod value;

use std::collections::BTreeMap;
use std::fmt;

pub use digest::digest;
pub use encoding::to_utf8;
pub use error::{ConfigError, ErrorLocation};
pub use parser::parse;
pub use value::{List, Map, MapEntry, Position, Value};

/// The parser's access to files and environment variables.
pub trait ConfigEnv {
    /// Reads a file. The parser needs at most [`FILES_BYTES_MAX`] + 1 bytes of it.
    ///
    /// # Errors
    /// A message in Go's wording, such as `open x.conf: no such file or directory`.
    fn read(&self, path: &str) -> Result<Vec<u8>, String>;

    /// The target of `path`, if it is a symbolic link.
    fn link_target(&self, _path: &str) -> Option<String> {
        None
    }

    /// The value of an environment variable.
    fn variable(&self, name: &str) -> Option<String>;
}

/// A parsed configuration file with all its includes. `Debug` shows only the path, because values
/// may be passwords.
pub struct Document {
    /// The path as the user gave it.
    pub path: String,
    pub root: Map,
    sources: Vec<Source>,
    empty_reasons: BTreeMap<Position, EmptyReason>,
}

/// The reason why a value is an empty string, when it is not a literal `""`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EmptyReason {
    /// The value comes from this variable, which is empty.
    Variable(String),
    /// The key has no value.
    MissingValue,
}

impl Document {
    /// Why the key at `position` has an empty value. `None` for a literal `""`.
    pub fn empty_reason(&self, position: Position) -> Option<&EmptyReason> {
        self.empty_reasons.get(&position)
    }

    /// Formats a position as `file:line`.
    pub fn location(&self, position: Position) -> String {
        let source = &self.sources[usize::from(position.source)];
        format!("{}:{}", source.path, position.line)
    }

    /// Creates an error at `position`, with an excerpt of its line.
    pub fn error_at(&self, position: Position, reason: impl Into<String>) -> ConfigError {
        let source = &self.sources[usize::from(position.source)];
        ConfigError::at(&source.path, &source.bytes, position, reason)
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// A source file, kept so that errors can quote its lines.
struct Source {
    path: String,
    bytes: Vec<u8>,
}

/// Maximum total size of all files. nats-server has no limit, but a larger configuration must be a
/// mistake.
pub const FILES_BYTES_MAX: usize = 8 << 20;
/// Maximum nesting depth of maps and lists, including nesting through variables.
pub const DEPTH_MAX: usize = 100;
/// Maximum length of a chain of includes.
pub const INCLUDE_DEPTH_MAX: usize = 16;
/// Maximum total number of includes.
pub const INCLUDES_MAX: usize = 1000;
/// Maximum total size of all values after variables are expanded.
pub const EXPANDED_BYTES_MAX: usize = 64 << 20;

#[cfg(test)]
mod tests;
