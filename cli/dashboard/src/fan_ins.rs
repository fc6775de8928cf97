//! Looking up and describing fan-ins.

use alkstore::{BoxedStore, FanIn, Job};

/// Returns the fan-in that `job` belongs to, as a member or as the follow-up.
pub async fn for_job(store: &BoxedStore, job: &Job) -> alkstore::Result<Option<FanIn>> {
    match job.fan_in.or(job.member_of) {
        Some(id) => store.fan_in(id).await,
        None => Ok(None),
    }
}

/// Summarizes how many members have finished, by outcome.
pub fn progress(fan_in: &FanIn) -> String {
    let outcomes = [
        (fan_in.done, "done"),
        (fan_in.dead, "dead"),
        (fan_in.expired, "expired"),
        (fan_in.cancelled, "cancelled"),
    ];
    let outcomes = outcomes
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, outcome)| format!(", {count} {outcome}"));
    format!(
        "{} of {} members have ended{}",
        fan_in.ended(),
        fan_in.members,
        String::from_iter(outcomes)
    )
}
