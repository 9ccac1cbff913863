//! Reads and writes stream backups in the format of nats-server 2.15. *Off the hot path.*
//!
//! ```text
//! backup: an S2 stream of "NATSARC1", then entries, then an entry of five zeros
//! entry:    name length, time (signed), sequence, header bytes, payload bytes |
//!           name, headers, payload
//! ```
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
use trunkline_base::codec::{Put, Take};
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
const HEAD_BYTES_MAX: usize = 50;
const TAR_BLOCK: usize = 512;

#[derive(Debug)]
pub struct Writer {
    s2: S2,
    plain: Vec<u8>,
    /// Compressed output. The caller drains it from the front.
    pub packed: Vec<u8>,
}

impl Default for Writer {
    fn default() -> Writer {
        // `true` enables compression of the output.
        Writer {
            s2: S2::new(true),
            plain: MAGIC.to_vec(),
            packed: Vec::new(),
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
        self.plain
            .numbers(&[name, time, entry.sequence, headers, payload]);
        parts
            .iter()
            .for_each(|part| self.plain.extend_from_slice(part));
        if self.plain.len() >= BLOCK_BYTES {
            self.pack(self.plain.len() / BLOCK_BYTES * BLOCK_BYTES);
        }
    }

    pub fn finish(&mut self) {
        self.add(&Entry::default());
        self.pack(self.plain.len());
    }

    fn pack(&mut self, bytes: usize) {
        self.s2
            .wrap(std::iter::once(&self.plain[..bytes]), &mut self.packed);
        self.plain.drain(..bytes);
    }
}

#[derive(Debug)]
pub struct Reader {
    s2: S2,
    packed: Vec<u8>,
    /// The number of bytes of `compressed` already decompressed. `decompressed_offset` is the
    /// number of bytes of `decompressed` already parsed.
    unpacked: usize,
    plain: Plain,
    read: usize,
    has_stream: bool,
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
    Unpacked(usize),
    /// More input is needed.
    Hungry,
}

#[derive(Debug)]
struct Plain(Vec<u8>);

impl stages::Reader for Plain {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.0.extend_from_slice(bytes);
        bytes.len()
    }

    /// The decoder reports its work here. Returning `false` stops it after each block.
    fn pay(&mut self, _steps: usize) -> bool {
        false
    }

    fn is_known(&self) -> bool {
        true
    }
}

impl Default for Reader {
    fn default() -> Reader {
        // A reader only decodes, so it needs no compressor.
        Reader {
            s2: S2::new(false),
            packed: Vec::new(),
            unpacked: 0,
            plain: Plain(Vec::new()),
            read: 0,
            has_stream: false,
            version: Version::Unknown,
            long_name: None,
        }
    }
}

