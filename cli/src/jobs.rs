//! The `jobs` and `job` commands.

pub(crate) mod find;

use alkstore::{BoxedEngine, BoxedStore, Job, JobCursor, JobPage, JobState, Queue};
use serde::Serialize;

use crate::arguments::{JobAddress, Jobs};
use crate::output::{Output, duration, escape, now, sparse_table, time, truncate};
use crate::workflows::Workflow;
use crate::{NOT_FOUND, Result, SUCCESS, fan_ins, label};

/// Errors and progress values in tables are truncated to this many characters.
const MAX_CELL_CHARS: usize = 60;
/// Maximum number of jobs in a list.
const MAX_JOBS: usize = 1000;
/// Size limit for each batch of jobs read from the database.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// Explanation for a job that is not found.
pub(crate) const NOT_FOUND_HINT: &str = "completed jobs are deleted unless the queue's policy keeps them, and a requeued job is found \
     only by its first and latest ids";

/// A page of jobs as JSON.
#[derive(Serialize)]
struct Page<'p> {
    jobs: &'p [Job],
    /// Argument of `--after` for the next page.
    next: Option<String>,
}

/// One job as JSON.
#[derive(Serialize)]
struct JobDetails<'s> {
    #[serde(flatten)]
    job: &'s Job,
    #[serde(flatten)]
    workflow: &'s Workflow,
}

pub(crate) async fn jobs(store: &BoxedStore, list: &Jobs, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &list.queue)?;
    let page = read(&queue, list.state(), list.after, list.limit, |job| {
        output.listed(job)
    })
    .await?;
    let next = page.next.map(|next| next.to_string());
    let shown = Page {
        jobs: &page.jobs,
        next: next.clone(),
    };
    output.print(&shown, || {
        let shown = show(&page.jobs, list.state());
        match next {
            Some(next) => format!("{shown}\n\nmore: --after {next}"),
            None => shown,
        }
    })?;
    Ok(SUCCESS)
}

/// Reads up to `limit` jobs in size-limited batches. Each job passes through `keep`, which can drop
/// large fields before the next batch is read.
pub(crate) async fn read(
    queue: &Queue<BoxedEngine>,
    state: JobState,
    after: Option<JobCursor>,
    limit: usize,
    keep: impl Fn(Job) -> Job,
) -> alkstore::Result<JobPage> {
    let mut page = JobPage::default();
    let limit = limit.min(MAX_JOBS);
    page.next = after;
    loop {
        let missing = limit - page.jobs.len();
        let batch = queue
            .jobs_within(state, page.next, missing, PAGE_BYTES)
            .await?;
        page.jobs.extend(batch.jobs.into_iter().map(&keep));
        page.next = batch.next;
        if page.next.is_none() || page.jobs.len() >= limit {
            return Ok(page);
        }
    }
}

/// Formats jobs of one state.
pub(crate) fn show(jobs: &[Job], state: JobState) -> String {
    let now = now();
    let rows = jobs.iter().map(|job| {
        let detail = match job.state {
            JobState::Done | JobState::Cancelled => job.done_at.map_or(String::new(), time),
            JobState::Waiting if job.fan_in.is_some() => "after its members".to_owned(),
            JobState::Waiting if job.run_at <= now => "when its group has capacity".to_owned(),
            JobState::Dead => job.died_at.map_or(String::new(), time),
            JobState::Processing => {
                let left = job.claim_expires_at.unwrap_or(now).saturating_sub(now);
                let worker = job.worker_id.as_deref().unwrap_or_default();
                match left {
                    ..0 => format!("{worker}, lease expired"),
                    left => format!("{worker}, {} left", duration(left)),
                }
            }
            _ if job.run_at <= now => "ready".to_owned(),
            _ => format!("in {}", duration(job.run_at.saturating_sub(now))),
        };
        let error = job.last_error.as_deref().unwrap_or_default();
        [
            job.id.to_string(),
            job.priority.to_string(),
            format!("{}/{}", job.attempts, job.max_attempts),
            detail,
            job.group.clone().unwrap_or_default(),
            truncate(&progress(job).unwrap_or_default(), MAX_CELL_CHARS),
            truncate(error, MAX_CELL_CHARS),
        ]
    });
    let detail = match state {
        JobState::Dead => "died",
        JobState::Done => "done",
        JobState::Cancelled => "cancelled",
        JobState::Processing => "worker",
        _ => "runs",
    };
    let headings = [
        "id",
        "priority",
        "attempts",
        detail,
        "group",
        "progress",
        "last error",
    ];
    sparse_table(headings, &[0, 1, 2], &[4, 5], rows.collect(), "no jobs")
}

