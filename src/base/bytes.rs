//! Comparing and writing short byte strings. *Hot path.*

/// Compares two byte strings like `==`, but without a function call for subjects of typical length.
///
/// Up to 32 bytes are compared as two overlapping chunks. `==` compiles to a `memcmp` call that
/// costs more than the comparison itself (7 % of a publish without interest).
#[inline(always)]
pub fn bytes_eq(left: &[u8], right: &[u8]) -> bool {
    if left.len() != right.len() {
        return false;
    }
    match left.len() {
        0 => true,
        1..4 => left.iter().eq(right),
        4..8 => {
            left.first_chunk::<4>() == right.first_chunk()
                && left.last_chunk::<4>() == right.last_chunk()
        }
        8..=16 => {
            left.first_chunk::<8>() == right.first_chunk()
                && left.last_chunk::<8>() == right.last_chunk()
        }
        17..=32 => {
            left.first_chunk::<16>() == right.first_chunk()
                && left.last_chunk::<16>() == right.last_chunk()
        }
        _ => left == right,
    }
}

/// Strips the prefix `stem` from `subject`.
#[inline(always)]
pub fn strip_stem<'a>(stem: &[u8], subject: &'a [u8]) -> Option<&'a [u8]> {
    let (start, rest) = subject.split_at_checked(stem.len())?;
    bytes_eq(start, stem).then_some(rest)
}

/// Counts the dots in a subject or part of one.
///
/// Processes eight bytes at a time. `memchr` counts short strings byte by byte, which took 4 % of a
/// delivery and its ack for a user with grants.
#[inline]
pub fn count_dots(text: &[u8]) -> usize {
    const ONE_PER_BYTE: u64 = u64::MAX / 255;
    const LOW_7_BITS: u64 = ONE_PER_BYTE * 0x7f;
    // Yields 1 in each byte that was a dot.
    let dot_flags = |word: &[u8; 8]| {
        let differences = u64::from_le_bytes(*word) ^ (ONE_PER_BYTE * u64::from(b'.'));
        !(((differences & LOW_7_BITS) + LOW_7_BITS) | differences | LOW_7_BITS) >> 7
    };

    // Count byte by byte if the text is shorter than a word, or so long that the sum might not fit
    // in a byte.
    let Some(last_word) = text.last_chunk().filter(|_| text.len() < 256) else {
        return text.iter().map(|byte| usize::from(*byte == b'.')).sum();
    };

    let (words, rest) = text.as_chunks();
    // The last word overlaps the whole words, so keep only its final `rest.len()` bytes.
    let tail_flags = dot_flags(last_word) & !(u64::MAX >> (8 * rest.len()));
    let sums = words
        .iter()
        .map(dot_flags)
        .fold(tail_flags, |sum, flags| sum + flags);
    // The multiplication adds all eight byte counters into the top byte.
    usize::from(sums.wrapping_mul(ONE_PER_BYTE).to_be_bytes()[0])
}

/// Appends a number in decimal.
#[inline]
pub fn write_decimal(number: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn is_equality(left in "[ab]{0,40}", right in "[ab]{0,40}") {
            let left = left.as_bytes();
            let right = right.as_bytes();
            prop_assert_eq!(bytes_eq(left, right), left == right);
            prop_assert!(bytes_eq(left, left));
        }

        #[test]
        fn dots_are_counted(
            text in prop::collection::vec(prop::sample::select(&b"..../-\xae\0a"[..]), 0..300),
        ) {
            prop_assert_eq!(count_dots(&text) + 1, text.split(|byte| *byte == b'.').count());
        }

        #[test]
        fn one_byte_makes_a_difference(text in "[ab]{1,40}", at in any::<prop::sample::Index>()) {
            let mut other = text.clone().into_bytes();
            other[at.index(text.len())] ^= 1;
            prop_assert!(!bytes_eq(text.as_bytes(), &other));
        }
    }
}
