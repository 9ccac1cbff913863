//! Helpers for copying a stream message by message, shared by repair and migration.

use super::check::LogFiles;
use crate::directory::{StoreDirectory, StoreListing};
use rustix::rand::{GetRandomFlags, getrandom};
use std::hash::BuildHasher;
use std::io;
use std::path::Path;
use trunkline_base::keyed::KeyedHasher;
use trunkline_log::{Log, NewMessage, Sequence, Storage};
use trunkline_os::ownership;

/// Why a stream was not copied.
#[derive(Debug)]
pub enum CopyError {
    /// This stream cannot be copied.
    Stream(String),
    /// The new store cannot be written.
    Target(String),
}

impl From<String> for CopyError {
    fn from(reason: String) -> CopyError {
        CopyError::Stream(reason)
    }
}

pub type MessageVisitor<'a> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), CopyError> + 'a;

/// Totals over the messages that were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageTotals {
    pub first: Option<Sequence>,
    pub messages: u64,
    pub bytes: u64,
    digest: u64,
}

impl MessageTotals {
    /// Adds a message to the totals and the digest. Returns the message count.
    pub fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> u64 {
        let parts = [message.subject.as_bytes(), message.headers, message.payload];
        // `KeyedHasher::default()` uses a key that differs between processes. That is fine, because
        // digests are compared only within one process.
        self.digest = KeyedHasher::default().hash_one((self.digest, sequence, message.time, parts));
        self.add_without_digest(sequence, message)
    }

    /// Counts a message without updating the digest. Returns the message count.
    pub fn add_without_digest(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> u64 {
        self.first.get_or_insert(sequence);
        self.bytes += Storage::File.message_bytes(message);
        self.messages += 1;
        self.messages
    }
}

/// Calls `visit` with a log's messages in order. Returns the number of damaged messages.
pub fn read_messages(
    log: &Log,
    files: LogFiles<'_>,
    visit: &mut MessageVisitor<'_>,
) -> Result<u64, CopyError> {
    // Counts down with each message that is read. Those that remain at the end are damaged.
    let mut unread = log.state().messages;
    let mut last = 0;
    for (file, length) in log.files_with_messages() {
        let bytes = files.read(&file.name(), 0, length);
        let bytes = bytes.map_err(path_error(&files.path.join(file.name())))?;
        for (sequence, message) in log.messages_in_file(file, &bytes) {
            if sequence > last {
                visit(sequence, &message)?;
                unread -= 1;
                last = sequence;
            }
        }
    }
    Ok(unread)
}

pub fn random<const BYTES: usize>() -> Result<[u8; BYTES], CopyError> {
    let mut bytes = [0; BYTES];
    // `getrandom` never returns short for up to 256 bytes.
    let result = getrandom(&mut bytes[..], GetRandomFlags::empty());
    result.map_err(|error| CopyError::Target(format!("Could not get random bytes: {error}")))?;
    Ok(bytes)
}

pub fn path_error(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| {
        let advice = ownership::advice(path, &error);
        format!("Could not use {}: {error}{advice}", path.display())
    }
}

/// Lists a store for a command that must not miss any stream.
///
/// # Errors
/// Fails if any directory is unreadable.
pub fn list_all_or_fail(store: &StoreDirectory) -> Result<StoreListing, String> {
    let mut listing = store.list().map_err(path_error(store.path()))?;
    match listing.unreadable.pop() {
        Some((path, error)) => Err(path_error(&path)(error)),
        None => Ok(listing),
    }
}
