//! The cron expression parser.
//!
//! We parse expressions ourselves so that a dependency update can't change what a stored schedule
//! means, and because `croner` lacks wrapping ranges and `L-2`.

use crate::name::MAX_NAME_BYTES;

const NICKNAMES: [(&str, &str); 8] = [
    ("@every_minute", "* * * * *"),
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

const SHAPE: &str = "it must have five fields (minute, hour, day of month, month, day of week; no seconds), \
     or be @hourly, @daily, @weekly, @monthly or @yearly";
const TOO_MANY_FIELDS: &str = "it must have five fields (minute, hour, day of month, month, day of week); \
     if it begins with seconds, use `cron_with_seconds`";
const MINUTE: &str = "its minute must be `*` or 0 to 59, as in `5`, `0,30`, `10-20` or `5/15`";
const HOUR: &str = "its hour must be `*` or 0 to 23, as in `8`, `8,20`, `9-17` or `*/6`";
const DAY: &str =
    "its day of month must be `*` or 1 to 31, as in `1`, `1,15`, `1-7`, `*/2`, `L`, `L-2` or `15W`";
const MONTH: &str =
    "its month must be `*`, 1 to 12 or jan to dec, as in `1`, `jan,jul`, `4-9` or `*/3`";
const WEEKDAY: &str = "its day of week must be `*`, 0 to 7 or sun to sat, as in `0`, `sat,sun`, `mon-fri`, \
     `mon#1` or `friL`";

/// The fields of a valid spec.
pub(super) struct Expression {
    pub(super) minutes: Field,
    pub(super) hours: Field,
    pub(super) days: Field,
    pub(super) months: Field,
    /// Sunday is 0.
    pub(super) weekdays: Field,
}

/// The values that one field matches.
#[derive(Default)]
pub(super) struct Field {
    /// One bit for each value.
    values: u64,
    pub(super) special_days: Vec<SpecialDay>,
    /// `Some(n)` if the field starts with `*/n`. A bare `*` has step 1, and `?` counts as `*`.
    pub(super) star_step: Option<i8>,
}

/// A day that depends on its month.
#[derive(Clone, Copy)]
pub(super) enum SpecialDay {
    /// `L-2`.
    Date(DayOfMonth),
    /// `15W`, `LW`: the nearest day from Monday to Friday in the same month.
    NearestWorkday(DayOfMonth),
    /// `mon#1`.
    Nth { weekday: i8, nth: i8 },
    /// `friL`.
    Last { weekday: i8 },
}

#[derive(Clone, Copy)]
pub(super) enum DayOfMonth {
    Number(i8),
    BeforeLast(i8),
}

/// The values that a field allows.
struct Domain {
    first: i8,
    last: i8,
    /// Number of distinct values. For weekdays this is 7, since both 0 and 7 mean Sunday.
    period: i8,
    /// Names of the values from `first` on.
    names: &'static str,
    special_day: fn(&str) -> Option<SpecialDay>,
}

const MINUTES: Domain = Domain::numbers(0, 59);
const HOURS: Domain = Domain::numbers(0, 23);
const DAYS: Domain = Domain {
    special_day: special_date,
    ..Domain::numbers(1, 31)
};
const MONTHS: Domain = Domain {
    names: "jan feb mar apr may jun jul aug sep oct nov dec",
    ..Domain::numbers(1, 12)
};
const WEEKDAYS: Domain = Domain {
    period: 7,
    names: "sun mon tue wed thu fri sat",
    special_day: special_weekday,
    ..Domain::numbers(0, 7)
};

impl Expression {
    /// Parses a cron expression, or returns the reason it is invalid.
    pub(super) fn parse(spec: &str) -> Result<Self, &'static str> {
        if spec.len() > MAX_NAME_BYTES {
            return Err("it is longer than 255 bytes");
        }
        let spec = spec.trim_ascii().to_ascii_lowercase();
        let nickname = NICKNAMES.iter().find(|(name, _)| *name == spec);
        let spec = nickname.map_or(&*spec, |(_, fields)| fields);
        let fields: Vec<_> = spec.split_ascii_whitespace().collect();
        match fields[..] {
            ["@every", ..] => Err("for an interval, use `JobBuilder::every` or `schedule`"),
            [first, ..] if first.starts_with("cron_tz=") || first.starts_with("tz=") => {
                Err("give its time zone as the argument `zone`, not as `CRON_TZ=` or `TZ=`")
            }
            _ if looks_like_aws(&fields) => Err(advice_for_aws(fields[4], fields[5])),
            [minutes, hours, days, months, weekdays] => Ok(Self {
                minutes: Field::parse(minutes, &MINUTES).ok_or(MINUTE)?,
                hours: Field::parse(hours, &HOURS).ok_or(HOUR)?,
                days: Field::parse(days, &DAYS).ok_or(DAY)?,
                months: Field::parse(months, &MONTHS).ok_or(MONTH)?,
                weekdays: Field::parse(weekdays, &WEEKDAYS).ok_or(WEEKDAY)?,
            }),
            [_, _, _, _, _, _, ..] => Err(TOO_MANY_FIELDS),
            _ => Err(SHAPE),
        }
    }
}

