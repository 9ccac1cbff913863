//! Encryption and compression, as layers between a log and its files. *On threads that may block.*
//!
//! A log sees the same offsets, lengths and bytes regardless of layers. A file's first bytes
//! identify its layers. Content is compressed first, and then encrypted.
//!
//! | file | purpose |
//! |---|---|
//! | `encrypted` | the header of an encrypted file, and its stream cipher |
//! | `keys` | the store's key, sealed with the configured key |
//! | `compressed` | the frames of a compressed segment |
//! | `rewriting` | rewrites a file with different layers |
//! | `spare_headers` | a copy of each encrypted segment's header, in a separate file |
//! | `sweep` | the startup pass over an encrypted store's files |
//!
//! Invariant: the store's format declares layers before the first such file exists. Other stores
//! pay nothing for them.

mod compressed;
pub(super) mod encrypted;
pub(super) mod keys;
pub(super) mod rewriting;
pub(super) mod spare_headers;
pub(super) mod sweep;

use super::directory::StoreDirectory;
use super::read_buffers::READ_BUFFERS;
use super::work;
use bytes::Bytes;
use encrypted::{FileCipher, HEADER_BYTES, Header};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use trunkline_log::overwrite_erased_padding;

pub(super) use encrypted::StoreKey;

/// The raw bytes of a file as stored.
pub(super) trait RawFile {
    /// Reads a range. The result is shorter at the end of the file.
    fn read_range(&self, offset: u32, bytes: u32) -> io::Result<Vec<u8>>;
    fn length(&self) -> io::Result<u64>;
}

/// A file of a log, with its layers.
#[derive(Debug)]
pub(super) struct LogFile<S = File> {
    raw: S,
    cipher: Option<FileCipher>,
    /// The uncompressed length, if the file is compressed.
    uncompressed_len: Option<u32>,
}

/// The error for a commit batch on a file that accepts no more. The log continues in a new file.
pub(super) const CLOSED: ErrorKind = ErrorKind::ResourceBusy;

