//! The time until a runner has work.

use std::time::Duration;

use crate::engine::{ScheduleOutlook, ScheduleSnapshot};

/// Seconds by which the clock may go back while cron schedules keep their boundaries, so that none fires
/// twice. After a greater step they continue from the new time: they could be silent for years otherwise.
const MAX_STEP_BACK_S: i64 = 3 * 3600;

/// Seconds after which a boundary counts as left by the leader.
#[cfg(feature = "cron")]
const LEFT_AFTER_S: i64 = 3;

/// Returns the latest `planned_at` at which the boundary of a cron schedule is kept.
pub(super) fn latest_plan(now: i64) -> i64 {
    now.saturating_add(MAX_STEP_BACK_S)
}

impl ScheduleOutlook {
    /// Returns the time until a schedule is due that this build can fire; `None` without any.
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

    /// Returns `true` if a cron schedule must fire, or needs a new boundary.
    pub(super) fn is_cron_due(&self) -> bool {
        self.cron_due_at()
            .is_some_and(|at| at <= self.intervals.now)
    }

    /// Returns `true` if a cron schedule has been due for so long that the leader cannot be firing it.
    #[cfg(feature = "cron")]
    pub(super) fn is_cron_left(&self) -> bool {
        let left_by = self.intervals.now.saturating_sub(LEFT_AFTER_S);
        self.cron_next_at.is_some_and(|at| at <= left_by)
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
