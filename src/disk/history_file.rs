//! The file in which the monitor stores the history of streams. *On threads that may block.*
//!
//! It holds one JSON event per line. New events, and new versions of earlier ones, are appended.
//! The file is rewritten once it has doubled, so the bytes written stay proportional to the
//! changes. In an encrypted store, it has the same header and cipher as a segment, with a new file
//! key for each rewrite.
//!
//! Invariants
//! - A process appends only to a file that it wrote itself, and only while all its writes have
//!   succeeded. So no line follows a torn one, and no keystream position is used twice.
//! - No write makes the file larger than a sixteenth of the disk's free space, because the streams
//!   need that space more.

use super::layers::StoreKey;
use super::layers::encrypted::{FileCipher, HEADER_BYTES, Header};
use super::removal::remove_file;
use super::server_name::{replace_with, temp_name};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Seek, Write};
use std::path::PathBuf;
use std::sync::Arc;

/// The leading `%` means that this name cannot collide with an account's directory.
const NAME: &str = "%history";
/// A small file may grow by this much more before it is rewritten.
const GROWTH_BYTES_MIN: u64 = 1 << 20;
const FREE_SPACE_DIVISOR: u64 = 16;

/// Whether an entry of the store's directory is this file, or the temporary file that replaces it.
pub(super) fn is_history_file(name: &str) -> bool {
    name == NAME || name == temp_name(NAME)
}

#[derive(Debug)]
pub struct HistoryFile {
    store: PathBuf,
    key: Option<Arc<StoreKey>>,
    /// `None` unless this process may append to the file.
    end: Option<End>,
}

#[derive(Debug)]
struct End {
    header: Option<Header>,
    /// The length of the content, without the header.
    offset: u32,
    /// The length beyond which the file is rewritten.
    offset_max: u64,
}

/// Reads or writes the file's content through its cipher, if it has one.
struct Content<F> {
    file: F,
    cipher: Option<FileCipher>,
    offset: u32,
}

impl HistoryFile {
    pub(super) fn new(store: PathBuf, key: Option<Arc<StoreKey>>) -> HistoryFile {
        HistoryFile {
            store,
            key,
            end: None,
        }
    }

    /// Passes each line to `handle`. A missing file has none.
    pub fn read(&mut self, mut handle: impl FnMut(&[u8])) -> io::Result<()> {
        self.encrypt()?;
        let Some(content) = self.open()? else {
            return Ok(());
        };
        for line in BufReader::new(content).split(b'\n') {
            handle(&line?);
        }
        Ok(())
    }

    /// Leaves no plaintext from before the store had a key, not even in the temporary file of an
    /// interrupted write.
    pub(super) fn encrypt(&mut self) -> io::Result<()> {
        remove_file(&self.store.join(temp_name(NAME)))?;
        if self.key.is_some()
            && let Some(mut content) = self.open()?
            && content.cipher.is_none()
        {
            self.replace(|output| io::copy(&mut content, output).map(drop))?;
            // The last line may be torn.
            self.end = None;
        }
        Ok(())
    }

    /// Whether about `bytes` more should be appended. Otherwise the file must be rewritten.
    pub fn accepts(&self, bytes: u64) -> bool {
        self.end
            .as_ref()
            .is_some_and(|end| u64::from(end.offset) + bytes <= end.offset_max)
    }

    /// Appends what `write` writes, which is about `bytes`. Call only if the file
    /// [accepts](HistoryFile::accepts) that.
    pub fn append(
        &mut self,
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = self.end.take().expect("the file accepts appends");
        self.check_space(u64::from(end.offset) + bytes)?;
        let file = OpenOptions::new()
            .append(true)
            .open(self.store.join(NAME))?;
        let header_bytes = end.header.map_or(0, |_| HEADER_BYTES);
        if file.metadata()?.len() != u64::from(header_bytes + end.offset) {
            return Err(io::Error::other("another program has changed its file"));
        }

        let offset = Content {
            file: &file,
            cipher: self.cipher_for(end.header),
            offset: end.offset,
        }
        .write_with(write)?;
        file.sync_data()?;
        self.end = Some(End { offset, ..end });
        Ok(())
    }

    /// Replaces the file with what `write` writes, which is about `bytes`. A crash leaves either
    /// the old or the new content.
    pub fn rewrite(
        &mut self,
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        self.end = None;
        self.check_space(bytes)?;
        self.replace(write)
    }

    fn replace(&mut self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let cipher = self.key.as_ref().map(|key| key.new_cipher(false));
        let cipher = cipher.transpose()?;
        let header = cipher.as_ref().map(|cipher| cipher.header);

        let mut offset = 0;
        replace_with(&self.store, NAME, |file| {
            if let Some(header) = header {
                file.write_all(&header.to_bytes())?;
            }
            offset = Content {
                file,
                cipher,
                offset: 0,
            }
            .write_with(write)?;
            Ok(())
        })?;

        self.end = Some(End {
            header,
            offset,
            offset_max: 2 * u64::from(offset) + GROWTH_BYTES_MIN,
        });
        Ok(())
    }

    fn open(&self) -> io::Result<Option<Content<File>>> {
        let mut file = match File::open(self.store.join(NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };

        let mut start = Vec::new();
        (&file).take(HEADER_BYTES.into()).read_to_end(&mut start)?;
        let cipher = self.cipher_for(Header::parse(&start));
        if cipher.is_none() {
            file.rewind()?;
        }
        Ok(Some(Content {
            file,
            cipher,
            offset: 0,
        }))
    }

    fn cipher_for(&self, header: Option<Header>) -> Option<FileCipher> {
        self.key.as_ref()?.cipher_for(header?)
    }

    fn check_space(&self, file_bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.store)?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        // Some network file systems report no size at all.
        if disk.f_blocks > 0 && file_bytes > free_bytes / FREE_SPACE_DIVISOR {
            let text = "the disk's remaining space is left to the streams";
            return Err(io::Error::new(ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}

impl<F> Content<F> {
    /// Encrypts or decrypts the next bytes.
    fn apply(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        let end = u32::try_from(bytes.len())
            .ok()
            .and_then(|length| self.offset.checked_add(length))
            .ok_or(ErrorKind::FileTooLarge)?;
        if let Some(cipher) = &self.cipher {
            cipher.apply(self.offset, bytes);
        }
        self.offset = end;
        Ok(())
    }
}

impl<F: Write> Content<F> {
    /// Returns the offset after what `write` has written.
    fn write_with(
        mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<u32> {
        let mut buffered = BufWriter::with_capacity(64 << 10, &mut self);
        let result = write(&mut buffered).and_then(|()| buffered.flush());
        // Dropping the buffer would write its bytes again after a failure.
        drop(buffered.into_parts());
        result.map(|()| self.offset)
    }
}

impl<F: Read> Read for Content<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(buffer)?;
        self.apply(&mut buffer[..length])?;
        Ok(length)
    }
}

impl<F: Write> Write for Content<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut bytes = bytes.to_vec();
        self.apply(&mut bytes)?;
        self.file.write_all(&bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
