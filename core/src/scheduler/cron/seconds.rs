//! Cron expressions that begin with seconds. They are stored with five fields, like all others.

use crate::error::{Error, Result, excerpt};
use crate::scheduler::syntax::{has_numbered_weekday, looks_like_aws};

pub(super) const NUMBERED_WEEKDAY: &str = "its day of week must use names, as in `mon-fri`, `mon#1` or `friL`, because 1 is \
     Sunday in Quartz, AWS and the cron crate, but Monday in Unix and Spring";

/// Drops the second and the year, unless libraries disagree about the expression's meaning.
pub(in crate::scheduler) fn five_fields(spec: &str) -> Result<String> {
    let fields = Vec::from_iter(spec.split_ascii_whitespace());
    let is_any = |field| matches!(field, "*" | "?");
    let reason = match fields[..] {
        // The parser accepts nicknames, and explains `@every`, `CRON_TZ=` and AWS's format.
        [first, ..] if first.starts_with('@') || first.contains('=') => return Ok(spec.to_owned()),
        _ if looks_like_aws(&fields) => return Ok(spec.to_owned()),
        [second, minute, hour, day, month, weekday]
        | [second, minute, hour, day, month, weekday, "*"] => {
            if !matches!(second, "0" | "00") {
                "its second must be 0; for intervals under a minute, use `every`"
            } else if has_numbered_weekday(weekday) {
                NUMBERED_WEEKDAY
            } else if !is_any(day) && !is_any(weekday) {
                "it can't restrict both the day of month and the day of week, because libraries combine them differently"
            } else {
                return Ok([minute, hour, day, month, weekday].join(" "));
            }
        }
        [_, _, _, _, _, _, _] => "its year must be `*`; to run a job once, use `run_at`",
        // This may be what is left of a line from Quartz or AWS, which `cron` would fire a day late.
        [_, _, _, _, weekday] if has_numbered_weekday(weekday) => NUMBERED_WEEKDAY,
        _ => {
            "it must have six fields (second, minute, hour, day of month, month, day of week); for five fields, use `cron`"
        }
    };
    Err(Error::InvalidSpec {
        spec: excerpt(spec),
        reason,
    })
}
