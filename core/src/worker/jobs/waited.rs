//! The time for which a job has waited.

use std::time::Duration;

use crate::engine::Job;

/// Returns the wait of a claimed job by the clock of the database, from which that of the host may differ.
pub(super) fn waited(job: &Job) -> Duration {
    let seconds = job.claimed_at.map_or(0, |at| at.saturating_sub(job.run_at));
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_does_not_depend_on_the_clock_of_the_host() {
        // The clock of the database is far behind that of the host, then far ahead.
        for run_at in [1_000_000_000_i64, 8_000_000_000] {
            let job = serde_json::json!({
                "id": 1, "queue": "q", "state": "processing", "payload": "1", "priority": 0,
                "run_at": run_at, "claimed_at": run_at + 7, "created_at": run_at,
                "claims": 1, "attempts": 1, "max_attempts": 3,
                "visibility_timeout_s": 300, "backoff_base_s": 5, "headers": {},
            });
            let job: Job = serde_json::from_str(&job.to_string()).expect("it is a job");
            assert_eq!(waited(&job), Duration::from_secs(7));
        }
    }
}