impl RawFile for File {
    fn read_range(&self, offset: u32, bytes: u32) -> io::Result<Vec<u8>> {
        work::read(self, offset, bytes).map(Vec::from)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

impl<S: RawFile> LogFile<S> {
    /// Detects the layers of an open file.
    pub(super) fn detect(store: &StoreDirectory, path: &Path, raw: S) -> io::Result<LogFile<S>> {
        let mut file = LogFile {
            raw,
            cipher: None,
            uncompressed_len: None,
        };
        if !store.has_layers() {
            return Ok(file);
        }

        let mut prefix = file
            .raw
            .read_range(0, HEADER_BYTES + compressed::HEAD_BYTES)?;
        let mut header = Header::parse(&prefix);
        if header.is_none() && store.key().is_some() && !is_plain(&prefix) {
            header = spare_headers::find(path, &file.raw)?;
        }

        if let Some(header) = header {
            let cipher = store.key().and_then(|key| key.cipher_for(header));
            let cipher = cipher.ok_or_else(foreign_file_error)?;
            prefix.drain(..HEADER_BYTES as usize);
            cipher.apply(0, &mut prefix);
            file.cipher = Some(cipher);
        }

        file.uncompressed_len = compressed::content_length(&prefix, &file)?;
        Ok(file)
    }

    /// The length of the content.
    pub(super) fn length(&self) -> io::Result<u64> {
        self.uncompressed_len
            .map_or_else(|| self.decrypted_length(), |length| Ok(length.into()))
    }

    /// Reads a range of the content. The result is shorter at the end.
    pub(super) fn read(&self, offset: u32, bytes: u32) -> io::Result<Bytes> {
        let content = match self.uncompressed_len {
            Some(length) => compressed::read(self, length, offset, bytes)?,
            None => self.read_decrypted(offset, bytes)?,
        };
        // If the content still starts with a layer's header, the file comes from another store.
        // Fail, because the log would mistake those bytes for corruption.
        if offset == 0 && (Header::parse(&content).is_some() || compressed::is_head(&content)) {
            return Err(foreign_file_error());
        }
        Ok(READ_BUFFERS.share(content))
    }

    fn read_decrypted(&self, offset: u32, bytes: u32) -> io::Result<Vec<u8>> {
        let mut content = self.raw.read_range(self.stored_offset(offset), bytes)?;
        // The stream cipher is its own inverse.
        self.encrypt(offset, &mut content);
        Ok(content)
    }

    fn decrypted_length(&self) -> io::Result<u64> {
        let header_bytes = self.stored_offset(0).into();
        Ok(self.raw.length()?.saturating_sub(header_bytes))
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.uncompressed_len.is_some()
    }

    /// Encrypts, in place, the content bytes at `offset`. The result belongs at
    /// [`LogFile::stored_offset`] in the file.
    pub(super) fn encrypt(&self, offset: u32, bytes: &mut [u8]) {
        if let Some(cipher) = &self.cipher {
            cipher.apply(offset, bytes);
        }
    }

    /// Converts an offset below the compression layer to a file offset.
    pub(super) fn stored_offset(&self, offset: u32) -> u32 {
        offset.saturating_add(HEADER_BYTES * u32::from(self.cipher.is_some()))
    }
}

/// Whether the stored bytes start like those of an unencrypted file.
fn is_plain(start: &[u8]) -> bool {
    compressed::is_uncompressed(start) || compressed::is_head(start)
}

fn foreign_file_error() -> io::Error {
    io::Error::other("it is an encrypted or compressed file of another store")
}

impl LogFile {
    pub(super) fn open(
        store: &StoreDirectory,
        path: &Path,
        will_write: bool,
    ) -> io::Result<LogFile> {
        let file = OpenOptions::new().read(true).write(will_write).open(path)?;
        LogFile::detect(store, path, file)
    }

    /// Creates or truncates a file, encrypted if there is a key. Only a file that
    /// `is_appendable` can be a log's open segment.
    pub(super) fn create(
        key: Option<&StoreKey>,
        path: &Path,
        is_appendable: bool,
    ) -> io::Result<LogFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let raw = options.mode(0o600).open(path)?;
        let cipher = key.map(|key| key.new_cipher(is_appendable)).transpose()?;
        if let Some(cipher) = &cipher {
            raw.write_all_at(&cipher.header.to_bytes(), 0)?;
        }
        Ok(LogFile {
            raw,
            cipher,
            uncompressed_len: None,
        })
    }

    pub(super) fn file(&self) -> &File {
        &self.raw
    }

    /// Fails with [`CLOSED`] unless a commit batch may be appended. A keystream position must not
    /// be reused, and an earlier process may have written more than the file now holds.
    pub(super) fn check_appendable(&self, store: &StoreDirectory) -> io::Result<()> {
        let is_open = |key: &StoreKey| {
            self.cipher
                .as_ref()
                .is_some_and(|cipher| key.accepts_appends(cipher.header))
        };
        if self.uncompressed_len.is_none() && store.key().is_none_or(is_open) {
            Ok(())
        } else {
            Err(CLOSED.into())
        }
    }

    /// Preallocates space, except in an encrypted file, where zeros would not decrypt to zeros.
    pub(super) fn allocate(&self, bytes: u32) -> io::Result<()> {
        match self.cipher {
            Some(_) => Ok(()),
            None => work::allocate(&self.raw, bytes),
        }
    }

    /// Writes `chunks` consecutively, starting at `offset`.
    pub(super) fn write(&self, offset: u32, chunks: &[Bytes]) -> io::Result<()> {
        assert!(!self.is_compressed(), "a file is unpacked for a write");

        if self.cipher.is_some() {
            let mut bytes = chunks.concat();
            let mut fill_result = Ok(());
            // If this write erases a message, replace its zero padding with random bytes. Encrypted
            // zeros would reveal the keystream, and so the erased message.
            overwrite_erased_padding(&mut bytes, offset, |content| {
                fill_result = encrypted::fill_random(content)
            });
            return fill_result.and_then(|()| self.encrypt_and_write(offset, &mut bytes));
        }

        let mut offset = u64::from(offset);
        for chunk in chunks {
            self.raw.write_all_at(chunk, offset)?;
            offset += chunk.len() as u64;
        }
        Ok(())
    }

    /// Encrypts `bytes` in place, and writes them.
    fn encrypt_and_write(&self, offset: u32, bytes: &mut [u8]) -> io::Result<()> {
        self.encrypt(offset, bytes);
        self.raw
            .write_all_at(bytes, self.stored_offset(offset).into())
    }

    pub(super) fn truncate(&self, store: &StoreDirectory, bytes: u32) -> io::Result<()> {
        assert!(!self.is_compressed(), "a file is unpacked for a cut");

        if let Some((key, cipher)) = store.key().zip(self.cipher.as_ref())
            && self.length()? > bytes.into()
        {
            key.close(cipher.header);
        }
        self.raw.set_len(self.stored_offset(bytes).into())
    }
}

#[cfg(test)]
mod tests;
