//! Reports dead sagas, compensations and workflows that a changed handler has stopped, which need different advice from
//! other dead jobs. Also reports compensations that are held up by a child.

use alkstore::__tools::DeadSaga;
use alkstore::engine::Workflows as _;
use alkstore::{BoxedStore, Job, JobState, QueueStats};

use super::{Finding, MAX_NAMED, NamedJob, Remedy};
use crate::children::AwaitedChild;
use crate::jobs::List;
use crate::output::{duration, truncate};
use crate::privacy::Privacy;
use crate::{Result, label, outages, sagas};

/// Jobs per read. The dashboard repeats these checks every few seconds, so a scan of dead jobs
/// stops after 5,000 jobs or 5 MiB.
const BATCH_JOBS: usize = 1000;
const MAX_BATCHES: usize = 5;
/// How many of a queue's dead workflows and waiting compensations we look up one by one.
const MAX_DEAD_LOOKUPS: usize = 200;
const MAX_WAITING_LOOKUPS: usize = 20;
/// A compensation is reported once it has waited this many seconds for a child.
const LONG_WAIT_S: i64 = 300;

/// A kind of dead job.
struct Kind {
    matches: fn(&Job, Option<DeadSaga>) -> bool,
    singular: &'static str,
    plural: &'static str,
    advice: &'static str,
    remedy: &'static str,
    /// Whether an effect may be left that was neither completed nor undone.
    leaves_debt: bool,
}

fn is_refused(job: &Job) -> bool {
    outages::is_refused_change(&outages::cause_of_death(job))
}

const REFUSED: Kind = Kind {
    leaves_debt: false,
    matches: |job, saga| saga.is_none() && job.compensates().is_none() && is_refused(job),
    singular: "dead workflow was stopped by a changed handler",
    plural: "dead workflows were stopped by a changed handler",
    advice: "guard the handler's change with `is_new` or `will_replay`, or fix steps that depend on hash order or the time; \
             then carry on with `alkstore requeue QUEUE ID`, unless it is a child whose parent has moved on",
    remedy: "guard the handler's change with `is_new` or `will_replay`, or fix steps that depend on hash order or the time; \
             then requeue the workflow, unless it is a child whose parent has moved on",
};

const CALLED: Kind = Kind {
    leaves_debt: false,
    matches: |_, saga| saga == Some(DeadSaga::CalledChild { owes: false }),
    singular: "dead child of a workflow",
    plural: "dead children of workflows",
    advice: "a parent workflow moves on when its child dies, and never sees the result of a requeue: delete the child with \
             `alkstore purge QUEUE ID`, unless you still need its side effects",
    remedy: "a parent workflow moves on when its child dies, and never sees the result of a requeue: delete the child, \
             unless you still need its side effects",
};

