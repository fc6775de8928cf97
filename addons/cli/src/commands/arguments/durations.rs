//! Parsing durations such as `90s`.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    text.parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
        .and_then(Duration::try_from)
        .map_err(|_| "expected a duration in ms, s, m, h, d or w, such as 90s")
}

pub(super) fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => parse_duration(text),
    }
}
