//! The notation of numbers in scenarios: `1M`, `250ms`, `16..4096`, `zipf:1.1`. It is the same on
//! the command line and in files. [`Scenario::check`](super::Scenario::check) checks the ranges of
//! the parsed values.

use super::{Ack, Pick, Rate, ReadRate, Share, Sharing, Size, Storage, Work};
use serde::de::{self, Deserialize, Deserializer, Visitor};
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

/// A value parsed from this notation. In a file it may also be a plain number.
#[derive(Debug, Clone, PartialEq)]
pub struct Parsed<T>(pub T);

impl<T: FromStr<Err = String>> FromStr for Parsed<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.trim().parse().map(Parsed)
    }
}

/// An integer: `4`, `100k`, `1.5M`, `100_000`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count(pub u64);

impl FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> Result<Count, String> {
        let number = parse_with_suffix(text, &DECIMAL_SUFFIXES)
            .ok()
            .and_then(to_integer);
        number
            .map(Count)
            .ok_or_else(|| format!("`{text}` is not a count: write 4, 100k or 1.5M"))
    }
}

/// A duration: `10s`, `250ms`, `2m`. The default unit is seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Seconds(pub f64);

impl FromStr for Seconds {
    type Err = String;

    fn from_str(text: &str) -> Result<Seconds, String> {
        let invalid = || format!("`{text}` is not a duration: write 10s, 250ms, 2m or 1h");
        let unit_at = text
            .find(|character: char| character.is_ascii_alphabetic())
            .unwrap_or(text.len());
        let (number, unit) = text.split_at(unit_at);
        let unit_s = match unit {
            "" | "s" => 1.0,
            "us" => 1e-6,
            "ms" => 1e-3,
            "m" | "min" => 60.0,
            "h" => 3600.0,
            _ => return Err(invalid()),
        };
        let number: f64 = parse_decimal(number).ok_or_else(invalid)?;
        Ok(Seconds(number * unit_s))
    }
}

/// A size of a stream: `512MiB`, `10GiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl FromStr for Bytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Bytes, String> {
        let number = parse_with_suffix(text, &BINARY_SUFFIXES)
            .ok()
            .and_then(to_integer);
        number
            .map(Bytes)
            .ok_or_else(|| format!("`{text}` is not a number of bytes: write 512MiB or 10GiB"))
    }
}

/// Any number: `0.1`, `1000`, `10k`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Number(pub f64);

impl FromStr for Number {
    type Err = String;

    fn from_str(text: &str) -> Result<Number, String> {
        parse_with_suffix(text, &DECIMAL_SUFFIXES).map(Number)
    }
}

impl FromStr for Size {
    type Err = String;

    /// `128`, `16KiB`, `16..4096`, or lengths with weights: `16:0.9,4096:0.1`. `k` is 1024.
    fn from_str(text: &str) -> Result<Size, String> {
        if let Some((min, max)) = text.split_once("..") {
            let max = max.trim_start_matches('=');
            return Ok(Size::Between(parse_bytes(min)?, parse_bytes(max)?));
        }
        if text.contains(':') {
            return text
                .split(',')
                .map(parse_weighted_size)
                .collect::<Result<_, _>>()
                .map(Size::Mix);
        }
        parse_bytes(text).map(Size::Fixed)
    }
}

fn parse_weighted_size(text: &str) -> Result<Share, String> {
    let (length, weight) = text
        .split_once(':')
        .ok_or_else(|| format!("`{text}` is not a length with a weight: write 16:0.9,4096:0.1"))?;
    let weight =
        parse_decimal(weight).ok_or_else(|| format!("`{weight}` is not a weight: write 16:0.9"))?;
    Ok(Share {
        bytes: parse_bytes(length)?,
        weight,
    })
}

impl FromStr for Rate {
    type Err = String;

    /// `max`, or messages per second.
    fn from_str(text: &str) -> Result<Rate, String> {
        if matches!(text, "max" | "saturate") {
            return Ok(Rate::Saturate);
        }
        parse_with_suffix(text, &DECIMAL_SUFFIXES)
            .map(Rate::PerSecond)
            .map_err(|_| format!("`{text}` is not a rate: write messages per second (100k) or max"))
    }
}

impl FromStr for ReadRate {
    type Err = String;

