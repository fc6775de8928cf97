//! Deciding when the scheduler next has work.

use std::time::Duration;

use crate::engine::{ScheduleOutlook, ScheduleSnapshot};

/// Cron schedules keep their next tick if the clock jumps back by up to this much, so that no tick
/// fires twice. After a larger jump the tick is recomputed, because it could be years away.
const MAX_STEP_BACK_S: i64 = 3 * 3600;

/// How overdue a cron tick must be before a standby assumes that the leader won't fire it.
#[cfg(feature = "cron")]
const OVERDUE_AFTER_S: i64 = 3;

/// Returns the latest acceptable `planned_at`. A later value means that the clock has jumped too
/// far back since the tick was computed.
pub(super) fn latest_plan(now: i64) -> i64 {
    now.saturating_add(MAX_STEP_BACK_S)
}

impl ScheduleOutlook {
    /// Returns the time until the next tick that this build can fire, if there is one.
    pub(crate) fn until_next(&self) -> Option<Duration> {
        let cron_at = self.cron_due_at().filter(|_| cfg!(feature = "cron"));
        let next_at = self.intervals.next_at.into_iter().chain(cron_at).min();
        ScheduleSnapshot {
            next_at,
            due: Vec::new(),
            ..self.intervals
        }
        .until_next()
    }

    /// Returns whether a cron schedule is due or needs its next tick recomputed.
    pub(super) fn is_cron_due(&self) -> bool {
        self.cron_due_at()
            .is_some_and(|at| at <= self.intervals.now)
    }

    /// Returns whether a standby should handle a cron schedule, because the leader has left it
    /// overdue or its next tick needs recomputing.
    #[cfg(feature = "cron")]
    pub(super) fn is_cron_overdue(&self) -> bool {
        let overdue_at = self.intervals.now.saturating_sub(OVERDUE_AFTER_S);
        self.cron_next_at.is_some_and(|at| at <= overdue_at)
            || self.cron_planned_at > Some(latest_plan(self.intervals.now))
    }

    fn cron_due_at(&self) -> Option<i64> {
        let now = self.intervals.now;
        match self.cron_planned_at {
            Some(at) if at > latest_plan(now) => Some(now),
            _ => self.cron_next_at,
        }
    }
}
