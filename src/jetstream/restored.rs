//! The streams found in the store at startup, before they are handed to a shard or, in a cluster,
//! to the server's coordinator.

use crate::catalog::Entry;
use crate::config::StreamConfig;
use crate::json::Time;
use crate::stream::UnloadedStream;
use std::borrow::Cow;
use std::collections::BTreeMap;
use trunkline_log::{Checkpoint, OpenedLog, SavedState, StreamDirectory};

/// The result of recovering a stream at startup.
#[derive(Debug)]
pub enum Restored {
    Read(Box<OpenedLog>),
    /// The files need not be read until a client asks for the stream.
    Unread(Checkpoint, Box<UnloadedStream>),
    /// The files could not be opened.
    Offline(Box<OfflineStream>),
    /// Represents all streams of an account whose directory could not be listed.
    Unlisted,
}

/// Why a stream is offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// An operation on the stream's files failed.
    Unreadable,
    LostConfig,
    /// The files contain the name of another stream.
    NameTaken,
}

/// A stream whose files could not be opened at startup.
#[derive(Debug)]
pub struct OfflineStream {
    /// The stream according to its last checkpoint.
    pub entry: Option<Entry>,
    /// The total length of its files.
    pub bytes: u64,
    pub outage: Outage,
}

impl Restored {
    /// The stream's saved states (its configuration and its consumers' progress), if its files
    /// could be opened. For an unread stream, they are decoded on every call.
    pub fn states(&self) -> Option<Cow<'_, BTreeMap<Box<[u8]>, SavedState>>> {
        match self {
            Restored::Read(opened) => Some(Cow::Borrowed(&opened.states)),
            Restored::Unread(checkpoint, _) => Some(Cow::Owned(checkpoint.states())),
            Restored::Offline(_) | Restored::Unlisted => None,
        }
    }
}

impl Outage {
    pub fn text(self) -> &'static str {
        match self {
            Outage::Unreadable => "its files cannot be opened",
            Outage::LostConfig => "its configuration is damaged or missing",
            Outage::NameTaken => "its files contain the name of another stream",
        }
    }
}

impl OfflineStream {
    /// The stream's catalog entry. Without a checkpoint, this is an entry that has only the name
    /// from its directory.
    pub(crate) fn entry_or_default(&self, directory: &StreamDirectory) -> Entry {
        self.entry.clone().unwrap_or_else(|| Entry {
            config: StreamConfig {
                name: directory.stream.clone(),
                // Unlimited, so the stream reserves no space.
                max_bytes: -1,
                ..StreamConfig::default()
            },
            created: Time::default(),
        })
    }
}