    /// Messages per second, or bytes per second if the unit ends in `B`.
    fn from_str(text: &str) -> Result<ReadRate, String> {
        let amount = text.strip_suffix("/s").unwrap_or(text);
        let rate = if amount.ends_with('B') {
            parse_with_suffix(amount, &BINARY_SUFFIXES).map(ReadRate::BytesPerS)
        } else {
            parse_with_suffix(amount, &DECIMAL_SUFFIXES).map(ReadRate::MessagesPerS)
        };
        rate.map_err(|_| {
            format!("`{text}` is not a rate: write messages (5k) or bytes (20MiB) per second")
        })
    }
}

impl FromStr for Pick {
    type Err = String;

    fn from_str(text: &str) -> Result<Pick, String> {
        match text.split_once(':') {
            Some(("zipf", exponent)) => Ok(Pick::Zipf {
                exponent: parse_decimal(exponent)
                    .ok_or_else(|| format!("`{exponent}` is not an exponent: write zipf:1.1"))?,
            }),
            None if text == "in-turn" => Ok(Pick::InTurn),
            None if text == "own" => Ok(Pick::Own),
            None if text == "uniform" => Ok(Pick::Uniform),
            _ => Err(format!(
                "`{text}` is not a subject distribution: write in-turn, own, uniform or zipf:1.1"
            )),
        }
    }
}

impl FromStr for Sharing {
    type Err = String;

    fn from_str(text: &str) -> Result<Sharing, String> {
        match text.split_once(':') {
            Some(("groups", count)) => {
                let Count(count) = count.parse()?;
                u32::try_from(count)
                    .map(Sharing::Groups)
                    .map_err(|_| format!("{count} queue groups are too many"))
            }
            None if text == "all" => Ok(Sharing::All),
            None if text == "dealt" => Ok(Sharing::Dealt),
            _ => Err(format!(
                "`{text}` is not a sharing mode: write all, dealt or groups:2"
            )),
        }
    }
}

impl FromStr for Work {
    type Err = String;

    fn from_str(text: &str) -> Result<Work, String> {
        match text {
            "publish" => Ok(Work::Publish),
            "fetch" => Ok(Work::Fetch),
            "consume" => Ok(Work::Consume),
            "live" => Ok(Work::Live),
            "queue" => Ok(Work::Queue),
            "put" => Ok(Work::Put),
            "get" => Ok(Work::Get),
            _ => Err(format!(
                "`{text}` is not a stream workload: write publish, fetch, consume, live, queue, put or get"
            )),
        }
    }
}

impl FromStr for Ack {
    type Err = String;

    fn from_str(text: &str) -> Result<Ack, String> {
        match text {
            "none" => Ok(Ack::None),
            "explicit" => Ok(Ack::Explicit),
            _ => Err(format!(
                "`{text}` is not an ack policy: write none or explicit"
            )),
        }
    }
}

impl FromStr for Storage {
    type Err = String;

    fn from_str(text: &str) -> Result<Storage, String> {
        match text {
            "file" => Ok(Storage::File),
            "memory" => Ok(Storage::Memory),
            _ => Err(format!(
                "`{text}` is not a storage type: write file or memory"
            )),
        }
    }
}

const DECIMAL_SUFFIXES: [(&str, f64); 6] = [
    ("k", 1e3),
    ("K", 1e3),
    ("M", 1e6),
    ("m", 1e6),
    ("G", 1e9),
    ("", 1.0),
];
/// Size suffixes. `B` comes last, because the longer suffixes also end in it.
const BINARY_SUFFIXES: [(&str, f64); 11] = [
    ("GiB", 1_073_741_824.0),
    ("GB", 1_073_741_824.0),
    ("G", 1_073_741_824.0),
    ("KiB", 1024.0),
    ("MiB", 1_048_576.0),
    ("KB", 1024.0),
    ("MB", 1_048_576.0),
    ("k", 1024.0),
    ("K", 1024.0),
    ("M", 1_048_576.0),
    ("B", 1.0),
];

fn parse_bytes(text: &str) -> Result<u32, String> {
    let invalid = || format!("`{text}` is not a number of bytes: write 128, 16KiB or 1MiB");
    let number = parse_with_suffix(text, &BINARY_SUFFIXES).map_err(|_| invalid())?;
    to_integer(number)
        .and_then(|number| u32::try_from(number).ok())
        .ok_or_else(invalid)
}

