//! A compressed segment. The content is split into fixed-size frames, each compressed with Snappy.
//!
//! ```text
//! head:  magic and version [8] | length of the content u32 | crc u32
//! table: start offset of each frame u32 | end offset of the last frame u32
//! file:  head | table | frames | table | head
//! ```
//!
//! A frame that would not shrink is stored uncompressed. Frames have no checksum, because the
//! records in them have their own. A frame that fails to decompress reads as zeros, so only its
//! records are lost. Files written by earlier versions lack the second table.

use super::{LogFile, RawFile};
use snap::raw::{Decoder, Encoder, max_compress_len};
use std::io;

pub(super) const HEAD_BYTES: u32 = 16;
const MAGIC: &[u8; 8] = b"TRKLPAK\x01";
/// Uncompressed size of a frame. Reading one message decompresses this much.
const FRAME_BYTES: u32 = 32 << 10;
/// Size of each read and write while compressing a file.
const SLICE_BYTES: u32 = 32 * FRAME_BYTES;
/// Number of frames sampled to estimate the savings. A file stays uncompressed unless compression
/// saves its size divided by [`MIN_GAIN_DIVISOR`].
const SAMPLES: u32 = 8;
const MIN_GAIN_DIVISOR: usize = 10;

fn head(length: u32) -> Vec<u8> {
    let mut head = [&MAGIC[..], &length.to_le_bytes()].concat();
    head.extend(crc32c::crc32c(&head).to_le_bytes());
    head
}

fn parse_length(bytes: &[u8]) -> Option<u32> {
    let length = u32::from_le_bytes(*bytes.strip_prefix(MAGIC)?.first_chunk()?);
    bytes.starts_with(&head(length)).then_some(length)
}

pub(super) fn is_head(bytes: &[u8]) -> bool {
    parse_length(bytes).is_some()
}

/// Whether the content starts like an uncompressed file.
pub(super) fn is_uncompressed(start: &[u8]) -> bool {
    [b"TRKLSEG", b"TRKLIDX", b"TRKLCHK"]
        .iter()
        .any(|magic| start.starts_with(*magic))
}

fn table_bytes(length: u32) -> u32 {
    4 * (length.div_ceil(FRAME_BYTES) + 1)
}

/// Returns the start offsets of frames `first` to `last`, and the end offset of `last`.
fn read_frame_offsets(
    file: &LogFile<impl RawFile>,
    length: u32,
    first: u32,
    last: u32,
) -> io::Result<Vec<u32>> {
    let read = |table: u32| -> io::Result<Vec<u32>> {
        let bytes = file.read_decrypted(table + 4 * first, 4 * (last - first + 2))?;
        let offsets = bytes.as_chunks().0.iter().copied();
        Ok(offsets.map(u32::from_le_bytes).collect())
    };
    let are_plausible = |offsets: &[u32]| {
        let is_frame = |start: &u32, end: &u32| start < end && end - start <= FRAME_BYTES;
        offsets.first() >= Some(&(HEAD_BYTES + table_bytes(length)))
            && offsets.is_sorted_by(is_frame)
    };

    let offsets = read(HEAD_BYTES)?;
    if are_plausible(&offsets) {
        return Ok(offsets);
    }

    // The first table is damaged, so try the copy at the end of the file.
    let end = u32::try_from(file.decrypted_length()?).unwrap_or(0);
    let backup = read(end.saturating_sub(HEAD_BYTES + table_bytes(length)))?;
    Ok(if are_plausible(&backup) {
        backup
    } else {
        offsets
    })
}

/// Returns the uncompressed length of the file that begins with `start`, or `None` if it is not
/// compressed. If `start` is damaged, the copy of the head at the end of the file is used.
pub(super) fn content_length(
    start: &[u8],
    file: &LogFile<impl RawFile>,
) -> io::Result<Option<u32>> {
    if is_uncompressed(start) || is_head(start) {
        return Ok(parse_length(start));
    }

    let end = u32::try_from(file.decrypted_length()?).unwrap_or(0);
    let head_copy = file.read_decrypted(end.saturating_sub(HEAD_BYTES), HEAD_BYTES)?;
    Ok(parse_length(&head_copy))
}