const KINDS: [Kind; 11] = [
    Kind {
        leaves_debt: true,
        matches: |job, _| sagas::is_in_doubt(job),
        singular: "dead workflow is in doubt",
        plural: "dead workflows are in doubt",
        advice: "its point of no return may have taken effect: retry that step with `alkstore \
                 requeue QUEUE ID`, unless a parent workflow has been rolled back or has moved on; if you are sure \
                 that the step had no effect, `alkstore purge QUEUE ID` runs the compensations",
        remedy: "its point of no return may have taken effect: requeue it to retry that step, unless \
                 a parent workflow has been rolled back or has moved on; if you are sure that the step had \
                 no effect, delete it to run the compensations",
    },
    Kind {
        leaves_debt: true,
        matches: |_, saga| saga == Some(DeadSaga::Requested),
        singular: "dead workflow owes compensations and has a cancellation request",
        plural: "dead workflows owe compensations and have a cancellation request",
        advice: "roll it back with `alkstore requeue QUEUE ID`, which doesn't call its handler",
        remedy: "requeue it, which rolls it back without calling its handler",
    },
    Kind {
        leaves_debt: true,
        matches: |_, saga| matches!(saga, Some(DeadSaga::RefusedSuccess { .. })),
        singular: "dead workflow returned `Ok` without a point of no return",
        plural: "dead workflows returned `Ok` without a point of no return",
        advice: "it may have done its work, but still owes: check that, and ask `alkstore why ID` how to finish it",
        remedy: "it may have done its work, but still owes: check that, and see the job's page for how to finish it",
    },
    Kind {
        leaves_debt: false,
        matches: |_, saga| saga == Some(DeadSaga::CancelledChild),
        singular: "dead child of a parent that was rolled back or is being cancelled",
        plural: "dead children of parents that were rolled back or are being cancelled",
        advice: "it could take effect after the compensations: delete it by id with `alkstore purge QUEUE ID`, unless it has clean-up to do",
        remedy: "it could take effect after the compensations: delete it, unless it has clean-up to do",
    },
    CALLED,
    Kind {
        leaves_debt: true,
        matches: |_, saga| saga == Some(DeadSaga::CalledChild { owes: true }),
        singular: "dead child of a workflow still owes compensations",
        plural: "dead children of workflows still owe compensations",
        ..CALLED
    },
    REFUSED,
    Kind {
        leaves_debt: true,
        matches: |job, saga| saga == Some(DeadSaga::Owing) && is_refused(job),
        singular: "dead workflow was stopped by a changed handler, and still owes compensations",
        plural: "dead workflows were stopped by a changed handler, and still owe compensations",
        ..REFUSED
    },
    Kind {
        leaves_debt: true,
        matches: |_, saga| saga == Some(DeadSaga::Owing),
        singular: "dead workflow still owes compensations",
        plural: "dead workflows still owe compensations",
        advice: "carry on with `alkstore requeue QUEUE ID`, or run the compensations with `alkstore purge QUEUE ID`; a failed step needs a restart instead",
        remedy: "requeue it to carry on, or delete it to run the compensations; a failed step needs a restart instead",
    },
    Kind {
        leaves_debt: true,
        matches: |job, _| job.compensates().is_some() && !sagas::is_rolled_back(job),
        singular: "dead compensation",
        plural: "dead compensations",
        advice: "an effect has not been undone: see the error with `alkstore job ID`, then retry \
                 with `alkstore requeue QUEUE ID`",
        remedy: "an effect has not been undone: look at the error, then requeue the job",
    },
    Kind {
        leaves_debt: false,
        matches: |_, saga| saga == Some(DeadSaga::RolledBack),
        singular: "dead workflow was rolled back",
        plural: "dead workflows were rolled back",
        advice: "it can't run again: see the error with `alkstore job ID`, then delete it with \
                 `alkstore purge QUEUE ID`",
        remedy: "it can't run again: look at the error, then delete it",
    },
];

#[derive(Default)]
pub(super) struct DeadSagas {
    pub(super) findings: Vec<Finding>,
    /// Whether the findings account for all of the queue's dead jobs.
    pub(super) covers_all: bool,
    /// The jobs with a cancellation request, which other findings must not advise running again.
    pub(super) cancelled: Vec<i64>,
}

