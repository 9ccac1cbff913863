//! Values with Go-specific JSON encodings: times, durations and byte strings.

use data_encoding::BASE64;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::time::Duration;

/// Parses an RFC 3339 time. The range of `Timestamp` ends a day before the end of the year 9999,
/// and later times are clamped to that limit.
pub fn read_time(text: &str) -> Option<Timestamp> {
    let time = parse_with_offset(text)?.time.0;
    Some(Offset::UTC.to_timestamp(time).unwrap_or(Timestamp::MAX))
}

/// Parses a time along with its UTC offset. Signed years are rejected: RFC 3339 does not allow
/// them, and jiff may panic at their limits. Times before the year 0 in UTC are rejected too,
/// because they would be written with a sign and could not be read back.
fn parse_with_offset(text: &str) -> Option<OffsetTime> {
    if text.starts_with(['+', '-']) {
        return None;
    }
    let chunks = Pieces::parse(text).ok()?;
    let local = chunks.date().to_datetime(chunks.time()?);
    let offset_seconds = chunks.to_numeric_offset()?.seconds();
    let time = local
        .checked_sub(SignedDuration::from_secs(offset_seconds.into()))
        .ok()?;
    // RFC 3339 offsets are whole minutes and less than a day. Go would reject an entire response
    // that contained any other offset, so such a time is kept in UTC.
    let is_valid_offset = offset_seconds % 60 == 0 && offset_seconds.abs() < 24 * 60 * 60;
    let minutes = if is_valid_offset {
        offset_seconds / 60
    } else {
        0
    };
    (time.year() >= 0).then_some(OffsetTime {
        time: Time(time),
        offset_minutes: i16::try_from(minutes).ok()?,
    })
}

/// A duration in nanoseconds: Go's `time.Duration`. A request may contain a negative one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename = "time.Duration")]
pub struct Nanos(pub i64);

impl Nanos {
    pub const ZERO: Nanos = Nanos(0);

    pub const fn from_secs(seconds: i64) -> Nanos {
        Nanos(seconds * 1_000_000_000)
    }

    pub const fn from_millis(millis: i64) -> Nanos {
        Nanos(millis * 1_000_000)
    }

    /// Converts to a `Duration`, clamping negative values to zero.
    pub fn duration(self) -> Duration {
        Duration::from_nanos(u64::try_from(self.0).unwrap_or_default())
    }
}

/// A point in time in UTC, like Go's `time.Time`. It is written in RFC 3339, with only as many
/// fractional digits as needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(DateTime);

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

impl Time {
    /// Creates a time from nanoseconds since the Unix epoch.
    pub fn from_nanos(since_epoch: i64) -> Time {
        // Every `i64` is within the range that `jiff` supports.
        let time = Timestamp::from_nanosecond(since_epoch.into()).unwrap_or_default();
        Time(Offset::UTC.to_datetime(time))
    }

    /// Like `from_nanos`, for the store's unsigned timestamps.
    pub fn since_epoch(nanos: u64) -> Time {
        Time::from_nanos(i64::try_from(nanos).unwrap_or(i64::MAX))
    }

    /// Returns nanoseconds since the Unix epoch. Times before 1677 or after 2262 are clamped.
    pub fn nanos(self) -> i64 {
        let nanos = self.0.duration_since(EPOCH).as_nanos();
        let clamped = nanos.clamp(i64::MIN.into(), i64::MAX.into());
        i64::try_from(clamped).unwrap_or_default()
    }

    /// Whether this is Go's zero time.
    pub fn is_zero(self) -> bool {
        self == Time::default()
    }
}

/// Go's zero time: January 1 of the year 1.
impl Default for Time {
    fn default() -> Time {
        Time(DateTime::constant(1, 1, 1, 0, 0, 0, 0))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}Z", self.0)
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Time, D::Error> {
        OffsetTime::deserialize(deserializer).map(|parsed| parsed.time)
    }
}

/// A time in a configuration, which keeps its original UTC offset because tools compare the text.
/// Equality ignores the offset: releases before 0.6 stored these times in UTC, and applications
/// recreate their streams at every start.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct OffsetTime {
    pub time: Time,
    offset_minutes: i16,
}

impl OffsetTime {
    pub fn offset_minutes(self) -> i16 {
        self.offset_minutes
    }
}

impl From<Time> for OffsetTime {
    fn from(time: Time) -> OffsetTime {
        OffsetTime {
            time,
            offset_minutes: 0,
        }
    }
}

impl PartialEq for OffsetTime {
    fn eq(&self, other: &OffsetTime) -> bool {
        self.time == other.time
    }
}

impl Serialize for OffsetTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let offset = SignedDuration::from_mins(self.offset_minutes.into());
        let local = match self.time.0.checked_add(offset) {
            Ok(local) if !offset.is_zero() => local,
            _ => return self.time.serialize(serializer),
        };
        let sign = if offset.is_negative() { '-' } else { '+' };
        let minutes = self.offset_minutes.unsigned_abs();
        serializer.collect_str(&format_args!(
            "{local}{sign}{:02}:{:02}",
            minutes / 60,
            minutes % 60
        ))
    }
}

impl<'de> Deserialize<'de> for OffsetTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<OffsetTime, D::Error> {
        struct InText;

        impl<'de> Visitor<'de> for InText {
            type Value = OffsetTime;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a time in RFC 3339")
            }

            fn visit_newtype_struct<D: Deserializer<'de>>(
                self,
                deserializer: D,
            ) -> Result<OffsetTime, D::Error> {
                deserializer.deserialize_str(self)
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<OffsetTime, E> {
                if text.is_empty() {
                    return Ok(OffsetTime::default());
                }
                parse_with_offset(text).ok_or_else(|| {
                    let layout = "2006-01-02T15:04:05Z07:00";
                    E::custom(format!(
                        "parsing time {text:?} as {layout:?}: cannot parse {text:?} as \"2006\""
                    ))
                })
            }
        }

        deserializer.deserialize_newtype_struct("time.Time", InText)
    }
}

/// Serializes bytes in Base64, as Go does.
pub fn base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&BASE64.encode_display(bytes))
}

/// Implements Go's `omitempty`, for use with `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
