//! The encoding of integers and byte strings in files, Raft entries and Raft messages. *Hot path.*
//!
//! Integers are LEB128 varints: seven bits per byte, least significant first. Strings are prefixed
//! with their length.
//!
//! Invariant: a length is checked against the remaining input before it is used.

/// Encodes values at the end of a buffer.
pub trait Encode {
    fn put_varint(&mut self, number: u64);
    fn put_string(&mut self, bytes: &[u8]);

    fn put_varints(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| self.put_varint(*number));
    }
}

/// Decodes values from the front of a slice. Methods return `None` if the input is truncated.
pub trait Decode<'a> {
    fn take_byte(&mut self) -> Option<u8>;
    /// Reads a varint of up to ten bytes, dropping bits beyond the 64th.
    fn take_varint(&mut self) -> Option<u64>;
    /// Reads a varint, rejecting one that overflows 64 bits.
    fn take_varint_exact(&mut self) -> Option<u64>;
    fn take_string(&mut self) -> Option<&'a [u8]>;

    fn take_varints<const COUNT: usize>(&mut self) -> Option<[u64; COUNT]> {
        let mut numbers = [0; COUNT];
        for number in &mut numbers {
            *number = self.take_varint()?;
        }
        Some(numbers)
    }
}

impl Encode for Vec<u8> {
    #[inline]
    fn put_varint(&mut self, mut number: u64) {
        while number > 0x7f {
            self.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.push(number.to_le_bytes()[0]);
    }

    #[inline]
    fn put_string(&mut self, bytes: &[u8]) {
        self.put_varint(bytes.len() as u64);
        self.extend_from_slice(bytes);
    }
}

impl<'a> Decode<'a> for &'a [u8] {
    #[inline]
    fn take_byte(&mut self) -> Option<u8> {
        self.split_off_first().copied()
    }

    #[inline]
    fn take_varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.take_byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    #[inline]
    fn take_varint_exact(&mut self) -> Option<u64> {
        let start = *self;
        let number = self.take_varint()?;
        // Nine bytes hold 63 bits, so only the lowest bit of a tenth byte fits in a `u64`.
        let fits_u64 = start.len() - self.len() < 10 || start[9] <= 1;
        fits_u64.then_some(number)
    }

    #[inline]
    fn take_string(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.take_varint()?).ok()?;
        self.split_off(..len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exact_number_rejects_bits_beyond_the_64th() {
        let mut bytes = Vec::new();
        bytes.put_varint(u64::MAX);
        assert_eq!((&bytes[..]).take_varint_exact(), Some(u64::MAX));
        bytes[9] = 3;
        assert_eq!((&bytes[..]).take_varint(), Some(u64::MAX));
        assert_eq!((&bytes[..]).take_varint_exact(), None);
        assert_eq!((&[0x80; 11][..]).take_varint(), None);
        assert_eq!((&[0x81, 0][..]).take_varint_exact(), Some(1));
    }
}
