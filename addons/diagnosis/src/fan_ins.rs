//! Looking up and describing fan-ins.

use std::collections::HashMap;

use alkstore::{BoxedStore, FanIn, Job, JobState};

/// How many fan-ins are searched for a former member. Concurrent joins can interleave their ids.
const MIN_CANDIDATES: usize = 20;

/// Returns the oldest `limit` matching fan-ins for each pair of follow-up queue and member queue,
/// so that a busy queue can't hide another.
pub(crate) async fn oldest_by_queue(
    store: &BoxedStore,
    limit: usize,
    matches: fn(&FanIn) -> bool,
) -> alkstore::Result<Vec<FanIn>> {
    let mut oldest = Vec::new();
    let mut counts = HashMap::new();
    let mut after = 0;
    loop {
        let page = store.fan_ins(after, 1000).await?;
        let Some(last) = page.last() else {
            return Ok(oldest);
        };
        after = last.id;
        for fan_in in page.into_iter().filter(matches) {
            let queues = (fan_in.queue.clone(), fan_in.member_queue.clone());
            let count = counts.entry(queues).or_insert(0);
            *count += 1;
            oldest.extend((*count <= limit).then_some(fan_in));
        }
    }
}

/// Returns the fan-in that `job` belongs to, as a member or as the follow-up.
pub async fn for_job(store: &BoxedStore, job: &Job) -> alkstore::Result<Option<FanIn>> {
    match job.fan_in.or(job.member_of) {
        Some(id) => store.fan_in(id).await,
        None => Ok(None),
    }
}

/// Returns the id of the workflow that sent a job which has since finished, died or been requeued.
///
/// Such a job no longer refers to its fan-in. But a fan-in gets its id just before its members do,
/// and keeps a list of the finished ones.
pub async fn former_parent(store: &BoxedStore, job: &Job) -> alkstore::Result<Option<i64>> {
    let id = job.run_id.unwrap_or(job.id);
    if id == job.id
        && !matches!(
            job.state,
            JobState::Dead | JobState::Done | JobState::Cancelled
        )
    {
        return Ok(None);
    }
    for fan_in in last_before(store, id).await?.iter().rev() {
        if fan_in.run_id.is_some() && crate::label::from_stored(&fan_in.member_queue) == job.queue {
            let members = store
                .ended_members(fan_in.id, id.saturating_sub(1), 1)
                .await?;
            if members.iter().any(|member| member.id == id) {
                return Ok(fan_in.run_id);
            }
        }
    }
    Ok(None)
}

/// Returns the fan-ins just below an id. Engines only list forwards, so this bisects for the start.
async fn last_before(store: &BoxedStore, id: i64) -> alkstore::Result<Vec<FanIn>> {
    let mut range = 0..id;
    let mut after = 0;
    loop {
        let mut page = store.fan_ins(after, 2 * MIN_CANDIDATES).await?;
        page.retain(|fan_in| fan_in.id < id);
        if page.len() == 2 * MIN_CANDIDATES {
            range.start = after + 1;
        } else if page.len() < MIN_CANDIDATES {
            range.end = after;
        } else {
            return Ok(page);
        }
        if range.is_empty() {
            return Ok(page);
        }
        after = range.start.midpoint(range.end);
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
