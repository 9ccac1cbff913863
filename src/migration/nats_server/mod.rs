//! The store of nats-server. A restore reads some of its files too, so the formats of blocks,
//! indexes, configurations and consumers are in [`trunkline_jetstream::backup::nats_files`].
//!
//! | file | what is in it |
//! |---|---|
//! | `reader`, `writer` | read and write the directory of one stream |
//! | [`survey`] | finds the messages that are alive in the blocks, if the index is behind |
//! | [`sources`] | `sources.db`: how far the sources are |
//! | [`sealing`] | `*.key`: encryption |
//!
//! Invariant: the files may be damaged or may lie. No count or length from a file is used before
//! it has been compared with what is left.

pub(crate) mod reader;
pub mod sealing;
pub mod sources;
pub mod survey;
pub(crate) mod writer;

#[cfg(test)]
mod tests;
