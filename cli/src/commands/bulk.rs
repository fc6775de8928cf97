//! `run-now --retrying` and `restart --failed`.

use alkstore::{BoxedStore, JobState};
use serde::Serialize;

use super::SUCCESS;
use super::change::progress;
use super::job_table::JobTable;
use super::terminal::Output;
use crate::outages::{Bulk, FirstIds, Progress, Repair, Selection};
use crate::{Result, label, output};

/// The result as JSON.
#[derive(Serialize)]
struct Report<'a> {
    dry_run: bool,
    #[serde(flatten)]
    total: &'a Progress,
    first_ids: Vec<i64>,
}

/// Repairs the queue's jobs whose error contains `error`, or only counts them unless `yes` is set.
pub(crate) async fn repair(
    store: &BoxedStore,
    label: &str,
    repair: Repair,
    error: Option<&str>,
    yes: bool,
    output: &Output,
) -> Result<u8> {
    let (state, verb, done) = match repair {
        Repair::RunNow => (
            JobState::Pending,
            "end the backoff of",
            "ended the backoff of",
        ),
        Repair::Requeue => (JobState::Dead, "requeue", "requeued"),
        Repair::Restart => (JobState::Dead, "restart", "restarted"),
    };
    let bulk = Bulk {
        store,
        label,
        repair,
        selection: Selection { error, group: None },
        is_dry_run: !yes,
    };
    let total = all_batches(&bulk).await?;
    let jobs = output::jobs(total.changed);
    let mut lines = vec![if yes {
        format!("{done} {jobs}")
    } else {
        let queue = label::queue(store, label)?;
        let examples = JobTable::of_examples(store, &queue, &total.examples).await?;
        let examples = examples.show(state);
        format!("{examples}\n\nthis would {verb} {jobs}: add --yes to do it")
    }];
    for (reason, count) in &total.skipped {
        let ids = total.skipped_ids.get(reason).map(FirstIds::ids);
        let names = name_jobs(ids.unwrap_or_default(), *count);
        lines.push(format!("{count} skipped: {reason} ({names})"));
    }
    let report = Report {
        dry_run: !yes,
        total: &total,
        first_ids: total.examples.iter().map(|job| job.id).collect(),
    };
    output.print(&report, || lines.join("\n"))?;
    Ok(SUCCESS)
}

/// Names the first of `count` jobs, as in "job 4, job 5 and others".
fn name_jobs(first: &[i64], count: u64) -> String {
    let names = Vec::from_iter(first.iter().map(|id| format!("job {id}"))).join(", ");
    if count > first.len() as u64 {
        format!("{names} and others")
    } else {
        names
    }
}

async fn all_batches(bulk: &Bulk<'_>) -> Result<Progress> {
    let spinner = progress("examined");
    let mut total = Progress::default();
    let mut after = None;
    loop {
        let batch = bulk.batch(after).await?;
        after = batch.next;
        total.add(batch);
        spinner.set_position(total.examined);
        if after.is_none() {
            return Ok(total);
        }
    }
}
