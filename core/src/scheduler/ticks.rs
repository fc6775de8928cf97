//! Public accessors for scheduled times, which the API calls *boundaries*.

use std::iter::successors;
use std::time::SystemTime;

use crate::engine::{Job, ScheduleInfo};
use crate::times::system_time;

/// The header that holds a job's scheduled time, in Unix seconds.
pub(super) const HEADER: &str = "alkstore-boundary";
/// Number of times that `next_boundaries` returns.
const LISTED_TICKS: usize = 5;

impl ScheduleInfo {
    /// Returns the next five scheduled times in Unix seconds, starting with `next_at`. They may be
    /// in the past if the schedule is paused or overdue.
    ///
    /// For a cron schedule, returns only `next_at` if this build lacks the `cron` feature or
    /// doesn't know the time zone.
    ///
    /// ```
    /// # fn example(schedule: alkstore::ScheduleInfo) {
    /// assert_eq!(schedule.next_boundaries()[0], schedule.next_at);
    /// # }
    /// ```
    #[doc(alias = "next_ticks")]
    #[must_use]
    pub fn next_boundaries(&self) -> Vec<i64> {
        let first = Some(self.next_at);
        if self.zone.is_none() {
            return successors(first, |at| at.checked_add(self.interval_s))
                .take(LISTED_TICKS)
                .collect();
        }
        #[cfg(feature = "cron")]
        if let Ok(calendar) = super::cron::Calendar::of(self) {
            return successors(first, |at| calendar.after(*at))
                .take(LISTED_TICKS)
                .collect();
        }
        vec![self.next_at]
    }
}

/// # Scheduled jobs
impl Job {
    /// Returns the scheduled time (the *boundary*) that this job was enqueued for, in Unix seconds.
    ///
    /// The value is the same on every attempt. Returns `None` for jobs that don't come from a
    /// schedule, and for jobs from [`Store::schedule`](crate::Store::schedule) or
    /// [`Store::run_schedule`](crate::Store::run_schedule).
    ///
    /// ```
    /// # fn example(attempt: alkstore::worker::Attempt<()>) {
    /// let report_until = attempt.boundary().unwrap_or(attempt.created_at);
    /// # }
    /// ```
    #[doc(alias = "tick")]
    #[must_use]
    pub fn boundary(&self) -> Option<i64> {
        self.headers.get(HEADER)?.parse().ok()
    }

    /// Returns the job's [scheduled time](Job::boundary) as a [`SystemTime`].
    ///
    /// ```
    /// # fn example(job: alkstore::Job) {
    /// let report_until = job.boundary_time().unwrap_or(job.creation_time());
    /// # }
    /// ```
    #[doc(alias = "scheduled_time")]
    #[must_use]
    pub fn boundary_time(&self) -> Option<SystemTime> {
        self.boundary().map(system_time)
    }
}
