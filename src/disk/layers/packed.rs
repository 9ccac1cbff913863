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

use super::{LogFile, Stored};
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
const GAIN_PART: usize = 10;

fn head(length: u32) -> Vec<u8> {
    let mut head = [&MAGIC[..], &length.to_le_bytes()].concat();
    head.extend(crc32c::crc32c(&head).to_le_bytes());
    head
}

fn length_in(bytes: &[u8]) -> Option<u32> {
    let length = u32::from_le_bytes(*bytes.strip_prefix(MAGIC)?.first_chunk()?);
    bytes.starts_with(&head(length)).then_some(length)
}

pub(super) fn is_head(bytes: &[u8]) -> bool {
    length_in(bytes).is_some()
}

/// Whether the content starts like an uncompressed file.
pub(super) fn is_unpacked(start: &[u8]) -> bool {
    [b"TRKLSEG", b"TRKLIDX", b"TRKLCHK"]
        .iter()
        .any(|magic| start.starts_with(*magic))
}

fn table_bytes(length: u32) -> u32 {
    4 * (length.div_ceil(FRAME_BYTES) + 1)
}

/// Returns the start offsets of frames `first` to `last`, and the end offset of `last`.
fn read_frame_offsets(
    file: &LogFile<impl Stored>,
    length: u32,
    first: u32,
    last: u32,
) -> io::Result<Vec<u32>> {
    let read = |table: u32| -> io::Result<Vec<u32>> {
        let bytes = file.decrypted(table + 4 * first, 4 * (last - first + 2))?;
        let places = bytes.as_chunks().0.iter().copied();
        Ok(places.map(u32::from_le_bytes).collect())
    };
    let are_possible = |places: &[u32]| {
        let is_frame = |one: &u32, next: &u32| one < next && next - one <= FRAME_BYTES;
        places.first() >= Some(&(HEAD_BYTES + table_bytes(length))) && places.is_sorted_by(is_frame)
    };
    let places = read(HEAD_BYTES)?;
    if are_possible(&places) {
        return Ok(places);
    }
    // The first table is damaged, so try the copy at the end of the file.
    let end = u32::try_from(file.decrypted_length()?).unwrap_or(0);
    let spare = read(end.saturating_sub(HEAD_BYTES + table_bytes(length)))?;
    Ok(if are_possible(&spare) { spare } else { places })
}

/// Returns the uncompressed length of the file that begins with `start`, or `None` if it is not
/// compressed. If `start` is damaged, the copy of the head at the end of the file is used.
pub(super) fn content_length(start: &[u8], file: &LogFile<impl Stored>) -> io::Result<Option<u32>> {
    if is_unpacked(start) || is_head(start) {
        return Ok(length_in(start));
    }
    let end = u32::try_from(file.decrypted_length()?).unwrap_or(0);
    Ok(length_in(
        &file.decrypted(end.saturating_sub(HEAD_BYTES), HEAD_BYTES)?,
    ))
}

/// Reads a range of the content, whose uncompressed size is `length`.
pub(super) fn read(
    file: &LogFile<impl Stored>,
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
    let places = read_frame_offsets(file, length, first, last)?;
    let from = first * FRAME_BYTES;
    let mut content = vec![0; ((last + 1).saturating_mul(FRAME_BYTES).min(length) - from) as usize];
    for (frame, place) in content
        .chunks_mut(FRAME_BYTES as usize)
        .zip(places.windows(2))
    {
        let packed =
            file.decrypted(place[0], place[1].saturating_sub(place[0]).min(FRAME_BYTES))?;
        // A frame that has its full length was stored uncompressed.
        if packed.len() == frame.len() {
            frame.copy_from_slice(&packed);
        } else if Decoder::new().decompress(&packed, frame).is_err() {
            frame.fill(0);
        }
    }
    content.truncate((end - from) as usize);
    content.drain(..(offset - from) as usize);
    Ok(content)
}

/// Whether the first `length` bytes of an uncompressed file are worth compressing.
pub(super) fn is_worth_packing(file: &LogFile, length: u32) -> io::Result<bool> {
    let mut plain = 0;
    let mut packed = Vec::new();
    for sample in 0..SAMPLES {
        let frame = file.decrypted(length / SAMPLES * sample, FRAME_BYTES)?;
        add_frame(&mut Encoder::new(), &frame, &mut packed);
        plain += frame.len();
    }
    Ok(packed.len() < plain - plain / GAIN_PART)
}

/// Compresses the `length` bytes of `from` into the empty file `to`.
pub(super) fn write(from: &LogFile, length: u32, to: &LogFile) -> io::Result<()> {
    let mut start = head(length);
    let mut encoder = Encoder::new();
    let mut out = Vec::new();
    let mut at = HEAD_BYTES + table_bytes(length);
    let place = |at: u32, out: &[u8]| at + u32::try_from(out.len()).expect("the length of one slice fits in a u32");
    for offset in (0..length).step_by(SLICE_BYTES as usize) {
        let slice = from.decrypted(offset, SLICE_BYTES)?;
        if place(0, &slice) != SLICE_BYTES.min(length - offset) {
            return Err(io::Error::other("its length changed in the meantime"));
        }
        out.clear();
        for frame in slice.chunks(FRAME_BYTES as usize) {
            start.extend(place(at, &out).to_le_bytes());
            add_frame(&mut encoder, frame, &mut out);
        }
        to.write_whole(at, &mut out)?;
        at = place(at, &out);
    }
    start.extend(at.to_le_bytes());
    let (own_head, table) = start.split_at(HEAD_BYTES as usize);
    to.write_whole(at, &mut [table, own_head].concat())?;
    to.write_whole(0, &mut start)
}

/// Appends `frame` to `out`. The frame is compressed only if that makes it smaller.
fn add_frame(encoder: &mut Encoder, frame: &[u8], out: &mut Vec<u8>) {
    let before = out.len();
    out.resize(before + max_compress_len(frame.len()), 0);
    let packed = encoder.compress(frame, &mut out[before..]).ok();
    let packed = packed.filter(|bytes| *bytes < frame.len());
    out.truncate(before + packed.unwrap_or(0));
    if packed.is_none() {
        out.extend_from_slice(frame);
    }
}
