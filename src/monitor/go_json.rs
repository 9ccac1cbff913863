//! Formats values as Go's encoders do, so that nats-server's tools can read them.

use jiff::Timestamp;
use serde::{Serialize, Serializer};
use std::time::{Duration, SystemTime};
use trunkline_base::go_text::escape_html;
use trunkline_configuration::config::duration::GoDuration;

/// Serializes to JSON, indented by two spaces.
pub fn pretty(value: &impl Serialize) -> Vec<u8> {
    // Plain data can always be serialized.
    escape_html(serde_json::to_vec_pretty(value).unwrap_or_default())
}

/// Removes insignificant whitespace from JSON.
pub(super) fn compact(indented: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(indented.len());
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in indented {
        if in_string {
            in_string = is_escaped || *byte != b'"';
            is_escaped = !is_escaped && *byte == b'\\';
        } else if byte.is_ascii_whitespace() {
            continue;
        } else {
            in_string = *byte == b'"';
        }
        out.push(*byte);
    }
    out
}

/// A time in RFC 3339 format, with as many fractional digits as needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time(pub SystemTime);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let stamp = Timestamp::try_from(self.0).unwrap_or_default();
        serializer.collect_str(&stamp)
    }
}

/// A Go `float64`, which is written without a decimal point if it is an integer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Float(pub(super) f64);

impl Serialize for Float {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[allow(clippy::cast_possible_truncation, reason = "it is whole and small")]
        if self.0.fract() == 0.0 && self.0.abs() < 1e15 {
            serializer.serialize_i64(self.0 as i64)
        } else {
            serializer.serialize_f64(self.0)
        }
    }
}

/// A duration in nanoseconds, as Go writes a `time.Duration`.
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Formats a round-trip time. Between a microsecond and a millisecond, it is truncated to
/// microseconds.
pub(super) fn rtt(duration: Duration) -> String {
    // As in nats-server's display, up to one microsecond is left as it is.
    let is_short = duration > Duration::from_micros(1) && duration < Duration::from_millis(1);
    let truncated = if is_short {
        Duration::from_micros(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
    } else {
        duration
    };
    GoDuration(truncated).to_string()
}

/// Formats an uptime like nats-server's `myUptime`.
pub fn uptime(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    let years = days / 365;
    let s = seconds % 60;
    let m = minutes % 60;
    let h = hours % 24;
    match (years, days, hours, minutes) {
        (0, 0, 0, 0) => format!("{s}s"),
        (0, 0, 0, _) => format!("{m}m{s}s"),
        (0, 0, _, _) => format!("{h}h{m}m{s}s"),
        (0, _, _, _) => format!("{days}d{h}h{m}m{s}s"),
        _ => format!("{years}y{}d{h}h{m}m{s}s", days % 365),
    }
}

/// Converts bytes from a client to text. Invalid UTF-8 is replaced, as Go's encoder does.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_of_html_are_escaped() {
        let page = pretty(&["a<b>&c\\"]);
        assert_eq!(page, b"[\n  \"a\\u003cb\\u003e\\u0026c\\\\\"\n]");
        assert_eq!(pretty(&["plain"]), b"[\n  \"plain\"\n]");
    }

    #[test]
    fn durations_look_like_nats_servers() {
        let day = 86_400;
        for (seconds, expected) in [
            (0, "0s"),
            (59, "59s"),
            (60, "1m0s"),
            (3_661, "1h1m1s"),
            (day + 1, "1d0h0m1s"),
            (366 * day + 3_600, "1y1d1h0m0s"),
        ] {
            assert_eq!(uptime(Duration::from_secs(seconds)), expected);
        }
        for (nanos, expected) in [
            (1, "1ns"),
            (999, "999ns"),
            (431_999, "431µs"),
            (1_234_567, "1.234567ms"),
            (2_000_000_001, "2.000000001s"),
        ] {
            assert_eq!(rtt(Duration::from_nanos(nanos)), expected);
        }
    }

    #[test]
    fn white_space_stays_only_in_strings() {
        let value = serde_json::json!({"a b": [1, " \" \\", {"c": "\n\\\""}], "d": {}, "e": "\\"});
        let out = compact(&pretty(&value));
        assert_eq!(out, serde_json::to_vec(&value).expect("plain data"));
    }

    #[test]
    fn numbers_and_times_look_like_gos() {
        let json = |value: f64| serde_json::to_string(&Float(value)).expect("a number");
        assert_eq!(
            (json(2.0).as_str(), json(0.5).as_str(), json(0.0).as_str()),
            ("2", "0.5", "0")
        );
        let at = SystemTime::UNIX_EPOCH + Duration::new(1_700_000_000, 120_000_000);
        assert_eq!(
            serde_json::to_string(&Time(at)).expect("a time"),
            "\"2023-11-14T22:13:20.12Z\""
        );
    }
}
