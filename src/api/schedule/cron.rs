//! Cron patterns with six fields: second, minute, hour, day of the month, month, day of the week.

use super::to_unix_nanos;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, ZonedDateTime};

#[derive(Clone, Debug)]
pub struct Cron {
    seconds: Field,
    minutes: Field,
    hours: Field,
    days: Field,
    months: Field,
    weekdays: Field,
    zone: TimeZone,
}

/// The set of values that one field matches.
#[derive(Clone, Copy, Debug, Default)]
struct Field {
    /// Bit `n` is set if the field matches the value `n`.
    values: u64,
    /// Whether the field contains a `*` or `?` with a step of 1.
    is_wildcard: bool,
}

const MONTHS: &[&str] = &[
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// How many years ahead to search. A pattern with no match by then is treated as never matching.
const YEARS_MAX: i16 = 5;

impl Cron {
    pub(super) fn read(pattern: &str, zone: TimeZone) -> Option<Cron> {
        let mut fields = pattern.split_whitespace();
        let mut field = |min, max, names| Field::read(fields.next()?, min, max, names);
        let cron = Cron {
            seconds: field(0, 59, &[])?,
            minutes: field(0, 59, &[])?,
            hours: field(0, 23, &[])?,
            days: field(1, 31, &[])?,
            months: field(1, 12, MONTHS)?,
            weekdays: field(0, 6, WEEKDAYS)?,
            zone,
        };
        fields.next().is_none().then_some(cron)
    }

    /// Returns the first matching time after `after`. Both are in nanoseconds since the Unix epoch.
    ///
    /// Each step skips to the next month, day, hour, minute or second. Hours and shorter spans are
    /// added to the absolute time, so when clocks are set back, the repeated hour matches twice.
    pub(super) fn next(&self, after: u64) -> Option<u64> {
        let second = i64::try_from(after / super::NANOS_PER_SECOND).ok()? + 1;
        let mut time = Timestamp::from_second(second)
            .ok()?
            .to_zoned_datetime(self.zone.clone());
        let last_year = time.year() + YEARS_MAX;
        while time.year() <= last_year {
            let minute = i64::from(time.minute());
            let second = i64::from(time.second());
            time = if !self.months.contains(time.month()) {
                self.start_of_day(time.date().first_of_month().checked_add(1.month()).ok()?)?
            } else if !self.matches_date(&time) {
                self.start_of_day(time.date().tomorrow().ok()?)?
            } else if !self.hours.contains(time.hour()) {
                time.checked_add((3600 - 60 * minute - second).seconds())
                    .ok()?
            } else if !self.minutes.contains(time.minute()) {
                time.checked_add((60 - second).seconds()).ok()?
            } else if !self.seconds.contains(time.second()) {
                time.checked_add(1.second()).ok()?
            } else {
                return Some(to_unix_nanos(time.timestamp()));
            };
        }
        None
    }

    fn start_of_day(&self, day: Date) -> Option<ZonedDateTime> {
        day.to_zoned_datetime(self.zone.clone()).ok()
    }

    /// Whether the date matches. If either day field is `*`, the other decides. Otherwise a match
    /// in either field is enough.
    fn matches_date(&self, time: &ZonedDateTime) -> bool {
        let matches_day = self.days.contains(time.day());
        let matches_weekday = self
            .weekdays
            .contains(time.weekday().to_sunday_zero_offset());
        if self.days.is_wildcard || self.weekdays.is_wildcard {
            matches_day && matches_weekday
        } else {
            matches_day || matches_weekday
        }
    }
}

impl Field {
    fn contains(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| self.values >> value & 1 == 1)
    }

    /// Parses a comma-separated list of ranges.
    fn read(text: &str, min: u32, max: u32, names: &[&str]) -> Option<Field> {
        let mut field = Field::default();
        for range in text.split(',').filter(|range| !range.is_empty()) {
            let (range, step) = match range.split_once('/') {
                Some((range, step)) => (range, Some(parse_number(step)?)),
                None => (range, None),
            };
            let value = |text: &str| {
                let mut candidates = names.iter();
                let index = candidates.position(|name| text.eq_ignore_ascii_case(name));
                match index.and_then(|index| u32::try_from(index).ok()) {
                    Some(index) => Some(index + min),
                    None => parse_number(text),
                }
            };

            let (first, last) = range.split_once('-').unwrap_or((range, ""));
            let is_wildcard = first == "*" || first == "?";
            let (from, to) = if is_wildcard {
                (min, max)
            } else if range.contains('-') {
                (value(first)?, value(last)?)
            } else if step.is_some() {
                // `5/10` runs from 5 to the field's maximum.
                (value(first)?, max)
            } else {
                (value(first)?, value(first)?)
            };

            let step = step.unwrap_or(1);
            if from < min || to > max || from > to || step == 0 {
                return None;
            }

            field.is_wildcard |= is_wildcard && step == 1;
            let values = (from..=to).step_by(step as usize);
            field.values |= values.fold(0, |bits, value| bits | 1 << value);
        }

        // Reject an empty field, which would make the search for the next time step through every
        // second.
        (field.values > 0).then_some(field)
    }
}

fn parse_number(text: &str) -> Option<u32> {
    text.parse().ok()
}
