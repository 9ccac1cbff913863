//! The configuration file that options come from.
//!
//! *Control path.* No I/O.

/// A configuration file that the server has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigFile {
    /// The path as the user gave it.
    pub path: String,
    /// nats-server's digest of the file's values.
    pub digest: String,
    /// One line per setting that has no effect. These do not make the file invalid.
    pub notes: Vec<String>,
}
