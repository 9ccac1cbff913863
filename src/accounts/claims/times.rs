//! Time-of-day restrictions on user connections.

use super::issues::Issues;
use jiff::civil::Time;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, ZonedDateTime};
use serde::Deserialize;
use std::time::Duration;
use trunkline_base::go_text::go_quote;

/// A daily time window, such as `08:00:00` to `17:30:00`. It may span midnight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Window {
    pub start: String,
    pub end: String,
}

impl Window {
    pub(super) fn check(&self, issues: &mut Issues) {
        for (name, text) in [("start", &self.start), ("end", &self.end)] {
            if text.is_empty() {
                issues.error(format!("time ranges {name} must contain a {name}"));
            } else if parse_time(text).is_none() {
                let text = go_quote(text);
                issues.error(format!("{name} in time range is invalid {text}"));
            }
        }
    }

    /// The time remaining in the window, or `None` if `now` is outside it.
    fn remaining(&self, now: &ZonedDateTime) -> Option<Duration> {
        let today = |time_of_day: Time| {
            now.date()
                .to_datetime(time_of_day)
                .to_zoned_datetime(now.time_zone().clone())
        };
        let start = today(parse_time(&self.start)?).ok()?;
        let end = today(parse_time(&self.end)?).ok()?;
        let until = |end: &ZonedDateTime| Duration::try_from(now.duration_until(end)).ok();
        let has_started = start < *now;
        // The pair is: whether the window spans midnight, and whether today's end time is still
        // ahead.
        match (start > end, end > *now) {
            // The window spans midnight and started yesterday.
            (true, true) => until(&end),
            (true, false) if has_started => until(&end.checked_add(1.day()).ok()?),
            (false, true) if has_started => until(&end),
            _ => None,
        }
    }
}

/// How long a user may stay connected from `now` (time since the Unix epoch), or `None` if `now` is
/// outside all windows. With no windows, the time is unlimited.
pub fn time_left(windows: &[Window], zone: &str, now: Duration) -> Option<Duration> {
    if windows.is_empty() {
        return Some(Duration::MAX);
    }
    let seconds = i64::try_from(now.as_secs()).ok()?;
    let now = Timestamp::new(seconds, now.subsec_nanos().cast_signed()).ok()?;
    let now = now.to_zoned_datetime(find_zone(zone)?);
    windows
        .iter()
        .filter_map(|window| window.remaining(&now))
        .max()
}

/// Whether there is a time zone of this name.
pub(super) fn has_zone(name: &str) -> bool {
    find_zone(name).is_some()
}

fn find_zone(name: &str) -> Option<TimeZone> {
    match name {
        "" | "Local" => Some(TimeZone::system()),
        name => TimeZone::get(name).ok(),
    }
}

/// Parses `HH:MM:SS`. As in Go, the hour may have a single digit.
fn parse_time(text: &str) -> Option<Time> {
    let parts: Vec<&str> = text.split(':').collect();
    let [hour, minute, second] = parts[..] else {
        return None;
    };

    let number = |part: &str, digits: std::ops::RangeInclusive<usize>| -> Option<i8> {
        let is_number = part.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number || !digits.contains(&part.len()) {
            return None;
        }
        part.parse().ok()
    };

    let hour = number(hour, 1..=2)?;
    let minute = number(minute, 2..=2)?;
    Time::new(hour, minute, number(second, 2..=2)?, 0).ok()
}