/// Reads a range of the content, whose uncompressed size is `length`.
pub(super) fn read(
    file: &LogFile<impl RawFile>,
    length: u32,
    offset: u32,
    bytes: u32,
) -> io::Result<Vec<u8>> {
    let end = offset.saturating_add(bytes).min(length);
    if offset >= end {
        return Ok(Vec::new());
    }

    let first = offset / FRAME_BYTES;
    let last = (end - 1) / FRAME_BYTES;
    let offsets = read_frame_offsets(file, length, first, last)?;
    let frames_start = first * FRAME_BYTES;
    let frames_end = (last + 1).saturating_mul(FRAME_BYTES).min(length);

    // Decompress whole frames, and trim them to the range afterwards.
    let mut content = vec![0; (frames_end - frames_start) as usize];
    let frames = content.chunks_mut(FRAME_BYTES as usize);
    for (frame, [start, next]) in frames.zip(offsets.array_windows()) {
        let compressed =
            file.read_decrypted(*start, next.saturating_sub(*start).min(FRAME_BYTES))?;
        // A frame that has its full length was stored uncompressed.
        if compressed.len() == frame.len() {
            frame.copy_from_slice(&compressed);
        } else if Decoder::new().decompress(&compressed, frame).is_err() {
            frame.fill(0);
        }
    }

    content.truncate((end - frames_start) as usize);
    content.drain(..(offset - frames_start) as usize);
    Ok(content)
}

/// Whether the first `length` bytes of an uncompressed file are worth compressing.
pub(super) fn is_worth_compressing(file: &LogFile, length: u32) -> io::Result<bool> {
    let mut uncompressed_bytes = 0;
    let mut compressed = Vec::new();
    for sample in 0..SAMPLES {
        let frame = file.read_decrypted(length / SAMPLES * sample, FRAME_BYTES)?;
        add_frame(&mut Encoder::new(), &frame, &mut compressed);
        uncompressed_bytes += frame.len();
    }
    Ok(compressed.len() < uncompressed_bytes - uncompressed_bytes / MIN_GAIN_DIVISOR)
}

/// Compresses the `length` bytes of `source` into the empty file `target`.
pub(super) fn write(source: &LogFile, length: u32, target: &LogFile) -> io::Result<()> {
    let mut head_and_table = head(length);
    let mut encoder = Encoder::new();
    let mut out = Vec::new();
    let mut position = HEAD_BYTES + table_bytes(length);
    let end_offset = |position: u32, out: &[u8]| {
        position + u32::try_from(out.len()).expect("the length of one slice fits in a u32")
    };

    for offset in (0..length).step_by(SLICE_BYTES as usize) {
        let slice = source.read_decrypted(offset, SLICE_BYTES)?;
        if end_offset(0, &slice) != SLICE_BYTES.min(length - offset) {
            return Err(io::Error::other("its length changed in the meantime"));
        }

        out.clear();
        for frame in slice.chunks(FRAME_BYTES as usize) {
            head_and_table.extend(end_offset(position, &out).to_le_bytes());
            add_frame(&mut encoder, frame, &mut out);
        }
        target.encrypt_and_write(position, &mut out)?;
        position = end_offset(position, &out);
    }

    head_and_table.extend(position.to_le_bytes());
    let (head_bytes, table) = head_and_table.split_at(HEAD_BYTES as usize);
    target.encrypt_and_write(position, &mut [table, head_bytes].concat())?;
    target.encrypt_and_write(0, &mut head_and_table)
}

/// Appends `frame` to `out`. The frame is compressed only if that makes it smaller.
fn add_frame(encoder: &mut Encoder, frame: &[u8], out: &mut Vec<u8>) {
    let old_len = out.len();
    out.resize(old_len + max_compress_len(frame.len()), 0);
    let compressed_len = encoder.compress(frame, &mut out[old_len..]).ok();
    let compressed_len = compressed_len.filter(|bytes| *bytes < frame.len());
    out.truncate(old_len + compressed_len.unwrap_or(0));
    if compressed_len.is_none() {
        out.extend_from_slice(frame);
    }
}
