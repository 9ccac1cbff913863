//! Reads and writes stream backups in the format of nats-server 2.15. *Off the hot path.*
//!
//! ```text
//! backup: an S2 stream of "NATSARC1", then entries, then an entry of five zeros
//! entry:    name length, time (signed), sequence, header bytes, payload bytes |
//!           name, headers, payload
//! ```
//!
//! Between the entries, the S2 stream may have *annexes*: chunks that nats-server skips.
//!
//! Versions up to 2.14 write an S2-compressed tar file of the stream's directory, which can be read
//! too. The formats of the files in it are in [`nats_files`].
//!
//! Invariant: a reader only buffers bytes that it has received. It never allocates based on a
//! length field.

mod contents;
pub mod nats_files;

pub use contents::{BackupConsumer, CONSUMER_ENTRY, STATE_ENTRY};

use nats_files::block;
use trunkline_base::codec::{Decode, Encode};
use trunkline_protocols::wire::s2::S2;
use trunkline_protocols::wire::stages::{self, StreamEnd};

/// An entry is either a message, whose name is its subject, or metadata such as `state.json`, whose
/// sequence is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    pub name: &'a [u8],
    /// Nanoseconds since the Unix epoch.
    pub time: i64,
    pub sequence: u64,
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

const MAGIC: &[u8] = b"NATSARC1";
const BLOCK_BYTES: usize = 64 << 10;
const NAME_BYTES_MAX: u64 = u16::MAX as u64;
/// Maximum size of an entry's header, which is five varints.
const HEADER_BYTES_MAX: usize = 50;
const TAR_BLOCK: usize = 512;

#[derive(Debug)]
pub struct Writer {
    s2: S2,
    uncompressed: Vec<u8>,
    /// Compressed output. The caller drains it from the front.
    pub compressed: Vec<u8>,
}

impl Default for Writer {
    fn default() -> Writer {
        // `true` enables compression of the output.
        Writer {
            s2: S2::new(true),
            uncompressed: MAGIC.to_vec(),
            compressed: Vec::new(),
        }
    }
}

impl Writer {
    #[inline]
    pub fn add(&mut self, entry: &Entry<'_>) {
        let parts = [entry.name, entry.headers, entry.payload];
        let [name, headers, payload] = parts.map(|part| part.len() as u64);
        // Zigzag encoding.
        let time = ((entry.time << 1) ^ (entry.time >> 63)).cast_unsigned();
        self.uncompressed
            .put_varints(&[name, time, entry.sequence, headers, payload]);
        parts
            .iter()
            .for_each(|part| self.uncompressed.extend_from_slice(part));
        if self.uncompressed.len() >= BLOCK_BYTES {
            self.compress(self.uncompressed.len() / BLOCK_BYTES * BLOCK_BYTES);
        }
    }

    /// Adds an annex, which a reader gets after all entries so far.
    pub fn add_annex(&mut self, data: &[u8]) {
        self.compress(self.uncompressed.len());
        self.s2.encode_annex(data, &mut self.compressed);
    }

    pub fn finish(&mut self) {
        self.add(&Entry::default());
        self.compress(self.uncompressed.len());
    }

    fn compress(&mut self, bytes: usize) {
        self.s2.encode(
            std::iter::once(&self.uncompressed[..bytes]),
            &mut self.compressed,
        );
        self.uncompressed.drain(..bytes);
    }
}

#[derive(Debug)]
pub struct Reader {
    s2: S2,
    compressed: Vec<u8>,
    /// The number of bytes of `compressed` already decompressed. `decompressed_offset` is the
    /// number of bytes of `decompressed` already parsed.
    compressed_offset: usize,
    decompressed: DecompressedBuffer,
    decompressed_offset: usize,
    has_stream_header: bool,
    version: Version,
    /// The name of the next file in a tar archive, if a PAX extended header supplied one.
    long_name: Option<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    Unknown,
    Entries,
    Tar,
}

/// The result of [`Reader::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum Next<'a> {
    Entry(Entry<'a>),
    /// The name and contents of a file from the stream's directory, in a tar archive.
    File(String, Vec<u8>),
    End,
    /// This many bytes were decompressed, or consumed as a PAX header. The next call may return an
    /// entry.
    Decompressed(usize),
    /// More input is needed.
    NeedsInput,
}