impl Reader {
    /// Appends the next chunk of the backup to the input buffer.
    pub fn take(&mut self, bytes: &[u8]) {
        self.packed.drain(..std::mem::take(&mut self.unpacked));
        self.packed.extend_from_slice(bytes);
    }

    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        self.packed.len() + self.plain.0.len()
    }

    /// Parses the next item. `bytes_max` limits the combined size of an entry's headers and
    /// payload.
    ///
    /// # Errors
    /// Returns a user-facing message if the backup is corrupt or has an unsupported version.
    #[inline]
    pub fn next(&mut self, bytes_max: u64) -> Result<Next<'_>, String> {
        if self.version == Version::Unknown {
            match &self.plain.0[..] {
                start if start.starts_with(MAGIC) => {
                    (self.version, self.read) = (Version::Entries, MAGIC.len())
                }
                // Too little data to decide. The first 7 bytes of `MAGIC` exclude its version
                // digit: if they match, there is no need to wait for a whole tar block.
                start
                    if start.len() < TAR_BLOCK && !start.starts_with(&MAGIC[..7])
                        || start.len() < MAGIC.len() =>
                {
                    return self.unpack();
                }
                // The magic field of a tar header.
                start if start.get(257..262) == Some(b"ustar") => self.version = Version::Tar,
                _ => return Err("it is no archive of a stream, or of a later version".to_owned()),
            }
        }
        if self.version == Version::Tar {
            return self.next_file();
        }
        let mut rest = &self.plain.0[self.read..];
        let left = rest.len();
        let Some([name, time, sequence, headers, payload]) = rest.numbers() else {
            return if left < HEAD_BYTES_MAX {
                self.unpack()
            } else {
                Err("an entry is malformed".to_owned())
            };
        };
        if name > NAME_BYTES_MAX || headers.saturating_add(payload) > bytes_max {
            return Err(format!(
                "message sequence {sequence} exceeds maximum payload size"
            ));
        }
        let [name, headers, payload] =
            [name, headers, payload].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        if rest.len() < name + headers + payload {
            return self.unpack();
        }
        let start = self.read + left - rest.len();
        self.read = start + name + headers + payload;
        let (name, content) = self.plain.0[start..self.read].split_at(name);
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
        let rest = &self.plain.0[self.read..];
        let Some((head, rest)) = rest.split_first_chunk::<TAR_BLOCK>() else {
            return self.unpack();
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
            return self.unpack();
        }
        self.read += TAR_BLOCK + padded;
        if head.entry_type().is_pax_local_extensions() {
            let mut fields = tar::PaxExtensions::new(&rest[..bytes]).map_while(Result::ok);
            let path = fields.find(|field| field.key_bytes() == b"path");
            self.long_name = path.map(|field| field.value_bytes().to_vec());
            return Ok(Next::Unpacked(bytes));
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

    fn unpack(&mut self) -> Result<Next<'_>, String> {
        if self.unpacked == self.packed.len() {
            return Ok(Next::Hungry);
        }
        // An S2 stream starts with a stream identifier chunk, of type 0xff.
        if !self.has_stream && self.packed[0] != 0xff {
            return Err("it is no archive of a stream: it is not packed with s2".to_owned());
        }
        self.has_stream = true;
        self.plain.0.drain(..std::mem::take(&mut self.read));
        let before = self.plain.0.len();
        let intake = self.s2.open(&self.packed[self.unpacked..], &mut self.plain);
        self.unpacked += intake.taken;
        match intake.end {
            Some(StreamEnd::Malformed(why)) => Err(why),
            _ => Ok(Next::Unpacked(self.plain.0.len() - before)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads all sequences and payloads, feeding the reader `piece` bytes at a time.
    fn read(archive: &[u8], piece: usize) -> Result<Vec<(u64, Vec<u8>)>, String> {
        let mut reader = Reader::default();
        let mut pieces = archive.chunks(piece);
        let mut all = Vec::new();
        loop {
            match reader.next(1 << 20)? {
                Next::Entry(entry) => all.push((entry.sequence, entry.payload.to_vec())),
                Next::End => return Ok(all),
                Next::Unpacked(_) | Next::File(..) => {}
                Next::Hungry => reader.take(pieces.next().ok_or("cut short")?),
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
        writer.packed
    }

    #[test]
    fn entries_come_back_in_pieces_of_any_size() {
        let payload = |length: u32| (0..length).map(|at| (at % 251) as u8).collect();
        let all = [
            (1, payload(0)),
            (2, payload(200_000)),
            (u64::MAX, payload(7)),
        ];
        for piece in [1, 7, 4096, 1 << 20] {
            assert_eq!(read(&written(&all), piece).as_deref(), Ok(&all[..]));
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
    fn a_length_above_the_limit_is_refused_before_its_bytes_come() {
        let mut writer = Writer::default();
        writer.plain.numbers(&[1, 0, 9, u64::MAX, 2]);
        writer.pack(writer.plain.len());
        assert_eq!(
            read(&writer.packed, 64),
            Err("message sequence 9 exceeds maximum payload size".to_owned())
        );
    }
}
