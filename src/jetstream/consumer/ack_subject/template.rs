//! Fast formatting of the ack subjects of consecutive deliveries, which differ in only a few
//! digits. *Hot path.*
//!
//! Gain: without the template, the `stream-consume` benchmark uses 26 % more CPU time, and without
//! `AckLength`, 6 % more.

use super::{ACK, DIGIT_PAIRS, DeliveryMetadata, NUMBER_TOKENS, digit_count};

/// Formats the first ack subject of a delivery batch, and then patches its digits in place for each
/// later one.
#[derive(Debug)]
pub struct AckTemplate<'a> {
    stream: &'a str,
    consumer: &'a str,
    /// Empty until the first subject is formatted.
    text: &'a mut Vec<u8>,
    fields: [Field; NUMBER_TOKENS],
}

/// One number in the formatted subject.
#[derive(Clone, Copy, Debug, Default)]
struct Field {
    number: u64,
    /// The offset of the number's last digit.
    last_digit: usize,
}

impl<'a> AckTemplate<'a> {
    /// `stream` comes from [`AckFormat::stream_tokens`](super::AckFormat::stream_tokens).
    #[inline]
    pub fn new(stream: &'a str, consumer: &'a str, buffer: &'a mut Vec<u8>) -> AckTemplate<'a> {
        buffer.clear();
        AckTemplate {
            stream,
            consumer,
            text: buffer,
            fields: [Field::default(); NUMBER_TOKENS],
        }
    }

    /// Returns the ack subject for `numbers`.
    #[inline]
    pub fn subject(&mut self, numbers: &DeliveryMetadata) -> &[u8] {
        let text = &mut self.text[..];
        let mut fields = self.fields.iter_mut().zip(numbers.as_array());
        if text.is_empty() || !fields.all(|(field, number)| field.patch(number, text)) {
            self.reformat(numbers);
        }
        self.text
    }

    fn reformat(&mut self, numbers: &DeliveryMetadata) {
        self.text.clear();
        numbers.write(self.stream, self.consumer, self.text);

        let mut last_digit = self.text.len() - 1;
        for (field, number) in self.fields.iter_mut().zip(numbers.as_array()).rev() {
            *field = Field { number, last_digit };
            last_digit -= 1 + digit_count(number);
        }
    }
}

impl Field {
    /// Patches the number in `text`. Returns `false` if its digit count changes, in which case the
    /// subject must be reformatted.
    #[inline]
    fn patch(&mut self, new: u64, text: &mut [u8]) -> bool {
        let old = std::mem::replace(&mut self.number, new);
        if old == new {
            return true;
        }

        // Fast path: only the last digit changes.
        let rounded_down = old - u64::from(text[self.last_digit] - b'0');
        match new.checked_sub(rounded_down).map(u8::try_from) {
            Some(Ok(digit @ 0..=9)) => {
                text[self.last_digit] = b'0' + digit;
                true
            }
            _ => overwrite(old, new, &mut text[..=self.last_digit]),
        }
    }
}

/// Overwrites the number `old` at the end of `text` with `new`, from the last digit up to the most
/// significant one that differs. Returns whether both have the same digit count.
#[inline]
fn overwrite(mut old: u64, mut new: u64, text: &mut [u8]) -> bool {
    let mut end = text.len();
    while old != new {
        let pair = DIGIT_PAIRS[(new % 100) as usize];
        if old < 10 || new < 10 {
            let both_single_digit = (1..10).contains(&old) && (1..10).contains(&new);
            if both_single_digit {
                text[end - 1] = pair[1];
            }
            return both_single_digit;
        }

        text[end - 2..end].copy_from_slice(&pair);
        old /= 100;
        new /= 100;
        end -= 2;
    }
    true
}

/// Computes the lengths of ack subjects, recounting a number's digits only when its width changes.
#[derive(Debug)]
pub(in crate::consumer) struct AckLength {
    total: usize,
    widths: [DigitRange; NUMBER_TOKENS],
}

/// The range of numbers that have `digits` digits: `count` numbers, starting at `lowest`.
#[derive(Clone, Copy, Debug, Default)]
struct DigitRange {
    digits: usize,
    lowest: u64,
    count: u64,
}

/// The `DigitRange` for each width, from 1 to 20 digits.
const WIDTHS: [DigitRange; 20] = {
    let mut widths = [DigitRange {
        digits: 1,
        lowest: 0,
        count: 10,
    }; 20];
    let mut index = 1;
    let mut lowest = 1_u64;
    while index < widths.len() {
        lowest *= 10;
        widths[index] = DigitRange {
            digits: index + 1,
            lowest,
            count: lowest.saturating_mul(10) - lowest,
        };
        index += 1;
    }
    widths
};

impl AckLength {
    #[inline]
    pub(in crate::consumer) fn new(stream: &str, consumer: &str) -> AckLength {
        AckLength {
            total: ACK.len() + stream.len() + 1 + consumer.len() + NUMBER_TOKENS,
            widths: [DigitRange::default(); NUMBER_TOKENS],
        }
    }

    /// Returns the length of the ack subject for `numbers`.
    #[inline]
    pub(in crate::consumer) fn length_of(&mut self, numbers: &DeliveryMetadata) -> usize {
        for (width, number) in self.widths.iter_mut().zip(numbers.as_array()) {
            // One comparison checks both ends of the range, because a smaller number wraps around.
            if number.wrapping_sub(width.lowest) >= width.count {
                let old_width = std::mem::replace(width, WIDTHS[digit_count(number) - 1]);
                self.total = self.total - old_width.digits + width.digits;
            }
        }
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Generates numbers of any length, often close to a power of ten or to `u64::MAX`.
    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![
            (any::<u64>(), 0..64).prop_map(|(number, shift)| number >> shift),
            (0..20_u32, -12..12_i64)
                .prop_map(|(power, near)| 10_u64.pow(power).wrapping_add_signed(near)),
        ]
    }

    fn step() -> impl Strategy<Value = u64> {
        prop_oneof![
            4 => (-3..4_i64).prop_map(i64::cast_unsigned),
            2 => (-2000..2000_i64).prop_map(i64::cast_unsigned),
            1 => number(),
        ]
    }

    proptest! {
        #[test]
        fn changed_subjects_are_those_that_are_rewritten(
            mut values in prop::array::uniform5(number()),
            steps in prop::collection::vec(prop::array::uniform5(step()), 1..40),
        ) {
            let mut buffer = b"left over".to_vec();
            let mut template = AckTemplate::new("S", "c", &mut buffer);
            let mut length = AckLength::new("S", "c");
            for step in steps {
                let [deliveries, stream_sequence, consumer_sequence, time, pending] = values;
                let numbers =
                    DeliveryMetadata { deliveries, stream_sequence, consumer_sequence, time, pending };
                let mut expected = Vec::new();
                numbers.write("S", "c", &mut expected);
                prop_assert_eq!(template.subject(&numbers), &expected[..]);
                prop_assert_eq!(length.length_of(&numbers), expected.len());
                for (value, step) in values.iter_mut().zip(step) {
                    *value = value.wrapping_add(step);
                }
            }
        }
    }
}
