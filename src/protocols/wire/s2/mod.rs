//! The stage (a step between a socket and its session) that compresses a connection between servers
//! with S2. *Hot path* of such connections.
//!
//! S2 extends Snappy's framing and block formats. This stage writes Snappy, which every S2 reader
//! accepts, and reads both formats (see `block`).
//!
//! ```text
//! chunk: kind (1 byte), length (3 bytes) | masked CRC-32C of the plain bytes (4 bytes), data
//! ```
//!
//! Invariants
//! - No block is larger than `BLOCK_BYTES_MAX`, compressed or plain. A chunk that declares more is
//!   rejected before it is buffered.
//! - Each block is charged to the budget, and the next is not decoded until the session has
//!   consumed the previous one.

mod block;

use super::stages::{DecodeResult, Reader, StreamEnd};
use trunkline_base::budget::cost;

const IDENTIFIER: &[u8] = b"\xff\x06\x00\x00S2sTwO";
const COMPRESSED: u8 = 0;
const STORED: u8 = 1;
/// Chunks of this kind and above may be skipped. Identifiers and padding are among them.
const SKIPPABLE: u8 = 0x80;
/// A skippable chunk with the layout of a stored one. Its content is not part of the stream, so
/// other implementations ignore it.
const ANNEX: u8 = 0x8a;
const HEAD_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;
/// The largest block that S2 allows.
const BLOCK_BYTES_MAX: usize = 4 << 20;
/// The size of written blocks, which equals that of an outbox's send batch.
const WRITE_BLOCK_BYTES: usize = 64 << 10;
/// Maximum buffer capacity that is retained after a chunk.
const RETAINED_CAPACITY: usize = 2 * WRITE_BLOCK_BYTES;

/// The S2 state for both directions of a connection.
#[derive(Debug)]
pub struct S2 {
    /// `None` if blocks are written uncompressed.
    encoder: Option<Box<snap::raw::Encoder>>,
    has_written_identifier: bool,
    /// A partially received chunk.
    partial_chunk: Vec<u8>,
    plain: Vec<u8>,
}

impl S2 {
    /// Without `compresses`, the stage only frames what it writes.
    pub fn new(compresses: bool) -> S2 {
        let mut stage = S2 {
            encoder: None,
            has_written_identifier: false,
            partial_chunk: Vec::new(),
            plain: Vec::new(),
        };
        stage.set_compression(compresses);
        stage
    }

    /// Takes effect from the next block. The peer needs no notification, since each chunk declares
    /// its kind.
    pub fn set_compression(&mut self, compresses: bool) {
        self.encoder = compresses.then(|| Box::new(snap::raw::Encoder::new()));
    }

