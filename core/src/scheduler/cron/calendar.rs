//! Computing a cron expression's ticks in a time zone.
//!
//! Daylight saving changes skip or repeat wall-clock times, which we handle in one of two ways:
//!
//! - A fixed time, such as `30 2 * * *`, fires once. If the time is skipped, it fires at the end of
//!   the gap. If it is repeated, it fires on the first occurrence.
//! - If the minute or hour starts with `*`, the schedule fires whenever the wall clock matches. It
//!   therefore fires in both passes through a repeated hour, and doesn't make up for a skipped one.

use std::iter::successors;

use jiff::civil::date;
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};

use crate::engine::ScheduleInfo;
use crate::error::{Error, Result, excerpt};
use crate::name::MAX_NAME_BYTES;
use crate::scheduler::syntax::Expression;

const SECOND: SignedDuration = SignedDuration::from_secs(1);
const NEVER: &str = "it never fires: none of its months has such a day";
const UNKNOWN_ZONE: &str = "unknown time zone; use an IANA name, such as `Europe/Berlin` or `UTC`";

/// A cron expression in a time zone. Times are unix seconds.
pub(in crate::scheduler) struct Calendar {
    pub(super) expression: Expression,
    zone: TimeZone,
}

impl Calendar {
    pub(super) fn new(spec: &str, zone: &str) -> Result<Self> {
        let invalid = |text, reason| Error::InvalidSpec {
            spec: excerpt(text),
            reason,
        };
        let expression = Expression::parse(spec).map_err(|reason| invalid(spec, reason))?;
        if expression.after(date(2000, 1, 1).into()).is_none() {
            return Err(invalid(spec, NEVER));
        }
        Ok(Self {
            expression,
            zone: find_zone(zone).ok_or_else(|| invalid(zone, UNKNOWN_ZONE))?,
        })
    }

    pub(in crate::scheduler) fn of(schedule: &ScheduleInfo) -> Result<Self> {
        Self::new(&schedule.spec, schedule.zone.as_deref().unwrap_or_default())
    }

    /// Returns the zone's name as IANA spells it.
    pub(super) fn zone_name(&self) -> Option<&str> {
        self.zone.iana_name()
    }

    /// Returns the first tick after `time`, or `None` outside the years -9999 to 9999.
    pub(in crate::scheduler) fn after(&self, time: i64) -> Option<i64> {
        let time = Timestamp::from_second(time).ok()?;
        let next = if self.expression.follows_elapsed_time() {
            self.matching_after(time)
        } else {
            self.fixed_after(time)
        };
        next.map(Timestamp::as_second)
    }

    /// Returns the last `count` ticks in `(after, until]`, oldest first. Searches backwards in
    /// doubling windows, to avoid iterating over years of missed ticks.
    pub(super) fn latest(&self, after: i64, until: i64, count: usize) -> Vec<i64> {
        let mut found = Vec::new();
        let mut end = until;
        let mut span = 60_i64;
        while end > after && found.len() < count {
            let start = end.saturating_sub(span).max(after);
            let later = successors(self.after(start), |at| self.after(*at));
            found.splice(..0, later.take_while(|at| *at <= end));
            end = start;
            span = span.saturating_mul(2);
        }
        found.split_off(found.len().saturating_sub(count))
    }

    /// Returns the next instant at which the wall clock first reaches or passes a matching time.
    fn fixed_after(&self, time: Timestamp) -> Option<Timestamp> {
        let mut wall = self.zone.to_datetime(time);
        loop {
            wall = self.expression.after(wall)?;
            let candidates = self.zone.to_ambiguous_timestamp(wall);
            let mut at = candidates.earlier().ok()?;
            if matches!(candidates.offset(), AmbiguousOffset::Gap { .. }) {
                at = self.change_after(at)?;
            }
            if at > time {
                return Some(at);
            }
        }
    }

    /// Returns the next instant at which the wall clock shows a matching time.
    fn matching_after(&self, mut time: Timestamp) -> Option<Timestamp> {
        loop {
            let first = time.checked_add(SECOND).ok()?;
            let offset = self.zone.to_offset(first);
            let wall = self.expression.after(offset.to_datetime(time))?;
            let at = offset.to_timestamp(wall).ok()?;
            match self.change_after(first) {
                Some(change) if change <= at => time = change.checked_sub(SECOND).ok()?,
                _ => return Some(at),
            }
        }
    }

    fn change_after(&self, time: Timestamp) -> Option<Timestamp> {
        Some(self.zone.following(time).next()?.timestamp())
    }
}

/// Looks up a zone in the bundled time zone database. The host's database is never used.
fn find_zone(name: &str) -> Option<TimeZone> {
    if name.len() > MAX_NAME_BYTES {
        return None;
    }
    TimeZoneDatabase::bundled()
        .get(name)
        .ok()
        .filter(|zone| !zone.is_unknown())
}

#[cfg(test)]
mod tests;
