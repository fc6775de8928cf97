//! Reports jobs that keep failing, and workflows that have died of a failed step.

use std::collections::HashMap;

use alkstore::engine::Workflows as _;
use alkstore::{BoxedStore, Count, QueueStats};

use super::{Command, Finding, MAX_NAMED, NamedJob, Remedy};
use crate::outages::{
    Depth, ErrorGroup, GroupId, Retrying, Tally, dead_groups_without, is_refused_change,
    overdue_retries, replayed_failure, visit_retrying,
};
use crate::output::{duration, summary, truncate};
use crate::privacy::Privacy;
use crate::scan::{Cursor, List, read};
use crate::workers::{Presence, RECENT_ACTIVITY_S, Workers};
use crate::{Result, label};

/// This many jobs that are retrying with one error are an outage, however recent.
const MANY_JOBS: u64 = 10;
/// Fewer jobs are only reported after this many seconds, because occasional retries are normal.
const LONG_S: i64 = 300;
/// How many of a queue's retrying workflows are checked for a stored failure, at a query each.
const MAX_LOOKUPS: usize = 50;
/// An idle worker records no activity, but claims a job within this many seconds of the end of its backoff.
const CLAIM_DELAY_S: i64 = 5;
/// How many of a queue's running jobs are searched for a recent claim.
const MAX_RUNNING: usize = 200;

/// Reports the most common error that looks like an outage, and the workflows that only replay a failure.
pub(super) async fn retrying(
    store: &BoxedStore,
    stats: &QueueStats,
    now: i64,
    privacy: Privacy,
) -> Result<Vec<Finding>> {
    if stats.delayed.at_least == 0 && stats.waiting.at_least == 0 {
        return Ok(Vec::new());
    }
    let name = label::from_stats(stats);
    let mut all = Vec::new();
    let is_complete = visit_retrying(store, &name, now, Depth::Quick, |retrying| {
        all.push(Retrying {
            job: summary(retrying.job),
            ..retrying
        });
    })
    .await?;
    let (replaying, failing) = split_stored_failures(store, all).await?;
    let mut findings = Vec::from_iter(outage(&name, &failing, is_complete, now, privacy));
    findings.extend(outage(&name, &replaying, is_complete, now, privacy).map(|outage| Finding {
        advice: "the failure is stored, and retries only replay it: if the cause is fixed, try the step again with \
                 `alkstore restart QUEUE --failed`, and use the `why` command on any that it skips",
        remedy: Some(Remedy::restart(
            "the failure is stored, and retries only replay it: if the cause is fixed, restart the workflows from the failed step",
            &name,
        )),
        command: Some(Command::new("restart", &[&name]).flag("--failed")),
        ..outage
    }));
    Ok(findings)
}

/// Rules out an [`unattended`] finding for most queues, without a query.
pub(super) fn may_be_unattended(stats: &QueueStats) -> bool {
    !stats.is_paused
        && stats.ready.at_least + stats.waiting.at_least >= MANY_JOBS
        && stats.oldest_ready_s >= Some(CLAIM_DELAY_S)
}