impl Field {
    pub(super) fn has(&self, value: i8) -> bool {
        self.values >> value & 1 == 1
    }

    fn parse(text: &str, domain: &Domain) -> Option<Self> {
        let mut field = Self::default();
        for (index, item) in text.split(',').enumerate() {
            if let Some(day) = (domain.special_day)(item) {
                field.special_days.push(day);
                continue;
            }
            let (range, step) = match item.split_once('/') {
                Some((range, step)) => (range, Some(number(step, 1, 99)?)),
                None => (item, None),
            };
            field.add(range, step, domain)?;
            if index == 0 && matches!(range, "*" | "?") {
                field.star_step = step.or(Some(1));
            }
        }
        Some(field)
    }

    fn add(&mut self, range: &str, step: Option<i8>, domain: &Domain) -> Option<()> {
        let (start, mut end) = match range.split_once('-') {
            None if matches!(range, "*" | "?") => (domain.first, domain.last),
            None if step.is_some() => (domain.value(range)?, domain.last),
            None => (domain.value(range)?, domain.value(range)?),
            // `mon-sun` is `1-7`.
            Some((start, "sun")) if start != "sun" && domain.value("sun").is_some() => {
                (domain.value(start)?, domain.last)
            }
            Some((start, end)) => (domain.value(start)?, domain.value(end)?),
        };
        if end < start {
            end += domain.period;
        }
        for value in (start..=end).step_by(step.unwrap_or(1).unsigned_abs().into()) {
            self.values |= 1 << (domain.first + (value - domain.first) % domain.period);
        }
        Some(())
    }
}

impl Domain {
    const fn numbers(first: i8, last: i8) -> Self {
        Self {
            first,
            last,
            period: last - first + 1,
            names: "",
            special_day: |_| None,
        }
    }

    fn value(&self, text: &str) -> Option<i8> {
        let mut names = self.names.split_ascii_whitespace().zip(self.first..);
        let named = names.find(|(name, _)| *name == text);
        named.map_or_else(
            || number(text, self.first, self.last),
            |(_, value)| Some(value),
        )
    }
}

/// AWS has a year but no seconds, and needs a `?` in one of its day fields. After seconds, those would be the hour
/// and the month, where no library allows it.
pub(super) fn looks_like_aws(fields: &[&str]) -> bool {
    matches!(fields, [_, _, "?", _, _, _, ..] | [_, _, _, _, "?", _, ..])
}

/// Only advises dropping the year if the remaining fields have the same times here.
fn advice_for_aws(weekdays: &str, year: &str) -> &'static str {
    if has_numbered_weekday(weekdays) {
        "it looks like AWS's format, where 1 is Sunday and not Monday; first write its weekdays as names, such as \
         `mon-fri` for `2-6`, `friL` for `6L` and `sat` for `L`"
    } else if year != "*" {
        "it looks like AWS's format, but its year must be `*`; to run a job once, use `run_at`"
    } else {
        "it looks like AWS's format, which has a year but no seconds; drop the year and use `cron`, with the zone \
         `UTC` unless you set another at AWS"
    }
}

/// Returns whether a day of week depends on how the days are numbered. So do steps, and `L` for the week's last day.
pub(super) fn has_numbered_weekday(field: &str) -> bool {
    field.split(',').any(|item| {
        let (days, _nth) = item.split_once('#').unwrap_or((item, ""));
        days.eq_ignore_ascii_case("l") || days.contains(|letter: char| letter.is_ascii_digit())
    })
}

fn special_date(item: &str) -> Option<SpecialDay> {
    let from_last = |text: &str| match text.strip_prefix('l')? {
        "" => Some(DayOfMonth::BeforeLast(0)),
        days => number(days.strip_prefix('-')?, 0, 30).map(DayOfMonth::BeforeLast),
    };
    let Some(day) = item.strip_suffix('w') else {
        return from_last(item).map(SpecialDay::Date);
    };
    let day = from_last(day).or(number(day, 1, 31).map(DayOfMonth::Number));
    day.map(SpecialDay::NearestWorkday)
}

fn special_weekday(item: &str) -> Option<SpecialDay> {
    let (weekday, nth) = item
        .split_once('#')
        .or_else(|| Some((item.strip_suffix('l')?, "l")))?;
    let weekday = WEEKDAYS.value(weekday)? % 7;
    match nth {
        "l" => Some(SpecialDay::Last { weekday }),
        _ => number(nth, 1, 5).map(|nth| SpecialDay::Nth { weekday, nth }),
    }
}

/// Parses one or two digits.
fn number(text: &str, least: i8, greatest: i8) -> Option<i8> {
    let is_number = text.len() <= 2 && text.bytes().all(|byte| byte.is_ascii_digit());
    let value = text.parse().ok()?;
    (is_number && (least..=greatest).contains(&value)).then_some(value)
}
