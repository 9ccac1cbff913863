//! Formats numbers compactly: `950`, `1.2K`, `3.4M`. With `is_raw`, all digits are shown. No I/O.

use std::time::Duration;

/// Formats a count, with units in powers of 1000.
pub(super) fn count(number: u64, is_raw: bool) -> String {
    if is_raw {
        number.to_string()
    } else {
        abbreviate(as_float(number), 1000.0)
    }
}

/// Formats a byte count, with units in powers of 1024.
pub(super) fn bytes(number: u64, is_raw: bool) -> String {
    if is_raw {
        number.to_string()
    } else {
        abbreviate(as_float(number), 1024.0)
    }
}

/// Formats a count per second.
pub(super) fn rate(per_second: f64, is_raw: bool) -> String {
    let is_small = per_second > 0.0 && per_second < 10.0;
    if is_raw || is_small {
        format!("{per_second:.1}")
    } else {
        abbreviate(per_second.round(), 1000.0)
    }
}

/// Formats bytes per second.
pub(super) fn byte_rate(per_second: f64, is_raw: bool) -> String {
    if is_raw {
        format!("{per_second:.0}")
    } else {
        abbreviate(per_second.round(), 1024.0)
    }
}

/// Formats a duration: `57 s`, `12 min`, `3.5 h`.
pub(super) fn span(span: Duration) -> String {
    let seconds = span.as_secs_f64();
    if seconds < 100.0 {
        format!("{seconds:.0} s")
    } else if seconds < 6000.0 {
        format!("{:.0} min", seconds / 60.0)
    } else {
        format!("{:.1} h", seconds / 3600.0)
    }
}

fn abbreviate(number: f64, base: f64) -> String {
    if number < base {
        return format!("{number:.0}");
    }
    let mut scaled = number;
    let mut unit = "";
    for next in UNITS {
        // Compare after rounding, so that 999.96K becomes 1.0M and not 1000.0K.
        if (scaled * 10.0).round() / 10.0 < base {
            break;
        }
        scaled /= base;
        unit = next;
    }
    format!("{scaled:.1}{unit}")
}

/// Enough units for any `u64`.
const UNITS: [&str; 6] = ["K", "M", "G", "T", "P", "E"];

#[allow(
    clippy::cast_precision_loss,
    reason = "a float has 53 exact bits, and four digits are shown"
)]
pub(super) fn as_float(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_from_1000_have_units() {
        let shown: Vec<String> = [0, 999, 1000, 1_250, 999_949, 999_950, 1_000_000, u64::MAX]
            .into_iter()
            .map(|number| count(number, false))
            .collect();
        assert_eq!(
            shown,
            [
                "0", "999", "1.0K", "1.2K", "999.9K", "1.0M", "1.0M", "18.4E"
            ]
        );
        assert_eq!(count(1_250, true), "1250");
    }

    #[test]
    fn bytes_from_1024_have_units() {
        assert_eq!(bytes(1023, false), "1023");
        assert_eq!(bytes(1024, false), "1.0K");
        assert_eq!(bytes(15_028_224, false), "14.3M");
        assert_eq!(bytes(u64::MAX, false), "16.0E");
        assert_eq!(bytes(15_028_224, true), "15028224");
    }

    #[test]
    fn spans_have_a_unit_that_fits() {
        let shown =
            [0, 57, 100, 750, 5999, 12_600].map(|seconds| span(Duration::from_secs(seconds)));
        assert_eq!(
            shown,
            ["0 s", "57 s", "2 min", "12 min", "100 min", "3.5 h"]
        );
    }

    #[test]
    fn slow_rates_have_one_decimal() {
        let shown: Vec<String> = [0.0, 0.25, 9.5, 10.4, 999.6, 13_129.0]
            .into_iter()
            .map(|per_second| rate(per_second, false))
            .collect();
        assert_eq!(shown, ["0", "0.2", "9.5", "10", "1.0K", "13.1K"]);
        assert_eq!(rate(13_129.04, true), "13129.0");
        assert_eq!(byte_rate(39_424.4, false), "38.5K");
        assert_eq!(byte_rate(39_424.4, true), "39424");
    }
}
