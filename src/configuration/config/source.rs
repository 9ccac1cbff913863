//! The configuration file that options come from.
//!
//! *Control path.* Pure.

/// A configuration file that the server has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigFile {
    /// As the operator wrote it.
    pub path: String,
    /// nats-server's digest of the file's values.
    pub digest: String,
    /// Settings of the file that have no effect, a line each. They do not make it invalid.
    pub notes: Vec<String>,
}