pub(super) async fn examine(
    store: &BoxedStore,
    stats: &QueueStats,
    privacy: Privacy,
) -> Result<DeadSagas> {
    if stats.dead.at_least == 0 || !store.engine().has_runs() {
        return Ok(DeadSagas::default());
    }
    let name = label::from_stats(stats);
    let queue = label::queue(store, &name)?;
    let mut found: [(u64, Vec<NamedJob>); KINDS.len()] = Default::default();
    let mut has_others = false;
    let mut cancelled = Vec::new();
    let mut lookups = 0;
    let mut after = None;
    for _ in 0..MAX_BATCHES {
        let page = List::State(JobState::Dead)
            .batch(&queue, after, BATCH_JOBS)
            .await?;
        for job in &page.jobs {
            lookups += usize::from(DeadSaga::needs_query(&queue, job));
            let saga = if lookups <= MAX_DEAD_LOOKUPS {
                DeadSaga::read(&queue, job).await?
            } else {
                DeadSaga::of(job)
            };
            if matches!(saga, Some(DeadSaga::CancelledChild | DeadSaga::Requested)) {
                cancelled.push(job.id);
            }
            let Some(kind) = KINDS.iter().position(|kind| (kind.matches)(job, saga)) else {
                has_others = true;
                continue;
            };
            let (count, jobs) = &mut found[kind];
            *count += 1;
            if jobs.len() < MAX_NAMED {
                jobs.push(NamedJob::new(job, privacy));
            }
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let is_complete = after.is_none();
    let at_least = if is_complete && lookups <= MAX_DEAD_LOOKUPS {
        ""
    } else {
        "at least "
    };
    let mut findings = Vec::new();
    for (kind, (count, jobs)) in KINDS.iter().zip(found) {
        let what = match count {
            0 => continue,
            1 => kind.singular,
            _ => kind.plural,
        };
        findings.push(Finding {
            subject: format!("queue {name}"),
            finding: format!("{at_least}{count} {what}"),
            advice: kind.advice,
            remedy: Some(Remedy::jobs(kind.remedy, &name, "dead")),
            jobs,
            is_urgent: kind.leaves_debt,
            is_about_deaths: !kind.leaves_debt,
            ..Finding::default()
        });
    }
    let covers_all = is_complete && !has_others && !findings.is_empty();
    Ok(DeadSagas {
        findings,
        covers_all,
        cancelled,
    })
}

/// Reports the children that a queue's oldest compensations have long been waiting for.
pub(super) async fn awaited_children(
    store: &BoxedStore,
    stats: &QueueStats,
    now: i64,
    privacy: Privacy,
) -> Result<Option<Finding>> {
    if stats.waiting.at_least == 0 || !store.engine().has_runs() {
        return Ok(None);
    }
    let name = label::from_stats(stats);
    let queue = label::queue(store, &name)?;
    let age_s = |job: &Job| now.saturating_sub(job.created_at);
    let mut waiting = List::State(JobState::Waiting)
        .batch(&queue, None, BATCH_JOBS / 2)
        .await?
        .jobs;
    waiting.retain(|job| job.compensates().is_some() && age_s(job) >= LONG_WAIT_S);
    let mut children = Vec::new();
    for job in waiting.iter().take(MAX_WAITING_LOOKUPS) {
        children.extend(
            AwaitedChild::of(store, job)
                .await?
                .map(|child| (job, child)),
        );
        if children.len() == MAX_NAMED {
            break;
        }
    }
    let Some((first, child)) = children.first() else {
        return Ok(None);
    };
    let mut finding = format!(
        "job {} has waited {} for a child in {}",
        first.id,
        duration(age_s(first)),
        child.job.queue
    );
    if let Some(failing) = &child.failing {
        finding += &format!(
            ", which is failing: {}",
            truncate(privacy.text(&failing.error), 200)
        );
    }
    let (advice, remedy) = if children.iter().all(|(_, child)| child.may_be_deleted) {
        (
            "an effect has not been undone: let the child finish, or delete it with `alkstore cancel QUEUE ID` if it has no clean-up to do",
            "an effect has not been undone: let the child finish, or delete it if it has no clean-up to do",
        )
    } else {
        (
            "an effect has not been undone: ask `alkstore why ID` what is holding up the child",
            "an effect has not been undone: find out what is holding up the child",
        )
    };
    Ok(Some(Finding {
        subject: format!("compensation in {name}"),
        finding,
        advice,
        queue: Some(child.job.queue.clone()),
        remedy: Some(Remedy::job(remedy, child.job.id)),
        is_urgent: true,
        jobs: children
            .iter()
            .map(|(_, child)| NamedJob::new(&child.job, privacy))
            .collect(),
        ..Finding::default()
    }))
}