fn parse_with_suffix(text: &str, units: &[(&str, f64)]) -> Result<f64, String> {
    let text = text.trim();
    let (number, factor) = units
        .iter()
        .find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, *factor)))
        .unwrap_or((text, 1.0));
    parse_decimal(number)
        .map(|number| number * factor)
        .ok_or_else(|| format!("`{text}` is not a number"))
}

/// Digits with an optional fraction, and underscores between them. No `inf`, `nan`, `1e3` or sign.
fn parse_decimal(text: &str) -> Option<f64> {
    let text = text.trim();
    let is_digit_char =
        |character: char| character.is_ascii_digit() || character == '.' || character == '_';
    if !text.starts_with(|first: char| first.is_ascii_digit()) || !text.chars().all(is_digit_char) {
        return None;
    }
    text.replace('_', "").parse().ok()
}

/// Converts `number` to an integer, if it is whole, not negative, and below 2^53, where an `f64` is
/// still exact.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "proved to be whole and in range"
)]
fn to_integer(number: f64) -> Option<u64> {
    let exact = (0.0..9_007_199_254_740_992.0).contains(&number) && number.fract() == 0.0;
    exact.then_some(number as u64)
}

impl<'de, T: FromStr<Err = String>> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ParsedVisitor(PhantomData))
    }
}

struct ParsedVisitor<T>(PhantomData<T>);

impl<T: FromStr<Err = String>> Visitor<'_> for ParsedVisitor<T> {
    type Value = Parsed<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a number or text")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Parsed<T>, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Parsed<T>, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Parsed<T>, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Parsed<T>, E> {
        self.visit_str(&number.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<T: FromStr<Err = String>>(text: &str) -> Result<T, String> {
        text.parse::<Parsed<T>>().map(|written| written.0)
    }

    #[test]
    fn counts_take_suffixes_and_reject_fractions() {
        assert_eq!(read("4"), Ok(Count(4)));
        assert_eq!(read("100k"), Ok(Count(100_000)));
        assert_eq!(read("1.5M"), Ok(Count(1_500_000)));
        assert_eq!(read("100_000"), Ok(Count(100_000)));
        for invalid in [
            "", "k", "1.5", "-1", "1e3", "inf", "NaN", "4 cats", "0x10", "1..2",
        ] {
            assert!(read::<Count>(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn durations_take_units() {
        assert_eq!(read("10s"), Ok(Seconds(10.0)));
        assert_eq!(read("250ms"), Ok(Seconds(0.25)));
        assert_eq!(read("2m"), Ok(Seconds(120.0)));
        assert_eq!(read("1.5"), Ok(Seconds(1.5)));
        for invalid in ["", "s", "10 parsecs", "-1s", "1d"] {
            assert!(read::<Seconds>(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn sizes_are_fixed_a_range_or_a_mix() {
        assert_eq!(read("128"), Ok(Size::Fixed(128)));
        assert_eq!(read("16KiB"), Ok(Size::Fixed(16_384)));
        assert_eq!(read("16k"), Ok(Size::Fixed(16_384)));
        assert_eq!(read("128B"), Ok(Size::Fixed(128)));
        assert_eq!(read("16..4096"), Ok(Size::Between(16, 4096)));
        let mix = Size::Mix(vec![
            Share {
                bytes: 16,
                weight: 0.9,
            },
            Share {
                bytes: 4096,
                weight: 0.1,
            },
        ]);
        assert_eq!(read("16:0.9,4096:0.1"), Ok(mix));
        for invalid in ["", "..", "16..", "16:", "16:0.9,", "5GiB", "1.5"] {
            assert!(read::<Size>(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn rates_picks_and_sharing_have_names() {
        assert_eq!(read("max"), Ok(Rate::Saturate));
        assert_eq!(read("100k"), Ok(Rate::PerSecond(100_000.0)));
        assert_eq!(read("zipf:1.1"), Ok(Pick::Zipf { exponent: 1.1 }));
        assert_eq!(read("own"), Ok(Pick::Own));
        assert_eq!(read("groups:2"), Ok(Sharing::Groups(2)));
        assert_eq!(read("5k"), Ok(ReadRate::MessagesPerS(5000.0)));
        assert_eq!(read("2KiB/s"), Ok(ReadRate::BytesPerS(2048.0)));
        assert!(read::<ReadRate>("max").is_err());
        assert!(read::<Rate>("fast").is_err());
        assert!(read::<Pick>("zipf").is_err());
        assert!(read::<Sharing>("groups").is_err());
    }
}
