//! Parses and writes the decimal lengths and identifiers of text protocols. *Hot path.*
//!
//! Only digits are accepted, and at most 18 of them, so a number cannot overflow.

/// Returns `None` unless the input is 1 to 18 digits.
#[inline]
pub(crate) fn parse(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() || digits.len() > 18 {
        return None;
    }
    digits.iter().try_fold(0, |value, &digit| {
        digit
            .is_ascii_digit()
            .then(|| value * 10 + u64::from(digit - b'0'))
    })
}

#[inline]
pub(crate) fn write(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_reads_its_own_output() {
        for number in [0, 7, 10, 999, 1 << 32, 999_999_999_999_999_999] {
            let mut digits = Vec::new();
            write(&mut digits, number);
            assert_eq!(digits, number.to_string().as_bytes());
            assert_eq!(parse(&digits), Some(number));
        }
    }

    #[test]
    fn takes_nothing_else() {
        for text in ["", "-1", "+1", " 1", "1 ", "0x1", "1000000000000000000"] {
            assert_eq!(parse(text.as_bytes()), None, "{text:?}");
        }
    }
}
