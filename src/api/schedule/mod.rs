//! When a scheduled message is due: at a point in time, periodically, or by a cron pattern.
//! *Control path.*
//!
//! The syntax is nats-server's (`scheduler.go`, `cron.go`). A repeating message is sent only once
//! for all the occurrences that were missed while the server was down.

mod cron;

use super::json::read_time;
use cron::Cron;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;

/// The pattern of a scheduled message.
#[derive(Clone, Debug)]
pub enum Schedule {
    /// Once, at this time in nanoseconds since the Unix epoch.
    At(u64),
    Every(Duration),
    Cron(Box<Cron>),
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;

impl Schedule {
    /// Parses a pattern. Only cron patterns may have a time zone.
    pub fn read(pattern: &str, zone: Option<TimeZone>) -> Option<Schedule> {
        if let Some(time) = pattern.strip_prefix("@at ") {
            let time = read_time(time)?;
            return zone.is_none().then(|| Schedule::At(to_unix_nanos(time)));
        }

        if let Some(period) = pattern.strip_prefix("@every ") {
            // Go rejects a duration without a unit.
            let has_unit = period.ends_with(|last: char| last.is_alphabetic());
            let period = parse_duration(period)?;
            let is_valid = has_unit && zone.is_none() && period >= Duration::from_secs(1);
            return is_valid.then_some(Schedule::Every(period));
        }

        let pattern = match pattern {
            "@yearly" | "@annually" => "0 0 0 1 1 *",
            "@monthly" => "0 0 0 1 * *",
            "@weekly" => "0 0 0 * * 0",
            "@daily" | "@midnight" => "0 0 0 * * *",
            "@hourly" => "0 0 * * * *",
            pattern => pattern,
        };

        let cron = Cron::read(pattern, zone.unwrap_or(TimeZone::UTC))?;
        // Reject a pattern that only matches a nonexistent date.
        cron.next(0)?;
        Some(Schedule::Cron(Box::new(cron)))
    }

    pub fn repeats(&self) -> bool {
        !matches!(self, Schedule::At(_))
    }

    /// Returns the first occurrence at or after `now`, for a schedule that was stored at
    /// `stored_at`. A periodic schedule counts its periods from `stored_at`, because frequent
    /// restarts could otherwise postpone it forever.
    pub fn first(&self, stored_at: u64, now: u64) -> Option<u64> {
        let period = match self {
            Schedule::At(time) => return Some(*time),
            Schedule::Cron(cron) => return cron.next(stored_at.max(now.saturating_sub(1))),
            Schedule::Every(period) => period,
        };
        let start = round_to_second(stored_at);
        let period = u64::try_from(period.as_nanos()).ok()?;
        let periods = now.saturating_sub(start).div_ceil(period).max(1);
        start.checked_add(periods.checked_mul(period)?)
    }