/// Reports failed jobs that no worker retries. They stop counting as retrying when their backoff ends, so an outage
/// would otherwise seem to be over when the service goes down.
///
/// A killed worker's leases look like those of a worker with long jobs, so with any lease the finding isn't urgent.
pub(super) async fn unattended(
    store: &BoxedStore,
    stats: &QueueStats,
    workers: &Workers,
    now: i64,
    privacy: Privacy,
) -> Result<Option<Finding>> {
    let name = label::from_stats(stats);
    let waited_s = stats.oldest_ready_s.unwrap_or(0);
    let presence = workers.presence(&name, waited_s);
    let may_be_busy = presence == Presence::Possible || stats.processing.at_least > 0;
    if !may_be_unattended(stats)
        || matches!(presence, Presence::Active | Presence::Waiting)
        || may_be_busy && waited_s < RECENT_ACTIVITY_S
    {
        return Ok(None);
    }
    // A worker may have only just started, or may not record its activity.
    let running = read(store, &name, Cursor::start(List::PROCESSING), MAX_RUNNING).await?;
    if (running.jobs.iter()).any(|job| job.claimed_at >= Some(now - RECENT_ACTIVITY_S)) {
        return Ok(None);
    }
    let (overdue, is_complete) = overdue_retries(store, &name, now - CLAIM_DELAY_S).await?;
    let mut tally = Tally::default();
    for retrying in &overdue {
        tally.add_retrying(&retrying.job, &retrying.failing);
    }
    let errors = tally.finish(is_complete, |_| true);
    let count = errors.total.at_least;
    let Some(most_common) = errors.groups.first().filter(|_| count >= MANY_JOBS) else {
        return Ok(None);
    };
    let named = overdue.iter().take(MAX_NAMED);
    let (silence, advice) = if may_be_busy {
        (
            format!("no job has started in the last {RECENT_ACTIVITY_S}s"),
            "check whether the worker is down or busy with long jobs, and fix the error's cause",
        )
    } else {
        (
            "no worker is active".to_owned(),
            "fix the cause, and start a worker for this queue",
        )
    };
    let others = match count - most_common.count {
        0 => String::new(),
        others => format!(" ({others} of them with other errors)"),
    };
    Ok(Some(Finding {
        subject: format!("queue {name}"),
        finding: format!(
            "{} failed before, and {silence}: {}{others}",
            counted(count, is_complete, "ready job has", "ready jobs have"),
            error(most_common, privacy)
        ),
        advice,
        jobs: named.map(|one| NamedJob::new(&one.job, privacy)).collect(),
        is_urgent: !may_be_busy,
        ..Finding::default()
    }))
}

/// Returns the workflows that replay a stored failure, and the other jobs. To limit the queries, one workflow stands
/// for all that have the same error in the same step.
async fn split_stored_failures(
    store: &BoxedStore,
    all: Vec<Retrying>,
) -> Result<(Vec<Retrying>, Vec<Retrying>)> {
    let (mut replaying, mut others) = (Vec::new(), Vec::new());
    let mut is_stored = HashMap::new();
    for retrying in all {
        let job = &retrying.job;
        let error = job
            .last_error
            .as_deref()
            .filter(|_| job.run_id.is_some() && retrying.wait.is_none());
        let kind = error.map(GroupId::of);
        if kind.is_some() && !is_stored.contains_key(&kind) && is_stored.len() < MAX_LOOKUPS {
            is_stored.insert(
                kind,
                replayed_failure(job, &store.steps(job).await?).is_some(),
            );
        }
        match is_stored.get(&kind) {
            Some(true) => replaying.push(retrying),
            _ => others.push(retrying),
        }
    }
    Ok((replaying, others))
}

fn outage(
    name: &str,
    jobs: &[Retrying],
    is_complete: bool,
    now: i64,
    privacy: Privacy,
) -> Option<Finding> {
    let mut tally = Tally::default();
    let mut named = HashMap::<GroupId, Vec<NamedJob>>::new();
    for retrying in jobs {
        let named = named
            .entry(tally.add_retrying(&retrying.job, &retrying.failing))
            .or_default();
        if named.len() < MAX_NAMED {
            named.push(NamedJob::new(&retrying.job, privacy));
        }
    }
    let age_s = |group: &ErrorGroup| now.saturating_sub(group.since).max(0);
    let outages = tally.finish(is_complete, |group| {
        group.count >= MANY_JOBS || age_s(group) >= LONG_S
    });
    let group = outages.groups.first()?;
    let jobs = counted(group.count, is_complete, "job has", "jobs have");
    let others = match outages.total.at_least - group.count {
        0 => String::new(),
        others => format!(" ({others} more are retrying with other errors)"),
    };
    let tenant = match group.shared_group.as_deref().filter(|_| !privacy.hides()) {
        Some(tenant) => format!(" in group \"{}\"", truncate(tenant, 60)),
        None => String::new(),
    };
    let (advice, remedy) = if is_refused_change(group.shared_error()) {
        (
            "guard the handler's change with `is_new` or `will_replay`, or fix steps that depend on hash order or the time; \
             the workflows carry on within ten minutes of that deploy, or at once with `alkstore run-now QUEUE --retrying`",
            "guard the handler's change with `is_new` or `will_replay`, or fix steps that depend on hash order or the time; \
             the workflows carry on within ten minutes of that deploy, or at once if you run them now",
        )
    } else {
        (
            "fix the cause, then end the backoff with `alkstore run-now QUEUE --retrying`",
            "fix the cause, then run the jobs now to end their backoff",
        )
    };
    Some(Finding {
        subject: format!("queue {name}"),
        finding: format!(
            "{jobs} been retrying{}{tenant} for {}: {}{others}",
            step(group),
            duration(age_s(group)),
            error(group, privacy)
        ),
        advice,
        command: Some(Command::new("run-now", &[name]).flag("--retrying")),
        remedy: Some(Remedy::jobs(remedy, name, "retrying")),
        jobs: named.remove(&group.id).unwrap_or_default(),
        is_urgent: true,
        ..Finding::default()
    })
}

