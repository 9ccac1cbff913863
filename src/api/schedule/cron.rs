//! Cron patterns with six fields: second, minute, hour, day of the month, month, day of the week.

use super::nanos;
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

/// The values of one field.
#[derive(Clone, Copy, Debug, Default)]
struct Field {
    /// A bit for each value.
    values: u64,
    /// Whether a `*` is among them.
    is_any: bool,
}

const MONTHS: &[&str] = &[
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// A pattern without a time in so many years has none.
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

    /// The first time after `after`, both since the Unix epoch.
    ///
    /// Each step skips to the next month, day, hour, minute or second. Hours and shorter spans are
    /// added to the time itself, so clocks that are put back show an hour twice.
    pub(super) fn next(&self, after: u64) -> Option<u64> {
        let second = i64::try_from(after / super::NANOS_PER_SECOND).ok()? + 1;
        let mut time = Timestamp::from_second(second)
            .ok()?
            .to_zoned_datetime(self.zone.clone());
        let last_year = time.year() + YEARS_MAX;
        while time.year() <= last_year {
            let minute = i64::from(time.minute());
            let second = i64::from(time.second());
            time = if !self.months.has(time.month()) {
                self.start_of(time.date().first_of_month().checked_add(1.month()).ok()?)?
            } else if !self.has_day(&time) {
                self.start_of(time.date().tomorrow().ok()?)?
            } else if !self.hours.has(time.hour()) {
                time.checked_add((3600 - 60 * minute - second).seconds())
                    .ok()?
            } else if !self.minutes.has(time.minute()) {
                time.checked_add((60 - second).seconds()).ok()?
            } else if !self.seconds.has(time.second()) {
                time.checked_add(1.second()).ok()?
            } else {
                return Some(nanos(time.timestamp()));
            };
        }
        None
    }

    fn start_of(&self, day: Date) -> Option<ZonedDateTime> {
        day.to_zoned_datetime(self.zone.clone()).ok()
    }

    /// With a `*`, the other field decides. Without one, either of them.
    fn has_day(&self, time: &ZonedDateTime) -> bool {
        let by_month = self.days.has(time.day());
        let by_week = self.weekdays.has(time.weekday().to_sunday_zero_offset());
        if self.days.is_any || self.weekdays.is_any {
            by_month && by_week
        } else {
            by_month || by_week
        }
    }
}

impl Field {
    fn has(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| self.values >> value & 1 == 1)
    }

    /// Reads ranges with commas between them.
    fn read(text: &str, min: u32, max: u32, names: &[&str]) -> Option<Field> {
        let mut field = Field::default();
        for range in text.split(',').filter(|range| !range.is_empty()) {
            let (range, step) = match range.split_once('/') {
                Some((range, step)) => (range, Some(number(step)?)),
                None => (range, None),
            };
            let value = |text: &str| {
                let mut known = names.iter();
                let index = known.position(|name| text.eq_ignore_ascii_case(name));
                match index.and_then(|index| u32::try_from(index).ok()) {
                    Some(index) => Some(index + min),
                    None => number(text),
                }
            };
            let (first, last) = range.split_once('-').unwrap_or((range, ""));
            let is_any = first == "*" || first == "?";
            let (from, to) = if is_any {
                (min, max)
            } else if range.contains('-') {
                (value(first)?, value(last)?)
            } else if step.is_some() {
                // `5/10` goes on to the end.
                (value(first)?, max)
            } else {
                (value(first)?, value(first)?)
            };
            let step = step.unwrap_or(1);
            if from < min || to > max || from > to || step == 0 {
                return None;
            }
            field.is_any |= is_any && step == 1;
            let values = (from..=to).step_by(step as usize);
            field.values |= values.fold(0, |all, value| all | 1 << value);
        }
        // Without a value, the search for the next time would look at each second.
        (field.values > 0).then_some(field)
    }
}

fn number(text: &str) -> Option<u32> {
    text.parse().ok()
}
