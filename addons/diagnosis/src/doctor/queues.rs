//! Health checks for queues and groups.

use std::collections::HashSet;
use std::time::Duration;

use alkstore::engine::Queues as _;
use alkstore::{BoxedStore, Count, JobState, QueueStats};

use super::{Command, Finding, MAX_NAMED, NamedJob, Remedy, outages, sagas};
use crate::jobs::List;
use crate::output::duration;
use crate::privacy::Privacy;
use crate::workers::{Presence, Workers};
use crate::{Result, children, label, output};

/// A job that has been ready for this many seconds suggests that the queue is short of workers.
const OLD_JOB_S: i64 = 300;
/// Maximum number of blocked groups to report per queue.
const MAX_GROUPS: usize = 20;
/// How many times `is_throttled` samples a queue before concluding that it is short of workers.
const SAMPLES: usize = 10;
const SAMPLE_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn examine(
    store: &BoxedStore,
    queues: &[QueueStats],
    now: i64,
    privacy: Privacy,
    expect_deaths: &[String],
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let has_deaths = queues.iter().any(|queue| queue.dead.at_least > 0);
    let (mut child_queues, mut with_death_handler) = (HashSet::new(), HashSet::new());
    if has_deaths {
        child_queues = children::queues(store).await?;
        let notices = store.death_notices().await?;
        with_death_handler.extend(notices.iter().map(|one| label::from_stored(&one.queue)));
    }
    let has_old_jobs = queues
        .iter()
        .any(|queue| queue.oldest_ready_s >= Some(OLD_JOB_S) || outages::may_be_unattended(queue));
    let workers = if has_old_jobs {
        Some(Workers::read(store, now).await?)
    } else {
        None
    };
    for queue in queues {
        let name = label::from_stats(queue);
        let first_finding = findings.len();
        let mut backlog_s = queue
            .oldest_ready_s
            .filter(|age| *age >= OLD_JOB_S && !queue.is_paused);
        if backlog_s.is_some() && queue.policy.is_limited() && is_throttled(store, queue).await? {
            backlog_s = None;
        }
        findings.extend(outages::retrying(store, queue, now, privacy).await?);
        // A concurrency limit explains nothing here, because a killed worker's leases still fill it.
        let has_rate = queue.policy.rate.or(queue.policy.group_rate).is_some();
        if let Some(workers) = &workers
            && let Some(finding) = outages::unattended(store, queue, workers, now, privacy).await?
            && !moves_or_waits(store, queue, has_rate).await?
        {
            findings.push(finding);
        }
        findings.extend(sagas::awaited_children(store, queue, now, privacy).await?);
        let has_death_handler = with_death_handler.contains(&name);
        let about_dead = |mut finding: Finding| {
            if has_death_handler {
                finding.finding += "; a death handler may already have acted";
            }
            finding.is_hint = finding.is_about_deaths && expect_deaths.contains(&name);
            finding
        };
        let dead_sagas = sagas::examine(store, queue, privacy).await?;
        let (failed_steps, are_all_failed_steps) =
            outages::failed_steps(store, queue, &dead_sagas.cancelled, privacy).await?;
        let are_all_plain = failed_steps.is_none() && dead_sagas.findings.is_empty();
        findings.extend(failed_steps.map(about_dead));
        findings.extend(dead_sagas.findings.into_iter().map(about_dead));
        let covers_all_dead = are_all_failed_steps || dead_sagas.covers_all;
        let backlog = backlog_s.zip(workers.as_ref());
        let backlog = backlog.map(|(age, workers)| (age, workers.presence(&name, age)));
        for (mut finding, state) in check_queue(queue, backlog) {
            if state == Some(JobState::Dead) {
                if covers_all_dead {
                    continue;
                }
                if child_queues.contains(&name) {
                    finding = about_children(finding, &name);
                } else if are_all_plain {
                    finding.command = Some(Command::new("requeue", &[&name]).flag("--all"));
                }
                finding = about_dead(finding);
            }
            if let Some(state) = state {
                finding.jobs =
                    examples(store, queue, state, &dead_sagas.cancelled, now, privacy).await?;
            }
            findings.push(finding);
        }
        if queue.policy.hold_on_dead {
            findings.extend(check_groups(store, &name, privacy).await?);
        }
        for finding in &mut findings[first_finding..] {
            finding.queue.get_or_insert_with(|| name.clone());
        }
    }
    Ok(findings)
}