/// Reports the dead workflows that a requeue wouldn't help, and whether they are all the dead jobs.
/// To limit the queries, one workflow stands for all that have the same error. The `cancelled` jobs are left out.
pub(super) async fn failed_steps(
    store: &BoxedStore,
    stats: &QueueStats,
    cancelled: &[i64],
    privacy: Privacy,
) -> Result<(Option<Finding>, bool)> {
    if stats.dead.at_least == 0 || !store.engine().has_runs() {
        return Ok((None, false));
    }
    let name = label::from_stats(stats);
    let queue = label::queue(store, &name)?;
    let dead = dead_groups_without(store, &name, Depth::Quick, cancelled).await?;
    let mut largest = None;
    let mut count = 0;
    let mut jobs = Vec::new();
    for group in &dead.groups {
        let Some(step) = group.step.as_deref() else {
            continue;
        };
        let workflow = queue.workflow(group.job);
        if let Ok(plan) = workflow.plan_restart(step).await? {
            largest.get_or_insert(group);
            count += group.count;
            jobs.push(NamedJob::new(plan.job(), privacy));
        }
    }
    let Some(largest) = largest else {
        return Ok((None, false));
    };
    jobs.truncate(MAX_NAMED);
    let Count { at_least, is_more } = dead.total;
    let workflows = counted(count, !is_more, "workflow", "workflows");
    let cause = if largest.count == count {
        "a failed step"
    } else {
        "failed steps, most often"
    };
    let finding = Finding {
        subject: format!("queue {name}"),
        finding: format!(
            "{workflows} died of {cause}: {}",
            dead_error(largest, privacy)
        ),
        advice: "a requeue only replays the failure: fix the cause, then try the step again with \
                 `alkstore restart QUEUE --failed`, and use the `why` command on any that it skips",
        remedy: Some(Remedy::jobs(
            "a requeue only replays the failure: fix the cause, then restart the workflows from the \
             failed step",
            &name,
            "dead",
        )),
        jobs,
        command: Some(Command::new("restart", &[&name]).flag("--failed")),
        is_about_deaths: true,
        ..Finding::default()
    };
    Ok((Some(finding), !is_more && count == at_least))
}

fn counted(count: u64, is_complete: bool, singular: &str, plural: &str) -> String {
    let at_least = if is_complete { "" } else { "at least " };
    let what = if count == 1 { singular } else { plural };
    format!("{at_least}{count} {what}")
}

fn step(group: &ErrorGroup) -> String {
    match group.shared_step() {
        Some(step) => format!(" step \"{}\"", truncate(step, 60)),
        None => String::new(),
    }
}

fn error(group: &ErrorGroup, privacy: Privacy) -> String {
    truncate(privacy.text(group.shared_error()), 200)
}

/// A dead workflow's error names the step, unless it is hidden or the handler has reworded it.
fn dead_error(group: &ErrorGroup, privacy: Privacy) -> String {
    let (step, error) = (step(group), error(group, privacy));
    let step = step.trim_start();
    if error.contains(step) {
        error
    } else {
        format!("{step}: {error}")
    }
}
