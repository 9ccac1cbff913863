//! The streams that a start finds in the store, before a host or a coordinator takes them.

use crate::catalog::Entry;
use crate::config::StreamConfig;
use crate::json::Time;
use crate::stream::UnloadedStream;
use std::borrow::Cow;
use std::collections::BTreeMap;
use trunkline_log::{Checkpoint, Opened, SavedState, StreamDirectory};

/// What a start knows of a stream.
#[derive(Debug)]
pub enum Restored {
    Read(Box<Opened>),
    /// Its files can wait until a client asks for the stream.
    Unread(Checkpoint, Box<UnloadedStream>),
    /// Its files could not be opened.
    Offline(Box<Unopened>),
    /// It stands for all streams of its account, whose directory could not be listed.
    Unlisted,
}

/// Why a stream is offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The system has refused some work on its files.
    Unreadable,
    LostConfig,
    /// Its files have the name of another stream.
    NameTaken,
}

/// What a start knows of a stream whose files it could not open.
#[derive(Debug)]
pub struct Unopened {
    /// The stream as its last checkpoint has it.
    pub entry: Option<Entry>,
    /// The length of its files.
    pub bytes: u64,
    pub outage: Outage,
}

impl Restored {
    /// The stream's saved states, if its files could be opened. Those of an unread stream are
    /// decoded at each call.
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
            Outage::NameTaken => "its files have the name of another stream",
        }
    }
}

impl Unopened {
    /// The stream, or only the name of its directory if it has no checkpoint.
    pub(crate) fn entry_in(&self, directory: &StreamDirectory) -> Entry {
        self.entry.clone().unwrap_or_else(|| Entry {
            config: StreamConfig {
                name: directory.stream.clone(),
                max_bytes: -1,
                ..StreamConfig::default()
            },
            created: Time::default(),
        })
    }
}