/// Changes the advice for dead jobs in a queue to which workflows send their children.
fn about_children(finding: Finding, name: &str) -> Finding {
    let remedy = "a parent workflow moves on when its child dies, and never sees the result of a requeue: requeue such a job \
        only if you still need its side effects";
    Finding {
        advice: "a parent workflow moves on when its child dies, and never sees the result of a requeue: ask about each job, \
                 as in `alkstore why ID`, or run `alkstore doctor --expect-deaths=QUEUE`",
        remedy: Some(Remedy::jobs(remedy, name, "dead")),
        ..finding
    }
}

/// Names the first jobs that a finding about this state refers to, other than those in `except`.
async fn examples(
    store: &BoxedStore,
    stats: &QueueStats,
    state: JobState,
    except: &[i64],
    now: i64,
    privacy: Privacy,
) -> Result<Vec<NamedJob>> {
    // Ready jobs are listed before delayed ones, and expired leases before valid ones.
    let count = match state {
        JobState::Pending => stats.ready,
        JobState::Processing => stats.lapsed,
        JobState::Waiting => stats.waiting,
        _ => stats.dead,
    };
    let skipped = if state == JobState::Dead {
        except.len()
    } else {
        0
    };
    let limit = usize::try_from(count.at_least)?.min(MAX_NAMED + skipped);
    let queue = label::queue(store, &label::from_stats(stats))?;
    let mut jobs = List::State(state).batch(&queue, None, limit).await?.jobs;
    // A ready job with an expiry is the exception: it comes after the delayed jobs.
    jobs.retain(|job| state != JobState::Pending || job.run_at <= now);
    jobs.retain(|job| !except.contains(&job.id));
    jobs.truncate(MAX_NAMED);
    Ok(jobs.iter().map(|job| NamedJob::new(job, privacy)).collect())
}

/// Returns whether a backlog is explained by the queue's concurrency or rate limit, rather than by
/// a lack of workers.
///
/// One sample isn't enough: with short jobs or a high rate, a job is claimable at most moments even
/// though workers keep up. So a change in the queue's first job also counts as being throttled.
async fn is_throttled(store: &BoxedStore, stats: &QueueStats) -> Result<bool> {
    if stats
        .policy
        .limit
        .is_some_and(|limit| stats.processing.at_least >= limit.unsigned_abs())
    {
        return Ok(true);
    }
    moves_or_waits(store, stats, true).await
}

/// Watches a queue briefly. Returns whether its first job changes, or, with `asks_policy`, whether its policy allows no claim.
async fn moves_or_waits(store: &BoxedStore, stats: &QueueStats, asks_policy: bool) -> Result<bool> {
    let queue = label::queue(store, &label::from_stats(stats))?;
    let stored = label::to_stored(&label::from_stats(stats));
    let mut first = None;
    for _ in 0..SAMPLES {
        let mut next = queue.jobs(JobState::Pending, None, 1).await?.jobs.pop();
        if next.is_none() {
            next = queue.jobs(JobState::Waiting, None, 1).await?.jobs.pop();
        }
        let Some(next) = next else { return Ok(true) };
        let is_due =
            !asks_policy || store.engine().next_ready(&stored).await? == Some(Duration::ZERO);
        if !is_due || *first.get_or_insert(next.id) != next.id {
            return Ok(true);
        }
        tokio::time::sleep(SAMPLE_PAUSE).await;
    }
    Ok(false)
}

