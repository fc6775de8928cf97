//! The `jobs` and `job` commands.

use alkstore::{BoxedStore, Job, JobCursor, JobState};
use alkstore_diagnosis::children::Join;
use alkstore_diagnosis::jobs::{NOT_FOUND_HINT, find, last_error, progress, read};
use alkstore_diagnosis::output::{store_now, time};
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::sagas::Saga;
use alkstore_diagnosis::workflows::Workflow;
use alkstore_diagnosis::{children, fan_ins, label, outages, timeline};
use serde::Serialize;

use super::arguments::{JobAddress, Jobs};
use super::job_table::JobTable;
use super::terminal::{Output, escape, sparse_table};
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

/// A page of jobs as JSON.
#[derive(Serialize)]
struct Page {
    jobs: JobTable,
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
    #[serde(flatten)]
    saga: Saga,
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<i64>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    joins: &'s [Join],
}

pub(crate) async fn jobs(store: &BoxedStore, list: &Jobs, output: &Output) -> Result<u8> {
    let page = if list.retrying {
        retrying_page(store, list, output).await?
    } else {
        stored_page(store, list, output).await?
    };
    output.print(&page, || {
        let shown = page.jobs.show(list.state());
        match &page.next {
            Some(next) => format!("{shown}\n\nmore: --after {next}"),
            None => shown,
        }
    })?;
    Ok(SUCCESS)
}

async fn stored_page(store: &BoxedStore, list: &Jobs, output: &Output) -> Result<Page> {
    let queue = label::queue(store, &list.queue)?;
    let after = list
        .after
        .as_deref()
        .map(str::parse::<JobCursor>)
        .transpose()?;
    let page = read(&queue, list.list(), after, list.limit, |job| {
        list.includes(&job).then(|| output.listed(job))
    })
    .await?;
    Ok(Page {
        jobs: JobTable::read(store, page.jobs).await?,
        next: page.next.map(|next| next.to_string()),
    })
}

async fn retrying_page(store: &BoxedStore, list: &Jobs, output: &Output) -> Result<Page> {
    let now = store_now(store).await?;
    let mut after = list
        .after
        .as_deref()
        .map(str::parse::<outages::Cursor>)
        .transpose()?;
    let (mut jobs, mut waits) = (Vec::new(), Vec::new());
    // Each call examines a bounded number of jobs, so it can return fewer than we ask for.
    while jobs.len() < list.limit {
        let missing = list.limit - jobs.len();
        let batch = outages::retrying(store, &list.queue, after, missing, now).await?;
        for retrying in batch.jobs.into_iter().filter(|one| list.includes(&one.job)) {
            jobs.push(output.listed(retrying.job));
            waits.push(retrying.wait);
        }
        after = batch.next;
        if after.is_none() {
            break;
        }
    }
    Ok(Page {
        jobs: JobTable::with_waits(store, jobs, waits).await?,
        next: after.map(|next| next.to_string()),
    })
}

pub(crate) async fn job(store: &BoxedStore, address: &JobAddress, output: &Output) -> Result<u8> {
    let (found, wanted) = match address {
        JobAddress {
            queue: Some(queue),
            key: Some(key),
            ..
        } => (
            by_key(store, queue, key).await?,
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
    let joins = children::of(store, &workflow).await?;
    let shown = JobDetails {
        parent: match fan_in {
            Some(fan_in) => fan_in.run_id,
            None => fan_ins::former_parent(store, &job).await?,
        },
        joins: &joins,
        saga: Saga::new(&job, &workflow.steps),
        job: &job,
        workflow: &workflow,
    };
    let now = store_now(store).await?;
    output.print(&shown, || details + &history(&shown, now))?;
    Ok(SUCCESS)
}

async fn by_key(store: &BoxedStore, queue: &str, key: &str) -> Result<Option<Job>> {
    let workflow = label::queue(store, queue)?.workflow_by_key(key);
    Ok(workflow
        .get()
        .await?
        .map(|job| find::labelled(job, queue.to_owned())))
}

/// Formats the job's current wait, saga, parent, children and timeline.
fn history(shown: &JobDetails<'_>, now: i64) -> String {
    let JobDetails { job, workflow, .. } = shown;
    let line = |name: &str, text: String| format!("\n{name:<14} {}", escape(&text));
    let mut text = String::from_iter(
        workflow
            .waits_for(job, now)
            .map(|wait| line("waits for", wait)),
    );
    text.extend(shown.saga.summary(job).map(|saga| line("saga", saga)));
    text.extend(
        job.compensates()
            .map(|id| line("undoes", format!("workflow {id}"))),
    );
    text.extend(shown.parent.map(|id| line("parent", id.to_string())));
    for join in shown.joins {
        let children = join
            .children
            .iter()
            .map(|child| format!("{} ({})", child.id, child.state()));
        let children = Vec::from_iter(children).join(", ");
        let progress = fan_ins::progress(&join.fan_in);
        text += &line(
            "children",
            format!("of \"{}\": {children}; {progress}", join.step),
        );
    }
    let entries = timeline::of(job, workflow, Privacy::Shown);
    if entries.is_empty() {
        return text;
    }
    let rows = entries.into_iter().map(|entry| {
        [
            time(entry.at),
            entry
                .step
                .map(|number| number.to_string())
                .unwrap_or_default(),
            entry.name,
            entry.kind.to_owned(),
            entry.state,
            entry.value,
        ]
    });
    let headings = ["time", "step", "name", "kind", "state", "value"];
    let mut parts = vec![text, sparse_table(headings, &[1], &[], rows.collect(), "")];
    parts.extend(timeline::omissions(job, workflow));
    parts.join("\n\n")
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
