//! Parses byte counts in nats-server's syntax: an integer with an optional suffix.
//!
//! *Control path.* No I/O. As in nats-server's `conf/parse.go`, a one-letter suffix is a power of
//! 1000, and a letter followed by `b`, `i` or `ib` is a power of 1024. A number that overflows is
//! rejected, whereas nats-server lets it wrap.

/// Reads a byte count: `k` = 1000, `kb` = `ki` = `kib` = 1024, and the same for `m g t p e`, in
/// upper or lower case.
///
/// `None` if `text` is not a whole number, has an unknown suffix, or does not fit 64 bits.
pub fn parse_size(text: &str) -> Option<i64> {
    let digits_end = text
        .find(|c: char| !c.is_ascii_digit() && c != '-' && c != '+')
        .unwrap_or(text.len());
    let (digits, suffix) = text.split_at(digits_end);
    let number: i64 = digits.parse().ok()?;
    number.checked_mul(multiplier(suffix.trim())?)
}

/// Advice on how to rewrite a fractional size such as `1.5MB`. `None` for any other input.
pub(super) fn advice_for_fraction(text: &str) -> Option<String> {
    let (whole, rest) = text.split_once('.')?;
    let fraction_digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let scaled = parse_size(&format!("{whole}{rest}"))?;
    let bytes = scaled / 10_i64.checked_pow(u32::try_from(fraction_digits).ok()?)?;
    Some(format!("write it without a fraction, as {bytes}"))
}

fn multiplier(suffix: &str) -> Option<i64> {
    let suffix = suffix.to_ascii_lowercase();
    let mut chars = suffix.chars();
    let Some(unit) = chars.next() else {
        return Some(1);
    };
    let power = 1 + u32::try_from("kmgtpe".find(unit)?).ok()?;
    let base: i64 = match chars.as_str() {
        "" => 1000,
        "b" | "i" | "ib" => 1024,
        _ => return None,
    };
    base.checked_pow(power)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_letter_is_decimal_and_two_are_binary() {
        assert_eq!(parse_size("512"), Some(512));
        assert_eq!(parse_size("64k"), Some(64_000));
        assert_eq!(parse_size("64kb"), Some(65_536));
        assert_eq!(parse_size("64KiB"), Some(65_536));
        assert_eq!(parse_size("1 MB"), Some(1 << 20));
        assert_eq!(parse_size("2Gi"), Some(2 << 30));
        assert_eq!(parse_size("-1"), Some(-1));
    }

    #[test]
    fn what_is_not_a_size_is_rejected() {
        for text in [
            "",
            "k",
            "1.5k",
            "1kbb",
            "1z",
            "99999999999999999999",
            "10e",
            "1-2",
            "é",
        ] {
            assert_eq!(parse_size(text), None, "{text}");
        }
        assert_eq!(parse_size("8e"), Some(8_000_000_000_000_000_000));
    }
}