    /// Appends the chunks for the bytes of `slices`.
    pub fn encode<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.has_written_identifier, true) {
            out.extend_from_slice(IDENTIFIER);
        }
        for plain in slices.flat_map(|slice| slice.chunks(WRITE_BLOCK_BYTES)) {
            self.write_chunk(plain, out);
        }
    }

    /// Appends an *annex*: data beside the stream, which [`Reader::read_annex`] receives.
    pub fn encode_annex(&self, data: &[u8], out: &mut Vec<u8>) {
        assert!(self.has_written_identifier && data.len() <= BLOCK_BYTES_MAX);
        out.push(ANNEX);
        out.extend_from_slice(&(CHECKSUM_BYTES + data.len()).to_le_bytes()[..3]);
        out.extend_from_slice(&checksum(data));
        out.extend_from_slice(data);
    }

    fn write_chunk(&mut self, plain: &[u8], out: &mut Vec<u8>) {
        let head_offset = out.len();
        out.extend_from_slice(&[STORED, 0, 0, 0]);
        out.extend_from_slice(&checksum(plain));

        // Store the block uncompressed unless compression makes it smaller.
        let data_offset = out.len();
        let compressed = self.encoder.as_mut().and_then(|encoder| {
            out.resize(data_offset + snap::raw::max_compress_len(plain.len()), 0);
            encoder.compress(plain, &mut out[data_offset..]).ok()
        });
        if let Some(len) = compressed.filter(|len| *len < plain.len()) {
            out[head_offset] = COMPRESSED;
            out.truncate(data_offset + len);
        } else {
            out.truncate(data_offset);
            out.extend_from_slice(plain);
        }

        let len = (out.len() - head_offset - HEAD_BYTES).to_le_bytes();
        out[head_offset + 1..head_offset + HEAD_BYTES].copy_from_slice(&len[..3]);
    }

    /// Decodes complete chunks and passes their content to the session, as far as the budget
    /// allows. Buffers a trailing partial chunk.
    pub fn open(&mut self, bytes: &[u8], session: &mut impl Reader) -> DecodeResult {
        let mut result = DecodeResult::default();
        while result.consumed < bytes.len() {
            match self.open_next(&bytes[result.consumed..], session, &mut result) {
                Ok(true) => {}
                Ok(false) => break,
                Err(reason) => {
                    result.consumed = bytes.len();
                    result.end = Some(StreamEnd::Malformed(format!("s2: {reason}")));
                }
            }
        }
        result
    }

    /// Consumes bytes up to the end of the next chunk. Returns whether the budget allows more.
    fn open_next(
        &mut self,
        bytes: &[u8],
        session: &mut impl Reader,
        result: &mut DecodeResult,
    ) -> Result<bool, &'static str> {
        let missing = chunk_len(&self.partial_chunk)? - self.partial_chunk.len();
        let part = &bytes[..missing.min(bytes.len())];
        self.partial_chunk.extend_from_slice(part);
        result.consumed += part.len();
        if self.partial_chunk.len() < chunk_len(&self.partial_chunk)? {
            return Ok(true);
        }

        self.plain.clear();
        decode(&self.partial_chunk, &mut self.plain)?;
        // An S2 block is charged like a TLS record.
        let steps = cost::TLS_RECORD + self.plain.len() / cost::TLS_RECORD_BYTES;
        if self.partial_chunk[0] == ANNEX {
            session.read_annex(&self.plain);
        } else if !self.plain.is_empty() {
            let consumed = session.read(&mut self.plain);
            result.unread.extend_from_slice(&self.plain[consumed..]);
        }

        for buffer in [&mut self.partial_chunk, &mut self.plain] {
            buffer.clear();
            buffer.shrink_to(RETAINED_CAPACITY);
        }
        Ok(session.charge(steps) && result.unread.is_empty())
    }
}

/// Whether `bytes` start with the S2 stream identifier.
pub fn is_stream_start(bytes: &[u8]) -> bool {
    bytes.starts_with(IDENTIFIER)
}

/// Decodes a complete stream, such as a file.
///
/// # Errors
/// If the stream is corrupt or truncated, or its content is longer than `bytes_max`.
pub fn decode_stream(mut stream: &[u8], bytes_max: usize) -> Result<Vec<u8>, &'static str> {
    let mut content = Vec::new();
    let mut plain = Vec::new();
    while !stream.is_empty() {
        let len = chunk_len(stream)?;
        plain.clear();
        let chunk = stream.split_off(..len).ok_or(block::CORRUPT)?;
        if chunk[0] == ANNEX {
            continue;
        }

        decode(chunk, &mut plain)?;
        if plain.len() > bytes_max - content.len() {
            return Err("its content is too long");
        }
        content.extend_from_slice(&plain);
    }
    Ok(content)
}

/// The length of the chunk at the start of `bytes`, or the header length if the header is
/// incomplete.
fn chunk_len(bytes: &[u8]) -> Result<usize, &'static str> {
    let Some(&[_, low, middle, high]) = bytes.first_chunk() else {
        return Ok(HEAD_BYTES);
    };
    let len = u32::from_le_bytes([low, middle, high, 0]) as usize;
    // A block grows by a few bytes if it cannot be compressed.
    if len > BLOCK_BYTES_MAX + 64 {
        return Err("a block is too large");
    }
    Ok(HEAD_BYTES + len)
}

