//! Reading cron schedules that were stored with shifted times.
//!
//! Releases up to 0.1.9 store some cron schedules with `next_at` far in the future and `planned_at`
//! (when the tick was computed) far in the past. Exports by 0.1.2 can contain such times too. This
//! release never writes them.

use crate::engine::ScheduleInfo;

impl ScheduleInfo {
    /// The seconds by which a shifted `next_at` is later, and a shifted `planned_at` earlier. Real
    /// timestamps are always less than half of this, so shifted ones can be recognized.
    #[doc(hidden)]
    pub const SHIFT: i64 = 1 << 62;

    /// Restores the real times of a schedule that was read from a database or an export.
    #[doc(hidden)]
    #[must_use]
    pub fn unshifted(mut self) -> Self {
        if self.zone.is_some() && (Self::SHIFT / 2..i64::MAX).contains(&self.next_at) {
            self.next_at -= Self::SHIFT;
            self.planned_at = self.planned_at.map(|at| at.saturating_add(Self::SHIFT));
        }
        self
    }
}
