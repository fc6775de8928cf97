//! Boundaries as operators and handlers read them.

use std::iter::successors;
use std::time::SystemTime;

use crate::engine::{Job, ScheduleInfo};
use crate::times::system_time;

/// Header with the boundary of a job, a unix second.
pub(super) const HEADER: &str = "alkstore-boundary";
/// Number of boundaries that a schedule lists.
const LISTED: usize = 5;

impl ScheduleInfo {
    /// Returns the next five boundaries in unix seconds, starting with `next_at`. Those of a paused or
    /// overdue schedule may be in the past.
    ///
    /// A cron schedule lists only `next_at` in a build that lacks its zone or the feature `cron`.
    ///
    /// ```
    /// # fn example(schedule: alkstore::ScheduleInfo) {
    /// assert_eq!(schedule.next_boundaries()[0], schedule.next_at);
    /// # }
    /// ```
    #[must_use]
    pub fn next_boundaries(&self) -> Vec<i64> {
        let first = Some(self.next_at);
        if self.zone.is_none() {
            return successors(first, |at| at.checked_add(self.interval_s))
                .take(LISTED)
                .collect();
        }
        #[cfg(feature = "cron")]
        if let Ok(calendar) = super::cron::Calendar::of(self) {
            return successors(first, |at| calendar.after(*at))
                .take(LISTED)
                .collect();
        }
        vec![self.next_at]
    }
}

impl Job {
    /// Returns the boundary for which a schedule has fired this job, a unix second. It is the same in
    /// each attempt. Other jobs have none, including those of [`Store::schedule`](crate::Store::schedule) and of
    /// [`Store::run_schedule`](crate::Store::run_schedule).
    ///
    /// ```
    /// # fn example(attempt: alkstore::worker::Attempt<()>) {
    /// let report_until = attempt.boundary().unwrap_or(attempt.created_at);
    /// # }
    /// ```
    #[must_use]
    pub fn boundary(&self) -> Option<i64> {
        self.headers.get(HEADER)?.parse().ok()
    }

    /// Returns the [boundary](Job::boundary) as a time.
    ///
    /// ```
    /// # fn example(job: alkstore::Job) {
    /// let report_until = job.boundary_time().unwrap_or(job.creation_time());
    /// # }
    /// ```
    #[must_use]
    pub fn boundary_time(&self) -> Option<SystemTime> {
        self.boundary().map(system_time)
    }
}
