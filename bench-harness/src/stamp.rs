//! The stamp in the first 16 bytes of a payload: publisher, sequence, times, and a checksum of the
//! payload. Each publisher has one sequence per class (group of subjects).
//!
//! | bytes | contents |
//! |---|---|
//! | 0–4 | intended send time: nanoseconds of Unix time, modulo 2^40 (18 minutes) |
//! | 5–7 | delay until the write: a float, exact up to 0.5 ms, then within 2 ppm |
//! | 8–11 | sequence of this publisher and class, wrapping |
//! | 12–13 | publisher |
//! | 14–15 | checksum |
//!
//! - A stamp is two 8-byte words, so writing and reading it takes a few nanoseconds. *Hot path.*
//! - The checksum multiplies and rotates the stamp's words, and a Fletcher sum of the rest. After
//!   folding to 16 bits, 1 in 65,536 changes goes undetected. A CRC over the usual 14 bytes takes
//!   five times as long.
//! - Times wrap, so a latency above 9 minutes would look negative. No run has such latencies.

/// The content of a stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    pub publisher: u16,
    pub sequence: u32,
    pub intended_ns: u64,
    pub written_ns: u64,
}

/// The payload is not what was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Damaged;

/// The hash of a payload's length, and of its bytes after the stamp.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyHash(u64);

impl BodyHash {
    #[inline]
    pub(crate) fn of(payload: &[u8]) -> BodyHash {
        match payload.get(LENGTH..) {
            None | Some([]) => BodyHash(0),
            Some(body) => BodyHash(hash_body(body) ^ body.len() as u64),
        }
    }
}

/// Size of a stamp. Shorter payloads cannot be stamped.
pub const LENGTH: usize = 16;

/// Delays at or above this value have wrapped around: the message arrived before its send time.
pub const NEGATIVE_NS: u64 = 1 << (TIME_BITS - 1);

impl Stamp {
    /// Writes the stamp into the beginning of the payload, which must have at least [`LENGTH`]
    /// bytes.
    #[inline]
    pub fn write(&self, payload: &mut [u8]) {
        self.write_before(payload, BodyHash::of(payload));
    }

    /// Like [`write`](Self::write), if the hash of the payload's other bytes is known.
    #[inline]
    pub(crate) fn write_before(&self, payload: &mut [u8], body: BodyHash) {
        let head = payload
            .first_chunk_mut::<LENGTH>()
            .expect("the payload is long enough for a stamp");
        let lag = encode_lag(self.written_ns.saturating_sub(self.intended_ns));
        let first = (self.intended_ns & TIME_MASK) | (u64::from(lag) << TIME_BITS);
        let second = u64::from(self.sequence) | (u64::from(self.publisher) << 32);
        let sum = checksum(first, second, body);
        let second = second | (u64::from(sum) << 48);
        head[..8].copy_from_slice(&first.to_le_bytes());
        head[8..].copy_from_slice(&second.to_le_bytes());
    }

    /// Reads a stamp and verifies the checksum of the whole payload.
    #[inline(always)]
    pub fn read(payload: &[u8]) -> Result<Stamp, Damaged> {
        Stamp::read_before(payload, BodyHash::of(payload))
    }

    /// Like [`read`](Self::read), if the hash of the payload's other bytes is known.
    #[inline(always)]
    pub(crate) fn read_before(payload: &[u8], body: BodyHash) -> Result<Stamp, Damaged> {
        let (first, second) = split_words(payload).ok_or(Damaged)?;
        let without_checksum = second & (u64::MAX >> 16);
        if second >> 48 != u64::from(checksum(first, without_checksum, body)) {
            return Err(Damaged);
        }
        Ok(decode_stamp(first, second))
    }

    /// Reads a stamp without verifying the checksum.
    #[inline]
    pub fn read_unverified(payload: &[u8]) -> Option<Stamp> {
        let (first, second) = split_words(payload)?;
        Some(decode_stamp(first, second))
    }

