//! Formats a stored message's timestamp without the overhead of `fmt`. *Hot path* of direct gets.
//!
//! Without this, the benchmark `kv-get --window 64` uses 6 % more CPU time.

use jiff::Timestamp;
use jiff::tz::Offset;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Appends the same text as formatting [`Time::since_epoch`](super::Time::since_epoch).
pub fn write_time(nanos: u64, out: &mut Vec<u8>) {
    let nanos = nanos.min(i64::MAX.cast_unsigned());
    let seconds = Timestamp::from_second((nanos / NANOS_PER_SECOND).cast_signed());
    let time = Offset::UTC.to_datetime(seconds.unwrap_or_default());
    let mut text = *b"0000-00-00T00:00:00.000000000";
    write_digits(&mut text[..4], time.year().unsigned_abs().into());
    write_digits(&mut text[5..7], time.month().unsigned_abs().into());
    write_digits(&mut text[8..10], time.day().unsigned_abs().into());
    write_digits(&mut text[11..13], time.hour().unsigned_abs().into());
    write_digits(&mut text[14..16], time.minute().unsigned_abs().into());
    write_digits(&mut text[17..19], time.second().unsigned_abs().into());
    write_digits(&mut text[20..], nanos % NANOS_PER_SECOND);
    // Trim the fraction's trailing zeros. If it is all zeros, drop the dot at index 19 too.
    let last_nonzero = text[20..].iter().rposition(|digit| *digit != b'0');
    out.extend_from_slice(&text[..last_nonzero.map_or(19, |last_nonzero| 21 + last_nonzero)]);
    out.push(b'Z');
}

#[inline(always)]
fn write_digits(digits: &mut [u8], mut number: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::Time;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn is_the_text_of_a_time(nanos in any::<u64>(), halved in 0..64_u32, zeros in 0..12_u32) {
            let unit = 10_u64.pow(zeros);
            for nanos in [nanos, (nanos >> halved) / unit * unit, 0] {
                let mut text = Vec::new();
                write_time(nanos, &mut text);
                prop_assert_eq!(text, Time::since_epoch(nanos).to_string().into_bytes());
            }
        }
    }
}