/// Decodes a complete chunk into the empty buffer `plain`.
fn decode(chunk: &[u8], plain: &mut Vec<u8>) -> Result<(), &'static str> {
    let kind = chunk[0];
    let content = &chunk[HEAD_BYTES..];
    if kind >= SKIPPABLE && kind != ANNEX {
        return Ok(());
    }

    let (expected, data) = content.split_first_chunk().ok_or(block::CORRUPT)?;
    match kind {
        COMPRESSED => block::decode(data, BLOCK_BYTES_MAX, plain)?,
        STORED | ANNEX => plain.extend_from_slice(data),
        _ => return Err("unsupported input"),
    }

    if checksum(plain) == *expected {
        Ok(())
    } else {
        Err("corrupt input, crc mismatch")
    }
}

/// The masked CRC-32C of Snappy's framing format.
fn checksum(plain: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let masked = crc32c::crc32c(plain).rotate_right(15);
    masked.wrapping_add(0xa282_ead8).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::Read as _;

    /// A session that consumes a limited number of bytes per call.
    struct Session(Vec<u8>, usize);

    impl Reader for Session {
        fn read(&mut self, bytes: &mut [u8]) -> usize {
            let len = bytes.len().min(self.1);
            self.0.extend_from_slice(&bytes[..len]);
            len
        }

        fn charge(&mut self, _: usize) -> bool {
            true
        }

        fn is_authenticated(&self) -> bool {
            true
        }
    }

    fn opened(framed: &[u8], chunk: usize, helping: usize) -> Result<Vec<u8>, StreamEnd> {
        let mut stage = S2::new(false);
        let mut session = Session(Vec::new(), helping);
        for mut bytes in framed.chunks(chunk) {
            while !bytes.is_empty() {
                let mut result = stage.open(bytes, &mut session);
                session.0.append(&mut result.unread);
                result.end.map_or(Ok(()), Err)?;
                bytes = &bytes[result.consumed..];
            }
        }
        Ok(session.0)
    }

    fn wrapped(plain: &[u8], compresses: bool) -> Vec<u8> {
        let mut framed = Vec::new();
        S2::new(compresses).encode(std::iter::once(plain), &mut framed);
        framed
    }

    proptest! {
        #[test]
        fn written_bytes_are_read_from_any_chunks(
            word in "[a-c]{1,40}", times in 1..3000usize, compresses: bool,
            chunk in 1..9000usize, helping in 1..90_000usize,
        ) {
            let plain = word.repeat(times).into_bytes();
            prop_assert_eq!(opened(&wrapped(&plain, compresses), chunk, helping), Ok(plain));
        }
    }

    #[test]
    fn the_chunks_are_those_of_snappy() {
        let plain = b"orders.new ".repeat(20_000);
        let chunks = &wrapped(&plain, true)[IDENTIFIER.len()..];
        assert!(chunks.len() < plain.len() / 10);
        let snappy = [b"\xff\x06\x00\x00sNaPpY", chunks].concat();
        let mut read = Vec::new();
        let mut reader = snap::read::FrameDecoder::new(&snappy[..]);
        reader.read_to_end(&mut read).unwrap();
        assert_eq!(read, plain);
    }

    #[test]
    fn damaged_and_oversized_chunks_end_the_stream() {
        let mut damaged = wrapped(b"PING\r\n", false);
        *damaged.last_mut().unwrap() ^= 1;
        let bomb = b"\x00\x08\x00\x00....\x81\x80\x80\x02".to_vec();
        for (framed, reason) in [
            (damaged, "corrupt input, crc mismatch"),
            (b"\x01\xff\xff\xff".to_vec(), "a block is too large"),
            (bomb, "a block is too large"),
            (b"\x02\x04\x00\x00....".to_vec(), "unsupported input"),
        ] {
            let end = StreamEnd::Malformed(format!("s2: {reason}"));
            assert_eq!(opened(&framed, 3, 100), Err(end));
        }
    }
}
