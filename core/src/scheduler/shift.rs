//! The stored times of cron schedules that release 2176618 cannot read.
//!
//! Its runner would fire such a schedule once and pause it. So engines store the boundary in the far future, and the
//! time of its computation in the far past. That release keeps both numbers when it pauses, resumes or exports the row.

use super::syntax::Expression;
use crate::engine::ScheduleInfo;

impl ScheduleInfo {
    /// Seconds by which [`ScheduleInfo::stored_times`] moves times. No real time reaches half of it.
    pub const SHIFT: i64 = 1 << 62;

    /// Returns `next_at` and `planned_at` for an engine whose database release 2176618 may share. For a cron schedule
    /// with a spec or a rule that it lacks, they are [`ScheduleInfo::SHIFT`] later and earlier, so that its runner never finds them due.
    ///
    /// ```
    /// # fn example(schedule: alkstore::ScheduleInfo) {
    /// let mut read = schedule.clone();
    /// (read.next_at, read.planned_at) = schedule.stored_times();
    /// assert_eq!(read.unshifted(), schedule);
    /// # }
    /// ```
    #[must_use]
    pub fn stored_times(&self) -> (i64, Option<i64>) {
        let is_extended = || {
            self.skips_while_live
                || Expression::parse(&self.spec).is_ok_and(|spec| spec.is_extended())
        };
        // An export of that release has times that are shifted already.
        if self.zone.is_none() || self.next_at >= Self::SHIFT / 2 || !is_extended() {
            return (self.next_at, self.planned_at);
        }
        let planned_at = self.planned_at.map(|at| at.saturating_sub(Self::SHIFT));
        (self.next_at + Self::SHIFT, planned_at)
    }

    /// Returns the schedule with its real times, after it was read with those of [`ScheduleInfo::stored_times`].
    ///
    /// ```
    /// # fn example(read: alkstore::ScheduleInfo) {
    /// let next_at = read.unshifted().next_at;
    /// # }
    /// ```
    #[must_use]
    pub fn unshifted(mut self) -> Self {
        if self.zone.is_some() && (Self::SHIFT / 2..i64::MAX).contains(&self.next_at) {
            self.next_at -= Self::SHIFT;
            self.planned_at = self.planned_at.map(|at| at.saturating_add(Self::SHIFT));
        }
        self
    }
}
