//! The formats of the files in which nats-server stores a stream. Up to version 2.14, a backup is a
//! tar archive of these files. The `migration` crate also uses this module, and implements the
//! formats that a restore does not need.
//!
//! | file | format |
//! |---|---|
//! | [`block`] | `msgs/N.blk`: message records, optionally compressed |
//! | [`index`] | `msgs/index.db`: which messages are live |
//! | [`meta`] | `meta.inf` and `meta.sum`: configurations |
//! | [`progress`] | `o.dat`: a consumer's delivery state |
//!
//! Invariant: the files are untrusted and may be corrupt. Every count and length is checked against
//! the remaining input before use.

pub mod block;
pub mod index;
pub mod meta;
pub mod progress;

use highway::{HighwayHash, HighwayHasher, Key};
use sha2::{Digest, Sha256};
use trunkline_base::codec::{Decode, Encode};

/// The checksum of these files: HighwayHash-64, keyed with the SHA-256 of a name.
#[derive(Clone, Debug)]
pub struct Checksum(HighwayHasher);

const CHECKSUM_BYTES: usize = 8;

impl Checksum {
    pub fn from_name(name: &str) -> Checksum {
        let digest = Sha256::digest(name);
        let (words, _) = digest.as_chunks();
        let key = std::array::from_fn(|at| u64::from_le_bytes(words[at]));
        Checksum(HighwayHasher::new(Key(key)))
    }

    /// Returns the checksum of the concatenation of `parts`.
    pub fn compute(&self, parts: &[&[u8]]) -> [u8; CHECKSUM_BYTES] {
        let mut hasher = self.0.clone();
        parts.iter().for_each(|part| hasher.append(part));
        hasher.finalize64().to_le_bytes()
    }
}

/// Consumes `BYTES` bytes from the front of `rest`.
pub fn take_array<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    rest.split_off(..BYTES)?.try_into().ok()
}

/// Consumes a zigzag-encoded varint.
fn take_signed(rest: &mut &[u8]) -> Option<i64> {
    let number = rest.take_varint()?;
    Some(((number >> 1) ^ (number & 1).wrapping_neg()).cast_signed())
}

fn put_signed(out: &mut Vec<u8>, number: i64) {
    out.put_varint(((number << 1) ^ (number >> 63)).cast_unsigned());
}

/// Converts a timestamp to our store's unsigned format, clamping times before 1970 to zero.
fn unsigned_time(time: i64) -> u64 {
    u64::try_from(time).unwrap_or(0)
}

#[cfg(test)]
mod tests;