#[derive(Debug, Default)]
struct DecompressedBuffer {
    bytes: Vec<u8>,
    /// The last annex, until it is taken.
    annex: Option<Vec<u8>>,
}

impl stages::Reader for DecompressedBuffer {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.bytes.extend_from_slice(bytes);
        bytes.len()
    }

    fn read_annex(&mut self, data: &[u8]) {
        self.annex = Some(data.to_vec());
    }

    /// The decoder reports its work here. Returning `false` stops it after each block.
    fn charge(&mut self, _steps: usize) -> bool {
        false
    }

    fn is_authenticated(&self) -> bool {
        true
    }
}

impl Default for Reader {
    fn default() -> Reader {
        // A reader only decodes, so it needs no compressor.
        Reader {
            s2: S2::new(false),
            compressed: Vec::new(),
            compressed_offset: 0,
            decompressed: DecompressedBuffer::default(),
            decompressed_offset: 0,
            has_stream_header: false,
            version: Version::Unknown,
            long_name: None,
        }
    }
}

impl Reader {
    /// Appends the next chunk of the backup to the input buffer.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.compressed
            .drain(..std::mem::take(&mut self.compressed_offset));
        self.compressed.extend_from_slice(bytes);
    }

    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        self.compressed.len() + self.decompressed.bytes.len()
    }

    /// Takes the annex that the last call of [`Reader::next`] has passed, if any.
    pub fn take_annex(&mut self) -> Option<Vec<u8>> {
        self.decompressed.annex.take()
    }

    /// Parses the next item. `bytes_max` limits the combined size of an entry's headers and
    /// payload.
    ///
    /// # Errors
    /// Returns a user-facing message if the backup is corrupt or has an unsupported version.
    #[inline]
    pub fn next(&mut self, bytes_max: u64) -> Result<Next<'_>, String> {
        if self.version == Version::Unknown {
            match &self.decompressed.bytes[..] {
                start if start.starts_with(MAGIC) => {
                    (self.version, self.decompressed_offset) = (Version::Entries, MAGIC.len())
                }
                // Too little data to decide. The first 7 bytes of `MAGIC` exclude its version
                // digit: if they match, there is no need to wait for a whole tar block.
                start
                    if start.len() < TAR_BLOCK && !start.starts_with(&MAGIC[..7])
                        || start.len() < MAGIC.len() =>
                {
                    return self.decompress();
                }
                // The magic field of a tar header.
                start if start.get(257..262) == Some(b"ustar") => self.version = Version::Tar,
                _ => return Err("it is no archive of a stream, or of a later version".to_owned()),
            }
        }
        if self.version == Version::Tar {
            return self.next_file();
        }

        let mut rest = &self.decompressed.bytes[self.decompressed_offset..];
        let available = rest.len();
        let Some([name, time, sequence, headers, payload]) = rest.take_varints() else {
            return if available < HEADER_BYTES_MAX {
                self.decompress()
            } else {
                Err("an entry is malformed".to_owned())
            };
        };
        if name > NAME_BYTES_MAX || headers.saturating_add(payload) > bytes_max {
            return Err(format!(
                "message sequence {sequence} exceeds maximum payload size"
            ));
        }

        // Wait until the whole entry is decompressed.
        let [name, headers, payload] =
            [name, headers, payload].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        if rest.len() < name + headers + payload {
            return self.decompress();
        }

        let start = self.decompressed_offset + available - rest.len();
        self.decompressed_offset = start + name + headers + payload;
        let (name, content) =
            self.decompressed.bytes[start..self.decompressed_offset].split_at(name);
        let (headers, payload) = content.split_at(headers);
        // Zigzag decoding.
        let time = ((time >> 1) ^ (time & 1).wrapping_neg()).cast_signed();
        let entry = Entry {
            name,
            time,
            sequence,
            headers,
            payload,
        };

        Ok(if entry == Entry::default() {
            Next::End
        } else {
            Next::Entry(entry)
        })
    }

    fn next_file(&mut self) -> Result<Next<'_>, String> {
        let rest = &self.decompressed.bytes[self.decompressed_offset..];
        let Some((head, rest)) = rest.split_first_chunk::<TAR_BLOCK>() else {
            return self.decompress();
        };
        if *head == [0; TAR_BLOCK] {
            return Ok(Next::End);
        }

        let head = tar::Header::from_byte_slice(head);
        let bytes = head
            .entry_size()
            .ok()
            .and_then(|bytes| usize::try_from(bytes).ok());
        let bytes = bytes
            .filter(|bytes| *bytes <= block::BYTES_MAX)
            .ok_or("a file is too long")?;
        let padded = bytes.next_multiple_of(TAR_BLOCK);
        if rest.len() < padded {
            return self.decompress();
        }

        self.decompressed_offset += TAR_BLOCK + padded;

        // A PAX extension holds the long name of the file that follows it.
        if head.entry_type().is_pax_local_extensions() {
            let mut fields = tar::PaxExtensions::new(&rest[..bytes]).map_while(Result::ok);
            let path = fields.find(|field| field.key_bytes() == b"path");
            self.long_name = path.map(|field| field.value_bytes().to_vec());
            return Ok(Next::Decompressed(bytes));
        }

        let name = self
            .long_name
            .take()
            .unwrap_or_else(|| head.path_bytes().into_owned());
        Ok(Next::File(
            String::from_utf8_lossy(&name).into_owned(),
            rest[..bytes].to_vec(),
        ))
    }

    fn decompress(&mut self) -> Result<Next<'_>, String> {
        if self.compressed_offset == self.compressed.len() {
            return Ok(Next::NeedsInput);
        }
        // An S2 stream starts with a stream identifier chunk, of type 0xff.
        if !self.has_stream_header && self.compressed[0] != 0xff {
            return Err("it is no archive of a stream: it is not packed with s2".to_owned());
        }
        self.has_stream_header = true;
        self.decompressed
            .bytes
            .drain(..std::mem::take(&mut self.decompressed_offset));
        let len_before = self.decompressed.bytes.len();
        let progress = self.s2.open(
            &self.compressed[self.compressed_offset..],
            &mut self.decompressed,
        );
        self.compressed_offset += progress.consumed;
        match progress.end {
            Some(StreamEnd::Malformed(reason)) => Err(reason),
            _ => Ok(Next::Decompressed(
                self.decompressed.bytes.len() - len_before,
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads all sequences and payloads, feeding the reader `chunk` bytes at a time.
    fn read(archive: &[u8], chunk: usize) -> Result<Vec<(u64, Vec<u8>)>, String> {
        let mut reader = Reader::default();
        let mut chunks = archive.chunks(chunk);
        let mut all = Vec::new();
        loop {
            match reader.next(1 << 20)? {
                Next::Entry(entry) => all.push((entry.sequence, entry.payload.to_vec())),
                Next::End => return Ok(all),
                Next::Decompressed(_) | Next::File(..) => {}
                Next::NeedsInput => reader.feed(chunks.next().ok_or("cut short")?),
            }
        }
    }

    fn written(payloads: &[(u64, Vec<u8>)]) -> Vec<u8> {
        let mut writer = Writer::default();
        for (sequence, payload) in payloads {
            writer.add(&Entry {
                name: b"a",
                time: -1,
                sequence: *sequence,
                headers: b"h",
                payload,
            });
        }
        writer.finish();
        writer.compressed
    }

    #[test]
    fn entries_come_back_in_chunks_of_any_size() {
        let payload = |length: u32| (0..length).map(|at| (at % 251) as u8).collect();
        let all = [
            (1, payload(0)),
            (2, payload(200_000)),
            (u64::MAX, payload(7)),
        ];
        for chunk in [1, 7, 4096, 1 << 20] {
            assert_eq!(read(&written(&all), chunk).as_deref(), Ok(&all[..]));
        }
    }

    #[test]
    fn no_cut_and_no_changed_byte_gives_other_entries() {
        let all = [(1, b"one".to_vec()), (5, vec![5; 300])];
        let archive = written(&all);
        for place in 0..archive.len() {
            assert!(read(&archive[..place], 64).is_err(), "cut at {place}");
            let mut changed = archive.clone();
            changed[place] ^= 0x10;
            assert!(read(&changed, 64).is_ok_and(|it| it == all) || read(&changed, 64).is_err());
        }
    }

    #[test]
    fn a_length_above_the_limit_is_rejected_before_its_bytes_come() {
        let mut writer = Writer::default();
        writer.uncompressed.put_varints(&[1, 0, 9, u64::MAX, 2]);
        writer.compress(writer.uncompressed.len());
        assert_eq!(
            read(&writer.compressed, 64),
            Err("message sequence 9 exceeds maximum payload size".to_owned())
        );
    }
}
