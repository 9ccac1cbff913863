//! The file in which the monitor stores the history of streams. *On threads that may block.*
//!
//! It holds one JSON event per line, and is replaced as a whole. In an encrypted store, it has the
//! same header and cipher as a segment, with a new file key for each version.

use super::layers::StoreKey;
use super::server_name::{replace, temp_name};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

/// The leading `%` means that this name cannot collide with an account's directory.
const NAME: &str = "%history";

/// Whether an entry of the store's directory is this file, or the temporary file that replaces it.
pub(super) fn is_history_file(name: &str) -> bool {
    name == NAME || name == temp_name(NAME)
}

#[derive(Clone, Debug)]
pub struct HistoryFile {
    pub(super) store: PathBuf,
    pub(super) key: Option<Arc<StoreKey>>,
}

impl HistoryFile {
    /// Returns the content, or an empty vector if there is no file. A plaintext file in an
    /// encrypted store predates the key, and this call rewrites it encrypted.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let stored = match std::fs::read(self.store.join(NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            stored => stored?,
        };
        let Some(key) = &self.key else {
            return Ok(stored);
        };
        if let Some(content) = key.decrypt_file(&stored) {
            return Ok(content);
        }
        self.write(stored.clone())?;
        Ok(stored)
    }

    /// Leaves no plaintext from before the store had a key, not even in the temporary file of an
    /// interrupted write.
    pub(super) fn encrypt(&self) -> io::Result<()> {
        match std::fs::remove_file(self.store.join(temp_name(NAME))) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.read().map(drop),
        }
    }

    /// Replaces the file atomically: a crash leaves either the old or the new content.
    pub fn write(&self, content: Vec<u8>) -> io::Result<()> {
        match &self.key {
            Some(key) => replace(&self.store, NAME, &key.encrypt_file(content)?),
            None => replace(&self.store, NAME, &content),
        }
    }
}
