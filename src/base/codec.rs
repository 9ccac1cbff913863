//! The encoding of integers and byte strings in files, Raft entries and Raft messages. *Hot path.*
//!
//! Integers are LEB128 varints: seven bits per byte, least significant first. Strings are prefixed
//! with their length.
//!
//! Invariant: a length is checked against the remaining input before it is used.

/// Encodes values at the end of a buffer.
pub trait Put {
    fn number(&mut self, number: u64);
    fn string(&mut self, bytes: &[u8]);

    fn numbers(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| self.number(*number));
    }
}

/// Decodes values from the front of a slice. Methods return `None` if the input is truncated.
pub trait Take<'a> {
    fn byte(&mut self) -> Option<u8>;
    /// Reads a varint of up to ten bytes, dropping bits beyond the 64th.
    fn number(&mut self) -> Option<u64>;
    /// Reads a varint, rejecting one that overflows 64 bits.
    fn exact_number(&mut self) -> Option<u64>;
    fn string(&mut self) -> Option<&'a [u8]>;

    fn numbers<const COUNT: usize>(&mut self) -> Option<[u64; COUNT]> {
        let mut numbers = [0; COUNT];
        for number in &mut numbers {
            *number = self.number()?;
        }
        Some(numbers)
    }
}

impl Put for Vec<u8> {
    #[inline]
    fn number(&mut self, mut number: u64) {
        while number > 0x7f {
            self.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.push(number.to_le_bytes()[0]);
    }

    #[inline]
    fn string(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.extend_from_slice(bytes);
    }
}

impl<'a> Take<'a> for &'a [u8] {
    #[inline]
    fn byte(&mut self) -> Option<u8> {
        self.split_off_first().copied()
    }

    #[inline]
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    #[inline]
    fn exact_number(&mut self) -> Option<u64> {
        let before = *self;
        let number = self.number()?;
        // Nine bytes hold 63 bits, so only the lowest bit of a tenth byte fits in a `u64`.
        let is_exact = before.len() - self.len() < 10 || before[9] <= 1;
        is_exact.then_some(number)
    }

    #[inline]
    fn string(&mut self) -> Option<&'a [u8]> {
        let bytes = usize::try_from(self.number()?).ok()?;
        self.split_off(..bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exact_number_refuses_bits_beyond_the_64th() {
        let mut bytes = Vec::new();
        bytes.number(u64::MAX);
        assert_eq!((&bytes[..]).exact_number(), Some(u64::MAX));
        bytes[9] = 3;
        assert_eq!((&bytes[..]).number(), Some(u64::MAX));
        assert_eq!((&bytes[..]).exact_number(), None);
        assert_eq!((&[0x80; 11][..]).number(), None);
        assert_eq!((&[0x81, 0][..]).exact_number(), Some(1));
    }
}
