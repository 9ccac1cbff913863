//! The files in which nats-server keeps a stream, as bytes. A backup of its versions up to 2.14 is
//! a tar file of them. The crate `migration` uses them too, and has the formats that no restore
//! needs.
//!
//! | file | what is in it |
//! |---|---|
//! | [`block`] | `msgs/N.blk`: records of messages, perhaps compressed |
//! | [`index`] | `msgs/index.db`: which messages are alive |
//! | [`meta`] | `meta.inf` and `meta.sum`: configurations |
//! | [`progress`] | `o.dat`: how far a consumer is |
//!
//! Invariant: the files may be damaged or may lie. No count or length from a file is used before
//! it has been compared with what is left.

pub mod block;
pub mod index;
pub mod meta;
pub mod progress;

use highway::{HighwayHash, HighwayHasher, Key};
use sha2::{Digest, Sha256};
use trunkline_base::codec::{Put, Take};

/// The checksum of these files: HighwayHash-64, with the SHA-256 of a name as its key.
#[derive(Clone, Debug)]
pub struct Checksum(HighwayHasher);

const CHECKSUM_BYTES: usize = 8;

impl Checksum {
    pub fn named(name: &str) -> Checksum {
        let digest = Sha256::digest(name);
        let (words, _) = digest.as_chunks();
        let key = std::array::from_fn(|at| u64::from_le_bytes(words[at]));
        Checksum(HighwayHasher::new(Key(key)))
    }

    /// That of the parts, one after the other.
    pub fn of(&self, parts: &[&[u8]]) -> [u8; CHECKSUM_BYTES] {
        let mut hasher = self.0.clone();
        parts.iter().for_each(|part| hasher.append(part));
        hasher.finalize64().to_le_bytes()
    }
}

/// Takes so many bytes from the front.
pub fn take_array<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    rest.split_off(..BYTES)?.try_into().ok()
}

/// Takes a number that has its sign in the lowest bit.
fn take_signed(rest: &mut &[u8]) -> Option<i64> {
    let number = rest.number()?;
    Some(((number >> 1) ^ (number & 1).wrapping_neg()).cast_signed())
}

fn put_signed(out: &mut Vec<u8>, number: i64) {
    out.number(((number << 1) ^ (number >> 63)).cast_unsigned());
}

/// A time of these files as our store has it: none is before 1970.
fn unsigned_time(time: i64) -> u64 {
    u64::try_from(time).unwrap_or(0)
}

#[cfg(test)]
mod tests;
