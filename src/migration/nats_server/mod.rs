//! nats-server's store format. A restore also reads some of these files, so the formats of blocks,
//! indexes, configurations and consumers are in [`trunkline_jetstream::backup::nats_files`].
//!
//! | file | contents |
//! |---|---|
//! | `reader`, `writer` | read and write the directory of one stream |
//! | [`live_scan`] | `LiveScan`: scans the blocks for live messages, if the index is stale |
//! | [`sources`] | `sources.db`: the positions of sources |
//! | [`sealing`] | `*.key`: encryption |
//!
//! Invariant: the files are untrusted and may be corrupt. Every count or length from a file is
//! checked against the remaining bytes before use.

pub mod live_scan;
pub(crate) mod reader;
pub mod sealing;
pub mod sources;
pub(crate) mod writer;

#[cfg(test)]
mod tests;
