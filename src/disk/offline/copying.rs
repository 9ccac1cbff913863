//! Helpers for copying a stream message by message, shared by repair and migration.

use super::check::Files;
use crate::directory::{Listed, StoreDirectory};
use rustix::rand::{GetRandomFlags, getrandom};
use std::hash::BuildHasher;
use std::io;
use std::path::Path;
use trunkline_base::keyed::Keyed;
use trunkline_log::{Log, NewMessage, Sequence, Storage};
use trunkline_os::ownership;

/// Why a stream was not copied.
#[derive(Debug)]
pub enum Failure {
    /// This stream cannot be copied.
    Stream(String),
    /// The new store cannot be written.
    Target(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure::Stream(why)
    }
}

pub type EachMessage<'a> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), Failure> + 'a;

/// Totals over the messages that were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub first: Option<Sequence>,
    pub messages: u64,
    pub bytes: u64,
    digest: u64,
}

impl Tally {
    /// Adds a message to the totals and the digest. Returns the message count.
    pub fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> u64 {
        let parts = [message.subject.as_bytes(), message.headers, message.payload];
        // `KeyedHasher::default()` uses a key that differs between processes. That is fine, because
        // digests are compared only within one process.
        self.digest = Keyed::default().hash_one((self.digest, sequence, message.time, parts));
        self.count(sequence, message)
    }

    /// Counts a message without updating the digest. Returns the message count.
    pub fn count(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> u64 {
        self.first.get_or_insert(sequence);
        self.bytes += Storage::File.message_bytes(message);
        self.messages += 1;
        self.messages
    }
}

/// Calls `each` with a log's messages in order. Returns the number of damaged messages.
pub fn read_messages(
    log: &Log,
    files: Files<'_>,
    each: &mut EachMessage<'_>,
) -> Result<u64, Failure> {
    // Counts down with each message that is read. Those that remain at the end are damaged.
    let mut missing = log.state().messages;
    let mut last = 0;
    for (file, length) in log.files_with_messages() {
        let bytes = files.read(&file.name(), 0, length);
        let bytes = bytes.map_err(failure(&files.path.join(file.name())))?;
        for (sequence, message) in log.messages_in_file(file, &bytes) {
            if sequence > last {
                each(sequence, &message)?;
                missing -= 1;
                last = sequence;
            }
        }
    }
    Ok(missing)
}

pub fn random<const BYTES: usize>() -> Result<[u8; BYTES], Failure> {
    let mut bytes = [0; BYTES];
    // `getrandom` never returns short for up to 256 bytes.
    let got = getrandom(&mut bytes[..], GetRandomFlags::empty());
    got.map_err(|error| Failure::Target(format!("Could not get random bytes: {error}")))?;
    Ok(bytes)
}

pub fn failure(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| {
        let advice = ownership::advice(path, &error);
        format!("Could not use {}: {error}{advice}", path.display())
    }
}

/// Lists a store for a command that must not miss any stream.
///
/// # Errors
/// Fails if any directory is unreadable.
pub fn list_all_or_fail(store: &StoreDirectory) -> Result<Listed, String> {
    let mut listed = store.list().map_err(failure(store.path()))?;
    match listed.unreadable.pop() {
        Some((path, error)) => Err(failure(&path)(error)),
        None => Ok(listed),
    }
}
