//! CRC-32C using the CPU's instruction, optimized for short inputs. *Hot path.*
//!
//! It needs no setup or alignment, so the CPU can overlap the checksums of consecutive records.

/// Returns a function that extends a CRC-32C with more bytes, if the CPU has an instruction for it.
#[allow(unsafe_code, reason = "not each processor has the instruction")]
pub fn crc32c() -> Option<fn(u32, &[u8]) -> u32> {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has SSE 4.2, and the function needs nothing else.
        return Some(|crc, bytes| unsafe { crc32c_sse42(crc, bytes) });
    }
    None
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
#[allow(clippy::cast_possible_truncation, reason = "the upper half is zero")]
fn crc32c_sse42(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u16, _mm_crc32_u32, _mm_crc32_u64};

    let mut crc64 = u64::from(!crc);
    let (blocks, rest) = bytes.as_chunks::<32>();
    for block in blocks {
        for word in block.as_chunks::<8>().0 {
            crc64 = _mm_crc32_u64(crc64, u64::from_le_bytes(*word));
        }
    }

    let (words, mut rest) = rest.as_chunks::<8>();
    for word in words {
        crc64 = _mm_crc32_u64(crc64, u64::from_le_bytes(*word));
    }

    let mut crc = crc64 as u32;
    if let Some((part, tail)) = rest.split_first_chunk() {
        crc = _mm_crc32_u32(crc, u32::from_le_bytes(*part));
        rest = tail;
    }
    if let Some((part, tail)) = rest.split_first_chunk() {
        crc = _mm_crc32_u16(crc, u16::from_le_bytes(*part));
        rest = tail;
    }
    if let Some(byte) = rest.first() {
        crc = _mm_crc32_u8(crc, *byte);
    }
    !crc
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bit_by_bit(crc: u32, bytes: &[u8]) -> u32 {
        let shift = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
        let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), shift);
        !bytes.iter().fold(!crc, add)
    }

    #[test]
    fn the_instruction_gives_the_sums_of_the_definition() {
        assert_eq!(bit_by_bit(0, b"123456789"), 0xe306_9283);
        let Some(function) = crc32c() else {
            return;
        };
        let bytes: Vec<u8> = (0..=255).map(|at: u8| at.wrapping_mul(167)).collect();
        let mut crc = 0;
        for start in 0..8 {
            for end in start..bytes.len() {
                let expected = bit_by_bit(crc, &bytes[start..end]);
                assert_eq!(function(crc, &bytes[start..end]), expected);
                crc = expected;
            }
        }
    }
}
