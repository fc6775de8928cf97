//! Reading retrying and dead jobs at a bounded cost.
//!
//! Retrying jobs have no index, so we filter the lists that can hold them. The delayed list is ordered
//! by time, which lets us skip the backlog of due jobs. The other two must be read from their start.

use alkstore::engine::Workflows as _;
use alkstore::{BoxedStore, Job, Step};

use super::Failing;
use crate::Result;
use crate::output::summary;
use crate::scan::{self, Cursor, List, read};

/// The most jobs in one read.
const CHUNK_JOBS: usize = 1000;

/// How many jobs a quick scan reads from each list. The budgets are separate, so that a backlog in one
/// list can't hide an outage in another.
const QUICK_BUDGETS: [(List, usize); 3] = [
    (List::DELAYED, CHUNK_JOBS),
    (List::EXPIRING, CHUNK_JOBS / 2),
    (List::WAITING, CHUNK_JOBS / 2),
];

/// How much of a queue to read.
#[derive(Debug, Clone, Copy)]
pub enum Depth {
    /// About 1000 jobs, for pages.
    Quick,
    All,
}

pub struct Retrying {
    pub job: Job,
    pub wait: Option<Step>,
    pub failing: Failing,
}

pub struct RetryingPage {
    pub jobs: Vec<Retrying>,
    pub next: Option<Cursor>,
}

/// The result of a scan.
struct Chunk {
    found: Vec<Retrying>,
    examined: usize,
    next: Option<Cursor>,
}

/// Lists the jobs that are backing off. It examines a bounded number of jobs, so a page can be short or
/// empty and still have a `next`.
pub async fn retrying(
    store: &BoxedStore,
    label: &str,
    after: Option<Cursor>,
    limit: usize,
    now: i64,
) -> Result<RetryingPage> {
    let from = after.unwrap_or(Cursor::start(List::DELAYED));
    if !List::NOT_DUE.contains(&from.list) {
        return Err("the cursor is for jobs in another state".into());
    }
    let mut page = Chunk {
        found: Vec::new(),
        examined: 0,
        next: Some(from),
    };
    while let Some(from) = page.next {
        let mut chunk = read_retrying(store, label, from, CHUNK_JOBS - page.examined, now).await?;
        let room = limit - page.found.len();
        if chunk.found.len() > room {
            chunk.found.truncate(room);
            chunk.next = Some(chunk.found.last().map_or(from, |last| from.past(&last.job)));
        }
        page.examined += chunk.examined;
        page.found.append(&mut chunk.found);
        page.next = chunk.next.or(from.next_list(List::NOT_DUE));
        if chunk.next.is_some() {
            break;
        }
    }
    Ok(RetryingPage {
        jobs: page.found,
        next: page.next,
    })
}

/// Passes a queue's retrying jobs to `visit`. Returns whether it saw them all.
pub(crate) async fn visit_retrying(
    store: &BoxedStore,
    label: &str,
    now: i64,
    depth: Depth,
    mut visit: impl FnMut(Retrying) + Send,
) -> Result<bool> {
    let mut is_complete = true;
    for (list, budget) in QUICK_BUDGETS {
        let mut next = Some(Cursor::start(list));
        while let Some(from) = next {
            let chunk = read_retrying(store, label, from, budget, now).await?;
            chunk.found.into_iter().for_each(&mut visit);
            next = chunk.next;
            if matches!(depth, Depth::Quick) {
                break;
            }
        }
        is_complete &= next.is_none();
    }
    Ok(is_complete)
}

/// Samples the jobs whose backoff had ended by `due_by`, without their large fields. Also returns whether it saw them all.
pub(crate) async fn overdue_retries(
    store: &BoxedStore,
    label: &str,
    due_by: i64,
) -> Result<(Vec<Retrying>, bool)> {
    let (mut found, mut is_complete) = (Vec::new(), true);
    if !store.engine().has_runs() {
        return Ok((found, is_complete));
    }
    for list in [List::READY, List::OPENED].iter().chain(List::NOT_DUE) {
        let scan::Chunk { mut jobs, next } =
            read(store, label, Cursor::start(*list), CHUNK_JOBS / 2).await?;
        // The delayed list is ordered by time, so no later job in it is due.
        let is_past_due_jobs =
            *list == List::DELAYED && jobs.last().is_some_and(|job| job.run_at > due_by);
        is_complete &= next.is_none() || is_past_due_jobs;
        jobs.retain(|job| job.run_at <= due_by && job.claims > 0);
        found.extend(keep_failing(store, jobs).await?.map(|retrying| Retrying {
            job: summary(retrying.job),
            ..retrying
        }));
    }
    Ok((found, is_complete))
}

/// Passes a queue's dead jobs to `visit`, or the newest of them. Returns whether it saw them all.
pub(super) async fn visit_dead(
    store: &BoxedStore,
    label: &str,
    depth: Depth,
    mut visit: impl FnMut(Job) + Send,
) -> Result<bool> {
    let mut next = Some(Cursor::start(List::DEAD));
    while let Some(from) = next {
        let chunk = read(store, label, from, CHUNK_JOBS).await?;
        chunk.jobs.into_iter().rev().for_each(&mut visit);
        next = chunk.next;
        if matches!(depth, Depth::Quick) {
            break;
        }
    }
    Ok(next.is_none())
}

/// Finds the retrying jobs among the next `budget` jobs of one list.
async fn read_retrying(
    store: &BoxedStore,
    label: &str,
    from: Cursor,
    budget: usize,
    now: i64,
) -> Result<Chunk> {
    // Such an engine doesn't report waits, so we couldn't tell a sleep from a backoff.
    if !store.engine().has_runs() {
        return Ok(Chunk {
            found: Vec::new(),
            examined: 0,
            next: None,
        });
    }
    let chunk = read(store, label, from.skip_until(now), budget).await?;
    let (examined, mut jobs) = (chunk.jobs.len(), chunk.jobs);
    jobs.retain(|job| job.run_at > now && job.claims > 0);
    Ok(Chunk {
        found: keep_failing(store, jobs).await?.collect(),
        examined,
        next: chunk.next,
    })
}

async fn keep_failing(
    store: &BoxedStore,
    jobs: Vec<Job>,
) -> Result<impl Iterator<Item = Retrying>> {
    let waits = super::waits(store, &jobs).await?;
    Ok(jobs.into_iter().zip(waits).filter_map(|(job, wait)| {
        let failing = Failing::of(&job, wait.as_ref())?;
        Some(Retrying { job, wait, failing })
    }))
}
