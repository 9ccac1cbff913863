//! The values that Go writes in its own way: times, durations and bytes.

use data_encoding::BASE64;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::time::Duration;

/// Reads a time in RFC 3339. A timestamp ends a day before the year 9999 does: later times are cut
/// to that limit.
pub fn read_time(text: &str) -> Option<Timestamp> {
    let time = read_utc(text)?;
    Some(Offset::UTC.to_timestamp(time).unwrap_or(Timestamp::MAX))
}

/// RFC 3339 has no years with a sign, at whose limits jiff may panic. A time before the year 0 in
/// UTC would be written with one, and could not be read again.
fn read_utc(text: &str) -> Option<DateTime> {
    if text.starts_with(['+', '-']) {
        return None;
    }
    let pieces = Pieces::parse(text).ok()?;
    let local = pieces.date().to_datetime(pieces.time()?);
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    let time = local.checked_sub(offset).ok()?;
    (time.year() >= 0).then_some(time)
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

    /// Zero for a negative one.
    pub fn duration(self) -> Duration {
        Duration::from_nanos(u64::try_from(self.0).unwrap_or_default())
    }
}

/// A point in time: Go's `time.Time`, in UTC. It is written in RFC 3339 with as many digits of the
/// second as it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(DateTime);

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

impl Time {
    /// The time since the Unix epoch in nanoseconds.
    pub fn from_nanos(since_epoch: i64) -> Time {
        // All 64-bit numbers are within the years that `jiff` knows.
        let time = Timestamp::from_nanosecond(since_epoch.into()).unwrap_or_default();
        Time(Offset::UTC.to_datetime(time))
    }

    /// The same, for the unsigned times of the store.
    pub fn since_epoch(nanos: u64) -> Time {
        Time::from_nanos(i64::try_from(nanos).unwrap_or(i64::MAX))
    }

    /// Nanoseconds since the Unix epoch. Times before 1677 and after 2262 are cut to these limits.
    pub fn nanos(self) -> i64 {
        let nanos = self.0.duration_since(EPOCH).as_nanos();
        let limited = nanos.clamp(i64::MIN.into(), i64::MAX.into());
        i64::try_from(limited).unwrap_or_default()
    }

    /// Whether this is Go's zero time.
    pub fn is_zero(self) -> bool {
        self == Time::default()
    }
}

/// Go's zero time: the first of January of the year 1.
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
        struct InText;

        impl<'de> Visitor<'de> for InText {
            type Value = Time;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a time in RFC 3339")
            }

            fn visit_newtype_struct<D: Deserializer<'de>>(
                self,
                deserializer: D,
            ) -> Result<Time, D::Error> {
                deserializer.deserialize_str(self)
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Time, E> {
                if text.is_empty() {
                    return Ok(Time::default());
                }
                read_utc(text).map(Time).ok_or_else(|| {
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

/// Writes bytes as Go does: in base64.
pub fn base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&BASE64.encode_display(bytes))
}

/// Whether a field is left out where Go's type has `omitempty`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