    /// Returns the corrected latency (since the intended send time) and the service latency (since
    /// the write), in nanoseconds.
    #[inline]
    pub fn delays(&self, now_ns: u64) -> (u64, u64) {
        let corrected = now_ns.wrapping_sub(self.intended_ns) & TIME_MASK;
        let lag = self.written_ns - self.intended_ns;
        (corrected, corrected.saturating_sub(lag))
    }
}

#[inline]
fn split_words(payload: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = payload.split_first_chunk::<8>()?;
    let second = rest.first_chunk::<8>()?;
    Some((u64::from_le_bytes(*first), u64::from_le_bytes(*second)))
}

#[inline]
#[expect(
    clippy::cast_possible_truncation,
    reason = "each field is cut out of its word"
)]
fn decode_stamp(first: u64, second: u64) -> Stamp {
    let intended_ns = first & TIME_MASK;
    Stamp {
        publisher: (second >> 32) as u16,
        sequence: second as u32,
        intended_ns,
        written_ns: intended_ns + decode_lag((first >> TIME_BITS) as u32),
    }
}

/// Encodes a delay as a 24-bit float: 5 bits of exponent and 19 of mantissa.
#[inline]
fn encode_lag(lag_ns: u64) -> u32 {
    let exponent = (64 - lag_ns.leading_zeros()).saturating_sub(MANTISSA_BITS);
    if exponent > EXPONENT_MAX {
        return (EXPONENT_MAX << MANTISSA_BITS) | MANTISSA_MASK;
    }
    let mantissa = u32::try_from(lag_ns >> exponent).unwrap_or(MANTISSA_MASK);
    (exponent << MANTISSA_BITS) | mantissa
}

#[inline]
fn decode_lag(lag: u32) -> u64 {
    u64::from(lag & MANTISSA_MASK) << (lag >> MANTISSA_BITS)
}

#[inline]
fn checksum(first: u64, second: u64, body: BodyHash) -> u16 {
    let sum = mix(mix(mix(SEED, first), second), body.0);
    #[expect(clippy::cast_possible_truncation, reason = "folded")]
    let folded = (sum ^ (sum >> 16) ^ (sum >> 32) ^ (sum >> 48)) as u16;
    folded
}

/// Hashes the payload after the stamp. It keeps Fletcher's two sums for each word of a block. The
/// first is rotated, because two changes of a word's top bit would otherwise cancel in both.
#[inline]
fn hash_body(bytes: &[u8]) -> u64 {
    let mut sums = [0_u64; 4];
    let mut sums_of_sums = [0_u64; 4];
    let mut add = |block: &[u8; 32]| {
        let (words, _) = block.as_chunks::<8>();
        for lane in 0..4 {
            let word = u64::from_le_bytes(words[lane]);
            sums[lane] = sums[lane].rotate_left(7).wrapping_add(word);
            sums_of_sums[lane] = sums_of_sums[lane].wrapping_add(sums[lane]);
        }
    };

    // The last block overlaps the one before, or is padded.
    let (blocks, _) = bytes[..bytes.len() - 1].as_chunks::<32>();
    blocks.iter().for_each(&mut add);
    if let Some(last) = bytes.last_chunk() {
        add(last);
    } else {
        let mut padded = [0; 32];
        padded[..bytes.len()].copy_from_slice(bytes);
        add(&padded);
    }

    let lane = |index: usize| mix(mix(index as u64, sums[index]), sums_of_sums[index]);
    mix(lane(0), lane(1).rotate_left(17)).wrapping_add(mix(lane(2), lane(3).rotate_left(17)))
}

/// One checksum step. It is a bijection in each argument, so different words give different sums.
#[inline]
fn mix(sum: u64, word: u64) -> u64 {
    (sum ^ word).wrapping_mul(FACTOR).rotate_left(29)
}

