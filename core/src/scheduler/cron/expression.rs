//! The wall-clock times that match a cron expression.

use jiff::civil::{Date, DateTime, Weekday};

use crate::scheduler::syntax::{DayOfMonth, Expression, Field, SpecialDay};

/// How far ahead to search. Even the rarest dates, such as a fifth Monday in February, recur within
/// 40 years.
const MAX_DAYS: usize = 41 * 366;

impl Expression {
    /// Returns the first matching time after `time`.
    pub(super) fn after(&self, time: DateTime) -> Option<DateTime> {
        let dates = std::iter::successors(Some(time.date()), |date| date.tomorrow().ok());
        let mut dates = dates.take(MAX_DAYS).filter(|date| self.has_date(*date));
        dates.find_map(|date| {
            let after = (date == time.date()).then(|| (time.hour(), time.minute()));
            let (hour, minute) = (after.map_or(0, |(hour, _)| hour)..24)
                .filter(|hour| self.hours.has(*hour))
                .flat_map(|hour| (0..60).map(move |minute| (hour, minute)))
                .find(|at| self.minutes.has(at.1) && Some(*at) > after)?;
            Some(date.at(hour, minute, 0, 0))
        })
    }

    /// Returns whether the schedule fires whenever the wall clock matches, with no adjustment for
    /// skipped or repeated times.
    pub(super) fn follows_elapsed_time(&self) -> bool {
        self.minutes.star_step.is_some() || self.hours.star_step.is_some()
    }

    /// Detects expressions such as `0 0 */2 * mon`, where we accept a match on either day field but
    /// Debian's cron requires both.
    pub(super) fn has_ambiguous_days(&self) -> bool {
        self.has_either_day() && self.days.star_step.or(self.weekdays.star_step).is_some()
    }

    /// Returns whether it is enough to match either the day of month or the day of week.
    fn has_either_day(&self) -> bool {
        self.days.star_step != Some(1) && self.weekdays.star_step != Some(1)
    }

    fn has_date(&self, date: Date) -> bool {
        let has = |field: &Field, value| {
            field.has(value) || field.special_days.iter().any(|day| day.is(date))
        };
        let day = || has(&self.days, date.day());
        let weekday = || has(&self.weekdays, date.weekday().to_sunday_zero_offset());
        self.months.has(date.month())
            && if self.has_either_day() {
                day() || weekday()
            } else {
                day() && weekday()
            }
    }
}

impl SpecialDay {
    fn is(self, date: Date) -> bool {
        let day = date.day();
        let last = date.days_in_month();
        let is_on = |weekday| date.weekday().to_sunday_zero_offset() == weekday;
        let number = |of| match of {
            DayOfMonth::Number(day) => day,
            DayOfMonth::BeforeLast(days) => last - days,
        };
        match self {
            Self::Date(of) => number(of) == day,
            Self::NearestWorkday(of) => nearest_workday(date, number(of)) == Some(day),
            Self::Nth { weekday, nth } => is_on(weekday) && (day + 6) / 7 == nth,
            Self::Last { weekday } => is_on(weekday) && day + 7 > last,
        }
    }
}

/// Returns the workday (Monday to Friday) nearest to `day` in the same month, or `None` if the
/// month doesn't have that day.
fn nearest_workday(month: Date, day: i8) -> Option<i8> {
    let date = Date::new(month.year(), month.month(), day).ok()?;
    Some(match date.weekday() {
        Weekday::Saturday if day == 1 => 3,
        Weekday::Saturday => day - 1,
        Weekday::Sunday if day == date.days_in_month() => day - 2,
        Weekday::Sunday => day + 1,
        _ => day,
    })
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use croner::Cron;
    use jiff::civil::date;

    use super::*;

    /// Parses with `croner` without its extensions, which defined the earliest stored schedules.
    fn standard_cron(fields: [&str; 5]) -> Option<Cron> {
        let is_standard = |value: &str| {
            let is_name = value.len() == 3 && value.bytes().all(|byte| byte.is_ascii_alphabetic());
            let is_number = value.len() <= 2 && value.parse::<u8>().is_ok();
            value == "*" || is_number || is_name
        };
        let mut values = fields.iter().flat_map(|one| one.split([',', '-', '/']));
        let cron = fields.join(" ").parse().ok();
        cron.filter(|_| values.all(is_standard))
    }

    #[test]
    fn a_standard_spec_keeps_its_times() {
        let values = "* * ? 0 1 2 06 7 12 23 31 59 sun SUN fri jul L 5L 1W 1#2";
        let values = Vec::from_iter(values.split(' '));
        let mut rng = fastrand::Rng::with_seed(crate::dials::seed().unwrap_or(1));
        let mut standard_specs = 0;
        for _ in 0..crate::dials::size(20_000, 200_000) {
            let mut text = values[rng.usize(..values.len())].to_owned();
            for _ in 0..rng.usize(..4) {
                text += ["-", "/", ","][rng.usize(..3)];
                text += values[rng.usize(..values.len())];
            }
            let mut fields = ["0,30", "5", ["*", "9"][rng.usize(..2)], "*", "*"];
            fields[rng.usize(..5)] = &text;
            let Some(old) = standard_cron(fields) else {
                continue;
            };
            let new = Expression::parse(&fields.join(" "));
            let new = new.unwrap_or_else(|reason| panic!("{fields:?}: {reason}"));
            standard_specs += 1;
            // We deliberately differ from `croner` here: in a field of days, `*/1` means `*`.
            if !text.starts_with("*/1") {
                let start = Some(date(2024, 1, 25).at(0, 0, 0, 0));
                let old = successors(start, |at| old.find_next_occurrence(at, false).ok());
                let new = successors(start, |at| new.after(*at));
                assert!(old.take(30).eq(new.take(30)), "{fields:?}");
            }
        }
        assert!(
            standard_specs > 1000 || !crate::dials::is_small(),
            "{standard_specs}"
        );
    }
}