    /// Returns the next occurrence after `after` or, if that is already in the past, the first one
    /// after `now`.
    pub fn next(&self, after: u64, now: u64) -> Option<u64> {
        let occurrence_after = |after: u64| match self {
            Schedule::At(time) => Some(*time),
            Schedule::Every(period) => {
                let period = u64::try_from(period.as_nanos()).ok()?;
                round_to_second(after).checked_add(period)
            }
            Schedule::Cron(cron) => cron.next(after),
        };
        let next = occurrence_after(after)?;
        if next < now && self.repeats() {
            occurrence_after(round_to_second(now))
        } else {
            Some(next)
        }
    }
}

/// Rounds to the nearest second.
fn round_to_second(nanos: u64) -> u64 {
    (nanos + NANOS_PER_SECOND / 2) / NANOS_PER_SECOND * NANOS_PER_SECOND
}

/// Converts to nanoseconds since the Unix epoch. Times before 1970 become 0, which is equally in
/// the past. Times after 2554 saturate, and never arrive.
fn to_unix_nanos(time: Timestamp) -> u64 {
    u64::try_from(time.as_nanosecond().max(0)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> u64 {
        to_unix_nanos(text.parse().expect("a time"))
    }

    fn zone(name: &str) -> Option<TimeZone> {
        (!name.is_empty()).then(|| TimeZone::get(name).expect("a time zone"))
    }

    #[test]
    fn the_next_time_follows_from_the_pattern() {
        for (pattern, name, after, next) in [
            (
                "@at 2030-01-01T00:00:00Z",
                "",
                "2026-12-23T10:00:00Z",
                "2030-01-01T00:00:00Z",
            ),
            (
                "@every 1m30s",
                "",
                "2026-12-23T10:00:00.6Z",
                "2026-12-23T10:01:31Z",
            ),
            (
                "@hourly",
                "",
                "2026-12-23T10:00:00Z",
                "2026-12-23T11:00:00Z",
            ),
            (
                "@weekly",
                "",
                "2026-12-23T10:00:00Z",
                "2026-12-27T00:00:00Z",
            ),
            (
                "@yearly",
                "",
                "2026-12-23T10:00:00Z",
                "2027-01-01T00:00:00Z",
            ),
            (
                "*/15 5-7 10 ? DEC mon-fri",
                "",
                "2026-12-23T10:05:59.5Z",
                "2026-12-23T10:06:00Z",
            ),
            // If both day fields are given, either may match.
            (
                "0 0 0 13 * fri",
                "",
                "2026-12-23T10:00:00Z",
                "2026-12-25T00:00:00Z",
            ),
            (
                "0 0 0 29 2 *",
                "",
                "2026-12-23T10:00:00Z",
                "2028-02-29T00:00:00Z",
            ),
            (
                "0 30 8 * * *",
                "America/New_York",
                "2026-12-23T10:00:00Z",
                "2026-12-23T13:30:00Z",
            ),
            // There is no 02:30 on this day.
            (
                "0 30 2 * * *",
                "Europe/Berlin",
                "2026-03-28T12:00:00Z",
                "2026-03-30T00:30:00Z",
            ),
            // 02:30 occurs twice on this day.
            (
                "0 30 2 * * *",
                "Europe/Berlin",
                "2026-10-25T00:30:00Z",
                "2026-10-25T01:30:00Z",
            ),
        ] {
            let schedule = Schedule::read(pattern, zone(name)).expect(pattern);
            let found = schedule.next(at(after), 0);
            assert_eq!(found, Some(at(next)), "{pattern} after {after}");
        }
    }

    #[test]
    fn missed_times_are_skipped() {
        let then = at("2026-12-23T10:00:00Z");
        let now = at("2026-12-23T12:00:07Z");
        let next = |pattern| Schedule::read(pattern, None)?.next(then, now);
        assert_eq!(next("@every 10s"), Some(at("2026-12-23T12:00:17Z")));
        assert_eq!(next("0 * * * * *"), Some(at("2026-12-23T12:01:00Z")));
        let past = at("2026-12-23T11:00:00Z");
        assert_eq!(next("@at 2026-12-23T11:00:00Z"), Some(past), "it is due");
        let every = Schedule::Every(Duration::from_secs(10));
        assert_eq!(every.first(then, now), Some(at("2026-12-23T12:00:10Z")));
        assert_eq!(every.first(then, then), every.next(then, then));
        let hourly = Schedule::read("@hourly", None).expect("a pattern");
        let noon = at("2026-12-23T12:00:00Z");
        assert_eq!(hourly.first(then, noon), Some(noon));
        assert_eq!(hourly.first(then, noon - 1), Some(noon));
    }

    #[test]
    fn other_texts_are_no_patterns() {
        for (pattern, name) in [
            ("", ""),
            ("soon", ""),
            ("@at tomorrow", ""),
            ("@at 2030-01-01T00:00:00Z", "UTC"),
            ("@every 999ms", ""),
            ("@every 5", ""),
            ("@every -5s", ""),
            ("@every 5s", "UTC"),
            ("* * * * *", ""),
            ("60 * * * * *", ""),
            ("* * * 0 * *", ""),
            ("* * * * * 7", ""),
            ("5-3 * * * * *", ""),
            ("1-2-3 * * * * *", ""),
            ("*/0 * * * * *", ""),
            ("0/1/2 * * * * *", ""),
            ("0 0 0 30 2 *", ""),
            (", * * * * *", ""),
        ] {
            assert!(Schedule::read(pattern, zone(name)).is_none(), "{pattern:?}");
        }
    }
}
