//! Cron expressions that begin with seconds. They are stored with five fields, like all others.

use crate::error::{Error, Result, excerpt};

/// Drops the second and the year, unless libraries disagree about the expression's meaning.
pub(in crate::scheduler) fn five_fields(spec: &str) -> Result<String> {
    let fields = Vec::from_iter(spec.split_ascii_whitespace());
    let is_any = |field| matches!(field, "*" | "?");
    let reason = match fields[..] {
        // The parser accepts nicknames, and explains `@every` and `CRON_TZ=`.
        [first, ..] if first.starts_with('@') || first.contains('=') => return Ok(spec.to_owned()),
        [second, minute, hour, day, month, weekday]
        | [second, minute, hour, day, month, weekday, "*"] => {
            if hour == "?" || month == "?" {
                "a `?` in the third or fifth field suggests AWS's format, which has a year but no seconds; drop the year and use `cron`"
            } else if !matches!(second, "0" | "00") {
                "its second must be 0; for intervals under a minute, use `every`"
            } else if weekday.contains(|letter: char| letter.is_ascii_digit()) {
                "its day of week can't contain a digit, because libraries number the days differently; use names, as in \
                 `mon-fri`, or five fields with `cron`"
            } else if !is_any(day) && !is_any(weekday) {
                "it can't restrict both the day of month and the day of week, because libraries combine them differently"
            } else {
                return Ok([minute, hour, day, month, weekday].join(" "));
            }
        }
        [_, _, _, _, _, _, _] => "its year must be `*`; to run a job once, use `run_at`",
        _ => {
            "it must have six fields (second, minute, hour, day of month, month, day of week); for five fields, use `cron`"
        }
    };
    Err(Error::InvalidSpec {
        spec: excerpt(spec),
        reason,
    })
}
