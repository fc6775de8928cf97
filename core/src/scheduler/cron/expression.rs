//! Cron expressions: their syntax, and the wall-clock times that match them.

use croner::Cron;
use jiff::civil::{DateTime, date};

use crate::name::MAX_NAME_BYTES;

const NICKNAMES: [(&str, &str); 7] = [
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

/// Reason for the refusal of each field.
const FIELDS: [&str; 5] = [
    "its minute must be `*` or 0 to 59, as in `5`, `0,30`, `10-20` or `5-59/15`",
    "its hour must be `*` or 0 to 23, as in `8`, `8,20`, `9-17` or `*/6`",
    "its day of month must be `*` or 1 to 31, as in `1`, `1,15`, `1-7` or `*/2`",
    "its month must be `*`, 1 to 12 or jan to dec, as in `1`, `jan,jul`, `4-9` or `*/3`",
    "its day of week must be `*`, 0 to 7 or sun to sat, as in `0`, `sat,sun` or `mon-fri`",
];

/// A valid cron expression.
pub(super) struct Expression {
    cron: Cron,
    /// The hour has neither `*` nor a step.
    pub(super) has_fixed_hours: bool,
}

impl Expression {
    /// Parses a spec, or returns the rule that it breaks.
    pub(super) fn parse(spec: &str) -> Result<Self, &'static str> {
        if spec.len() > MAX_NAME_BYTES {
            return Err("it is longer than 255 bytes");
        }
        if spec.starts_with("@every") {
            return Err("for an interval, use `schedule`");
        }
        let nickname = NICKNAMES
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(spec.trim_ascii()));
        let spec = nickname.map_or(spec, |(_, fields)| fields);
        let fields: Vec<_> = spec.split_ascii_whitespace().collect();
        let [_, hour, _, _, _] = fields[..] else {
            return Err(SHAPE);
        };
        if let Some(index) = (0..FIELDS.len()).find(|&index| !is_valid(index, fields[index])) {
            return Err(FIELDS[index]);
        }
        let expression = Self {
            cron: spec.parse().map_err(|_| SHAPE)?,
            has_fixed_hours: !hour.contains(['*', '/']),
        };
        match expression.after(date(2000, 1, 1).into()) {
            Some(_) => Ok(expression),
            None => Err("it never fires: none of its months has such a day"),
        }
    }

    /// Returns the first matching time after `time`.
    pub(super) fn after(&self, time: DateTime) -> Option<DateTime> {
        self.cron.find_next_occurrence(&time, false).ok()
    }
}

/// Checks one field. The parser's extensions, such as `L` and `#`, are refused: every later release would
/// have to read them in the same way.
fn is_valid(index: usize, field: &str) -> bool {
    let is_standard = field.split([',', '-', '/']).all(|value| {
        let is_name = value.len() == 3 && value.bytes().all(|byte| byte.is_ascii_alphabetic());
        let is_number =
            matches!(value.len(), 1 | 2) && value.bytes().all(|byte| byte.is_ascii_digit());
        value == "*" || is_number || (is_name && index >= 3)
    });
    let mut alone = ["*"; 5];
    alone[index] = field;
    is_standard && alone.join(" ").parse::<Cron>().is_ok()
}