const TIME_BITS: u32 = 40;
const TIME_MASK: u64 = (1 << TIME_BITS) - 1;
const MANTISSA_BITS: u32 = 19;
const MANTISSA_MASK: u32 = (1 << MANTISSA_BITS) - 1;
const EXPONENT_MAX: u32 = 31;
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
/// An odd factor makes the multiplication reversible. About half of its bits are set.
const FACTOR: u64 = 0xd6e8_feb8_6659_fd93;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn no_two_flipped_bits_cancel_in_the_hash_of_a_body() {
        let mut body = [b'x'; 112];
        let intact = hash_body(&body);
        let flip = |body: &mut [u8], bit: usize| body[bit / 8] ^= 1 << (bit % 8);
        for first in 0..body.len() * 8 {
            flip(&mut body, first);
            for second in 0..first {
                flip(&mut body, second);
                assert_ne!(hash_body(&body), intact, "bits {first} and {second}");
                flip(&mut body, second);
            }
            flip(&mut body, first);
        }
    }

    fn payload(length: usize, stamp: Stamp) -> Vec<u8> {
        let mut payload = vec![b'x'; length];
        stamp.write(&mut payload);
        payload
    }

    proptest! {
        #[test]
        fn a_stamp_is_read_as_it_was_written(
            publisher: u16, sequence: u32, intended_ns in 0..TIME_MASK, lag_ns in 0_u64..1 << 40, length in 16_usize..200,
        ) {
            let stamp = Stamp { publisher, sequence, intended_ns, written_ns: intended_ns + lag_ns };
            let read = Stamp::read(&payload(length, stamp)).unwrap();
            prop_assert_eq!((read.publisher, read.sequence, read.intended_ns), (publisher, sequence, intended_ns));
            let found = read.written_ns - read.intended_ns;
            prop_assert!(found <= lag_ns && lag_ns - found <= lag_ns >> 18, "{} for {}", found, lag_ns);
            let (corrected, service) = read.delays(intended_ns + (1 << 41));
            prop_assert_eq!(corrected, 0, "whole turns of the clock vanish");
            prop_assert_eq!(service, 0);
        }

        /// 1 in 65,536 changes goes undetected, so one of the three positions may be missed.
        #[test]
        fn notices_a_changed_bit(length in 16_usize..200, place: prop::sample::Index, bit in 0_u8..8) {
            let stamp = Stamp { publisher: 3, sequence: 9, intended_ns: 7, written_ns: 8 };
            let whole = payload(length, stamp);
            let places: Vec<usize> = (0..length).collect();
            let mut unnoticed = 0;
            for place in [*place.get(&places), 0, length - 1] {
                let mut damaged = whole.clone();
                damaged[place] ^= 1 << bit;
                unnoticed += u32::from(Stamp::read(&damaged).is_ok());
            }
            prop_assert!(unnoticed <= 1, "{} of 3", unnoticed);
        }
    }

    #[test]
    fn notices_nearly_every_damage() {
        let stamp = Stamp {
            publisher: 1,
            sequence: 2,
            intended_ns: 3,
            written_ns: 4,
        };
        let whole = payload(64, stamp);
        let mut unnoticed = 0;
        for place in 0..64 {
            for change in 1..=255 {
                let mut damaged = whole.clone();
                damaged[place] ^= change;
                unnoticed += u32::from(Stamp::read(&damaged).is_ok());
            }
        }
        // 16,320 changes, each with a probability of 1 in 65,536 to be missed.
        assert!(unnoticed <= 4, "{unnoticed} of 16320");
    }

    #[test]
    fn notices_a_payload_that_was_cut_or_swapped() {
        let stamp = Stamp {
            publisher: 1,
            sequence: 2,
            intended_ns: 3,
            written_ns: 4,
        };
        let mut long = vec![0; 100];
        stamp.write(&mut long);
        assert_eq!(Stamp::read(&long[..99]), Err(Damaged));
        assert_eq!(Stamp::read(&long[..15]), Err(Damaged));
        let mut swapped = payload(80, stamp);
        swapped[16..24].fill(b'y');
        stamp.write(&mut swapped);
        swapped[16..24].fill(b'x');
        swapped[24..32].fill(b'y');
        assert_eq!(Stamp::read(&swapped), Err(Damaged));
    }

    #[test]
    fn delays_are_counted_from_two_beginnings() {
        let stamp = Stamp {
            publisher: 0,
            sequence: 0,
            intended_ns: 1_000,
            written_ns: 1_400,
        };
        let read = Stamp::read(&payload(16, stamp)).unwrap();
        assert_eq!(read.delays(2_000), (1_000, 600));
    }
}
