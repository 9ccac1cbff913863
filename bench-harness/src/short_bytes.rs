//! Compares short byte strings without a call of `memcmp`, which costs more than the comparison.
//! *Hot path.*

#[inline(always)]
pub(crate) fn equal(left: &[u8], right: &[u8]) -> bool {
    if left.len() != right.len() {
        return false;
    }

    // The first and the last chunk overlap, and together cover the string.
    match left.len() {
        0 => true,
        2..4 => ends_are_equal::<2>(left, right),
        8..16 => ends_are_equal::<8>(left, right),
        16..=32 => ends_are_equal::<16>(left, right),
        _ => left == right,
    }
}

#[inline(always)]
pub(crate) fn starts_with(bytes: &[u8], prefix: &[u8]) -> bool {
    bytes
        .get(..prefix.len())
        .is_some_and(|start| equal(start, prefix))
}

#[inline(always)]
fn ends_are_equal<const N: usize>(left: &[u8], right: &[u8]) -> bool {
    left.first_chunk::<N>() == right.first_chunk() && left.last_chunk::<N>() == right.last_chunk()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_found_at_each_position_of_each_length() {
        for length in 0..40 {
            let same = vec![b'a'; length];
            assert!(equal(&same, &same.clone()));
            assert!(starts_with(&[b'a'; 40], &same) && !starts_with(&same, &[b'a'; 40]));

            for place in 0..length {
                let mut other = same.clone();
                other[place] = b'b';
                assert!(!equal(&same, &other), "{place} of {length}");
            }
        }
    }
}
