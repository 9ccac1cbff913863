//! The envelope of every object with content. Integers are little-endian.
//!
//! ```text
//! object: "TRKLARC", version u8 | id of the master key u64, 0 for none | salt [16] | frames
//! frame:  length u32 | up to 128 KiB, Snappy-compressed | AES-256-GCM tag [16], or crc32c u32
//! ```
//!
//! Invariant: a frame's tag or checksum covers the object's name and header, the frame's position,
//! and whether it is the last frame. Moving a frame or truncating the object is therefore detected.

use super::keys::{MasterKey, random};
use crate::bucket::Error;
use aws_lc_rs::aead::{Aad, LessSafeKey, Nonce};

const MAGIC: &[u8; 8] = b"TRKLARC\x01";
const HEAD_BYTES: usize = 32;
const FRAME_BYTES: usize = 128 << 10;

/// Checksums or encrypts the frames of one object.
enum FrameProtector {
    Checksum(u32),
    Cipher(Box<LessSafeKey>),
}

/// Wraps `content` in the envelope. `name` is the object's full name under the prefix.
pub fn seal(master: &MasterKey, name: &str, content: &[u8]) -> Vec<u8> {
    let mut object = Vec::with_capacity(content.len() + content.len() / 256 + 128);
    object.extend([&MAGIC[..], &master.id().to_le_bytes(), &random::<16>()].concat());
    let protector = FrameProtector::new(master, name, &object)
        .expect("the header was just built with this key");

    let mut compressed = vec![0; snap::raw::max_compress_len(content.len().min(FRAME_BYTES))];
    let mut encoder = snap::raw::Encoder::new();
    let count = content.len().div_ceil(FRAME_BYTES).max(1);
    for index in 0..count {
        let plain = &content[index * FRAME_BYTES..content.len().min((index + 1) * FRAME_BYTES)];
        let length = encoder
            .compress(plain, &mut compressed)
            .expect("the buffer fits the worst case of compression");
        let position = frame_position(index, index + 1 == count);
        let tag = protector.seal(position, &mut compressed[..length]);

        let frame_bytes = u32::try_from(length + tag.len());
        let frame_bytes = frame_bytes.expect("a frame is far below any size limit");
        object.extend(frame_bytes.to_le_bytes());
        object.extend_from_slice(&compressed[..length]);
        object.extend(tag);
    }
    object
}

/// Verifies an object and returns its content.
///
/// # Errors
/// Fails unless [`seal`] produced the object under this name.
pub fn open(master: &MasterKey, name: &str, mut object: Vec<u8>) -> Result<Vec<u8>, Error> {
    decode(master, name, &mut object).ok_or_else(|| Error::Damaged(name.to_owned()))
}

fn decode(master: &MasterKey, name: &str, mut rest: &mut [u8]) -> Option<Vec<u8>> {
    let protector = FrameProtector::new(master, name, rest.split_off_mut(..HEAD_BYTES)?)?;
    let mut frames = Vec::new();
    let mut total = 0;
    while frames.is_empty() || !rest.is_empty() {
        let length = u32::from_le_bytes(*rest.split_off_mut(..4)?.first_chunk()?);
        let frame = rest.split_off_mut(..length as usize)?;
        let compressed = protector.open(frame_position(frames.len(), rest.is_empty()), frame)?;
        // Bound the claimed length before allocating. Snappy's best case compresses 64 bytes to 3,
        // a ratio below 22.
        let plain_bytes = snap::raw::decompress_len(compressed).ok()?;
        if plain_bytes > FRAME_BYTES.min(compressed.len() * 22) {
            return None;
        }
        total += plain_bytes;
        frames.push(compressed);
    }

    let mut content = vec![0; total];
    let mut filled = 0;
    for compressed in frames {
        filled += snap::raw::Decoder::new()
            .decompress(compressed, &mut content[filled..])
            .ok()?;
    }
    Some(content)
}

/// Encodes a frame's index and whether it is the last frame. This is the AES-GCM nonce, or part of
/// the checksummed data.
fn frame_position(index: usize, is_last: bool) -> [u8; 12] {
    let mut frame_position = [0; 12];
    frame_position[..8].copy_from_slice(&(index as u64).to_le_bytes());
    frame_position[8] = u8::from(is_last);
    frame_position
}

impl FrameProtector {
    fn new(master: &MasterKey, name: &str, head: &[u8]) -> Option<FrameProtector> {
        let id = u64::from_le_bytes(*head.strip_prefix(MAGIC)?.first_chunk()?);
        let identity = [head, name.as_bytes()].concat();
        (id == master.id()).then(|| match master.derive(&identity) {
            None => FrameProtector::Checksum(crc32c::crc32c(&identity)),
            Some(key) => FrameProtector::Cipher(Box::new(key)),
        })
    }

    /// Protects a frame in place, and returns the tag or checksum to append.
    fn seal(&self, frame_position: [u8; 12], compressed: &mut [u8]) -> Vec<u8> {
        match self {
            FrameProtector::Checksum(start) => {
                let start = crc32c::crc32c_append(*start, &frame_position);
                crc32c::crc32c_append(start, compressed)
                    .to_le_bytes()
                    .to_vec()
            }
            FrameProtector::Cipher(key) => {
                let nonce = Nonce::assume_unique_for_key(frame_position);
                let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), compressed);
                tag.expect("a frame is far below any size limit")
                    .as_ref()
                    .to_vec()
            }
        }
    }

    fn open<'a>(&self, frame_position: [u8; 12], frame: &'a mut [u8]) -> Option<&'a [u8]> {
        let FrameProtector::Cipher(key) = self else {
            let (compressed, checksum) = frame.split_last_chunk_mut::<4>()?;
            return (self.seal(frame_position, compressed) == *checksum).then_some(compressed);
        };
        let nonce = Nonce::assume_unique_for_key(frame_position);
        Some(key.open_in_place(nonce, Aad::empty(), frame).ok()?)
    }
}
