//! Hiding newer cron schedules from 0.1.2.
//!
//! A 0.1.2 scheduler that finds an expression it can't parse fires the schedule once and pauses it.
//! So that such schedules never look due, engines store `next_at` far in the future and
//! `planned_at` (when the tick was computed) far in the past. 0.1.2 preserves both values when it
//! pauses, resumes or exports a schedule. New columns wouldn't work, because 0.1.2 replaces the row
//! when it pauses a schedule on SQLite.

use super::syntax::Expression;
use crate::engine::ScheduleInfo;

impl ScheduleInfo {
    /// The offset in seconds that [`ScheduleInfo::stored_times`] applies. Real timestamps are
    /// always less than half of this, so shifted ones can be recognized.
    pub const SHIFT: i64 = 1 << 62;

    /// Returns the `next_at` and `planned_at` that an engine should store if its database may be
    /// shared with 0.1.2.
    ///
    /// If a cron schedule uses syntax or a rule that 0.1.2 lacks, [`ScheduleInfo::SHIFT`] is added
    /// to `next_at` and subtracted from `planned_at`, so that 0.1.2 never considers it due.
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
        // Times exported by 0.1.2 are already shifted, and must not be shifted twice.
        if self.zone.is_none() || self.next_at >= Self::SHIFT / 2 || !is_extended() {
            return (self.next_at, self.planned_at);
        }
        let planned_at = self.planned_at.map(|at| at.saturating_sub(Self::SHIFT));
        (self.next_at + Self::SHIFT, planned_at)
    }

    /// Reverses [`ScheduleInfo::stored_times`] on a schedule that was read from the database.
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