async fn check_groups(store: &BoxedStore, name: &str, privacy: Privacy) -> Result<Vec<Finding>> {
    let queue = label::queue(store, name)?;
    let held = queue.held_groups(MAX_GROUPS + 1).await?;
    let mut findings = Vec::from_iter(held.iter().take(MAX_GROUPS).map(|held| Finding {
        subject: format!("group {} of {name}", privacy.text(&held.group)),
        finding: format!(
            "dead job {} holds up {}",
            held.dead_job,
            output::jobs(held.waiting.unsigned_abs())
        ),
        advice: "retry the job in its original position with `alkstore requeue QUEUE ID`, or skip it \
             with `alkstore purge QUEUE ID`",
        remedy: Some(Remedy::job(
            "requeue the job to retry it in its original position, or delete it to skip it",
            held.dead_job,
        )),
        command: Some(Command::new("requeue", &[name, &held.dead_job.to_string()])),
        jobs: vec![NamedJob::without_key(held.dead_job)],
        is_urgent: true,
        ..Finding::default()
    }));
    if held.len() > MAX_GROUPS {
        findings.push(Finding {
            subject: format!("queue {name}"),
            finding: format!("more than {MAX_GROUPS} groups are held up"),
            advice: "list the dead jobs with `alkstore jobs QUEUE --dead`",
            command: Some(Command::new("jobs", &[name]).flag("--dead")),
            remedy: Some(Remedy::jobs(
                "requeue or delete the dead jobs",
                name,
                "dead",
            )),
            ..Finding::default()
        });
    }
    Ok(findings)
}

fn backlog_advice(workers: Presence) -> &'static str {
    match workers {
        Presence::Absent => "start a worker for this queue, or add more workers",
        Presence::Possible => {
            "check that this queue has a worker, and that other queues' jobs don't hold all its \
             shared slots"
        }
        Presence::Active | Presence::Waiting => {
            "a worker is active but behind: add slots or workers, or raise this queue's priority \
             if it uses shared slots"
        }
    }
}

/// Returns each finding with the state of the jobs that it is about, if any. `backlog` has the
/// oldest job's age in seconds.
fn check_queue(
    queue: &QueueStats,
    backlog: Option<(i64, Presence)>,
) -> Vec<(Finding, Option<JobState>)> {
    let mut findings = Vec::new();
    let name = label::from_stats(queue);
    let mut add = |finding, advice, remedy, state, command| {
        let finding = Finding {
            subject: format!("queue {name}"),
            finding,
            advice,
            remedy,
            command,
            is_urgent: matches!(state, Some(JobState::Pending | JobState::Waiting)),
            is_about_deaths: state == Some(JobState::Dead),
            ..Finding::default()
        };
        findings.push((finding, state));
    };
    if queue.name.starts_with("__alkstore_import:") {
        add(
            "an import has not finished".to_owned(),
            "rerun the import with the same name",
            None,
            None,
            None,
        );
        return findings;
    }
    if queue.is_paused {
        add(
            "paused".to_owned(),
            "resume the queue with `alkstore resume QUEUE`",
            Some(Remedy::jobs("resume the queue", &name, "all")),
            None,
            Some(Command::new("resume", &[&name])),
        );
    } else if let Some((age, workers)) = backlog {
        let jobs = Count {
            at_least: queue.ready.at_least + queue.waiting.at_least,
            is_more: queue.ready.is_more || queue.waiting.is_more,
        };
        let waiting = if jobs.at_least == 1 && !jobs.is_more {
            format!("1 job has waited for {}", duration(age))
        } else {
            format!("{jobs} jobs wait, the oldest for {}", duration(age))
        };
        add(
            waiting,
            backlog_advice(workers),
            None,
            Some(if queue.ready.at_least > 0 {
                JobState::Pending
            } else {
                JobState::Waiting
            }),
            None,
        );
    }
    if queue.lapsed.at_least > 0 {
        let finding = match queue.lapsed.at_least {
            1 => "1 expired lease".to_owned(),
            _ => format!("{} expired leases", queue.lapsed),
        };
        add(
            finding,
            "a worker crashed; the jobs will be recovered when a worker next polls this queue",
            None,
            Some(JobState::Processing),
            None,
        );
    }
    if queue.dead.at_least > 0 {
        let dead = match queue.dead.at_least {
            1 => "1 dead job".to_owned(),
            _ => format!("{} dead jobs", queue.dead),
        };
        add(
            dead,
            "see the errors with `alkstore jobs QUEUE --dead`, then retry with `alkstore requeue QUEUE --all`",
            Some(Remedy::jobs(
                "look at the errors, fix the cause, then requeue the jobs",
                &name,
                "dead",
            )),
            Some(JobState::Dead),
            None,
        );
    }
    findings
}
