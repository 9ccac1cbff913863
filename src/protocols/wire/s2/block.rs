//! Decodes one S2 block. *Hot path* of compressed routes.
//!
//! A block is its decoded length, followed by elements: literals, or copies of earlier content. S2
//! adds one element to Snappy's: a short copy with offset 0 repeats the previous offset, and may be
//! long (see the format description in `klauspost/compress`).

pub(super) const CORRUPT: &str = "corrupt input";

/// Decodes a block into the empty buffer `plain`.
///
/// # Errors
/// If the block is corrupt, or its content is longer than `len_max`.
pub(super) fn decode(
    block: &[u8],
    len_max: usize,
    plain: &mut Vec<u8>,
) -> Result<(), &'static str> {
    let mut input = Input(block);
    let len = input.varint().ok_or(CORRUPT)?;
    if len > len_max {
        return Err("a block is too large");
    }
    plain.reserve(len);
    let is_complete = decode_elements(input, len, plain).is_some() && plain.len() == len;
    is_complete.then_some(()).ok_or(CORRUPT)
}

fn decode_elements(mut input: Input<'_>, len: usize, plain: &mut Vec<u8>) -> Option<()> {
    let mut copy_offset = 0;
    while let Some(tag) = input.read_le(1) {
        let remaining = len - plain.len();
        let tag_upper_bits = tag >> 2;

        // The low two bits are the element type: 0 is a literal, and 1, 2 and 3 are copies with
        // offsets of 11, 16 and 32 bits.
        let count = match tag & 3 {
            0 => {
                // A literal stores its length minus one. The values 60 to 63 mean that it follows
                // in 1 to 4 bytes.
                let count = match tag_upper_bits {
                    ..60 => tag_upper_bits,
                    _ => input.read_le(tag_upper_bits - 59)?,
                } + 1;
                if count > remaining {
                    return None;
                }
                plain.extend_from_slice(input.take(count)?);
                continue;
            }
            1 => match (tag_upper_bits >> 3) << 8 | input.read_le(1)? {
                0 => input.repeated_len(tag_upper_bits & 7)?,
                short_offset => {
                    copy_offset = short_offset;
                    (tag_upper_bits & 7) + 4
                }
            },
            copy_kind => {
                copy_offset = input.read_le(if copy_kind == 2 { 2 } else { 4 })?;
                tag_upper_bits + 1
            }
        };
        if copy_offset == 0 || count > remaining {
            return None;
        }

        // The copy may overlap its own output. Each step doubles what can be copied at once.
        let source = plain.len().checked_sub(copy_offset)?;
        let end = plain.len() + count;
        while plain.len() < end {
            let step = (plain.len() - source).min(end - plain.len());
            plain.extend_from_within(source..source + step);
        }
    }
    Some(())
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    /// Reads a little-endian integer of at most four bytes.
    fn read_le(&mut self, byte_count: usize) -> Option<usize> {
        let digits = self.take(byte_count)?.iter().rev();
        Some(digits.fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    fn varint(&mut self) -> Option<usize> {
        let mut number = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.read_le(1)?;
            number |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// The length of a copy that repeats the last offset.
    fn repeated_len(&mut self, code: usize) -> Option<usize> {
        Some(match code {
            ..=4 => code + 4,
            5 => self.read_le(1)? + 8,
            6 => self.read_le(2)? + 260,
            _ => self.read_le(3)? + 65_540,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn decoded(block: &[u8]) -> Result<Vec<u8>, &'static str> {
        let mut plain = Vec::new();
        decode(block, 1 << 20, &mut plain).map(|()| plain)
    }

    #[test]
    fn a_repeat_copies_from_the_last_offset() {
        // `ab`, four bytes from offset 2, then 10 more from the same offset.
        let block = b"\x10\x04ab\x01\x02\x15\x00\x02";
        assert_eq!(decoded(block), Ok(b"ab".repeat(8)));
        assert_eq!(decoded(b"\x06\x04ab\x01\x00"), Err(CORRUPT));
    }

    proptest! {
        #[test]
        fn no_block_is_longer_than_it_says(len in 0..128u8, elements: Vec<u8>) {
            if let Ok(plain) = decoded(&[&[len][..], &elements].concat()) {
                prop_assert_eq!(plain.len(), usize::from(len));
            }
        }
    }
}