pub(crate) async fn job(store: &BoxedStore, address: &JobAddress, output: &Output) -> Result<u8> {
    let (found, wanted) = match address {
        JobAddress {
            queue: Some(queue),
            key: Some(key),
            ..
        } => (
            find::by_key(store, queue, key).await?,
            "live or dead job with this key".to_owned(),
        ),
        JobAddress { id: Some(id), .. } => (
            find::by_id(store, address.queue.as_deref(), *id).await?,
            format!("job {id}; {NOT_FOUND_HINT}"),
        ),
        _ => return Err("pass a job id, or --queue and --key".into()),
    };
    let Some(job) = found else {
        eprintln!("alkstore: there is no {wanted}");
        return Ok(NOT_FOUND);
    };
    let fan_in = fan_ins::for_job(store, &job).await?;
    let workflow = Workflow::of(store, &job).await?;
    let details = match &fan_in {
        Some(fan_in) => {
            let role = if job.fan_in.is_some() {
                "follows"
            } else {
                "member of"
            };
            format!(
                "{}\n{role:<14} fan-in {}: {}",
                details(&job, &workflow),
                fan_in.id,
                fan_ins::progress(fan_in)
            )
        }
        None => details(&job, &workflow),
    };
    let shown = JobDetails {
        job: &job,
        workflow: &workflow,
    };
    output.print(&shown, || details + &workflow.show(&job))?;
    Ok(SUCCESS)
}

/// Returns the progress of a job as text.
pub(crate) fn progress(job: &Job) -> Option<String> {
    job.progress
        .as_deref()
        .map(|progress| String::from_utf8_lossy(progress).into_owned())
}

/// Returns the job's last error, adding an explanation if its lease expired.
pub(crate) fn last_error(job: &Job) -> Option<String> {
    const LEASE_EXPIRED: &str =
        "the lease expired: the worker crashed, hung, or could not reach the database";
    match &job.last_error {
        None if job.has_lapsed() => Some(LEASE_EXPIRED.to_owned()),
        Some(error) if error == alkstore::engine::MAX_ATTEMPTS_EXCEEDED => {
            Some(format!("{error}; {LEASE_EXPIRED}"))
        }
        error => error.clone(),
    }
}

fn details(job: &Job, workflow: &Workflow) -> String {
    let optional = |time_of: Option<i64>| time_of.map_or("-".to_owned(), time);
    let text = |text: &Option<String>| escape(text.as_deref().unwrap_or("-"));
    let headers: Vec<_> = job
        .headers
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let lines = [
        ("queue", escape(&job.queue)),
        ("state", job.state.to_string()),
        ("priority", job.priority.to_string()),
        (
            "attempts",
            format!("{} of {}", job.attempts, job.max_attempts),
        ),
        ("enqueued", time(job.created_at)),
        ("ready", time(job.run_at)),
        ("expires", optional(job.expires_at)),
        ("worker", text(&job.worker_id)),
        ("claimed until", optional(job.claim_expires_at)),
        ("died", optional(job.died_at)),
        ("unique key", text(&job.unique_key)),
        ("headers", escape(&headers.join(", "))),
        ("last error", text(&last_error(job))),
        ("payload", escape(&String::from_utf8_lossy(&job.payload))),
    ];
    let output = job.output.as_deref().map(String::from_utf8_lossy);
    let id_label = if workflow.is_plain_requeue(job) {
        "original id"
    } else {
        "run"
    };
    let end_label = if job.state == JobState::Cancelled {
        "cancelled"
    } else {
        "done"
    };
    let optional_fields = [
        ("group", job.group.clone()),
        (id_label, job.run_id.map(|id| id.to_string())),
        ("progress", progress(job)),
        (end_label, job.done_at.map(time)),
        ("kept until", job.kept_until.map(time)),
        ("output", output.map(String::from)),
    ];
    let optional_fields = optional_fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, escape(&value?))));
    let lines: Vec<_> = lines
        .into_iter()
        .chain(optional_fields)
        .map(|(name, value)| format!("{name:<14} {value}"))
        .collect();
    format!("{:<14} {}\n{}", "id", job.id, lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_say_that_a_lease_has_expired() {
        let details = |job: &Job| details(job, &Workflow::default());
        let mut job = Job::new(1, "work", Vec::new());
        assert!(!details(&job).contains("expired"));
        job.attempts = 1;
        assert!(details(&job).contains("the lease expired"));
        job.last_error = Some("max attempts exceeded".to_owned());
        assert!(details(&job).contains("max attempts exceeded; the lease expired"));
    }
}
