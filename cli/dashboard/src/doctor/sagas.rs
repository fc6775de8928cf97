//! Reports dead sagas and dead compensations, which need different advice from other dead jobs.

use alkstore::engine::Queues as _;
use alkstore::{BoxedStore, Job, QueueStats, SagaState};

use super::{Finding, MAX_NAMED, NamedJob, Remedy};
use crate::privacy::Privacy;
use crate::{Result, label, sagas};

/// A kind of dead job.
struct Kind {
    matches: fn(&Job) -> bool,
    singular: &'static str,
    plural: &'static str,
    advice: &'static str,
    remedy: &'static str,
}

const KINDS: [Kind; 4] = [
    Kind {
        matches: sagas::is_in_doubt,
        singular: "dead workflow is in doubt",
        plural: "dead workflows are in doubt",
        advice: "its point of no return may have taken effect: retry that step with `alkstore \
                 requeue`, unless a parent workflow has been rolled back meanwhile; if you are sure \
                 that the step had no effect, `alkstore purge` runs the compensations",
        remedy: "its point of no return may have taken effect: requeue it to retry that step, unless \
                 a parent workflow has been rolled back meanwhile; if you are sure that the step had \
                 no effect, delete it to run the compensations",
    },
    Kind {
        matches: |job| job.saga_state() == Some(SagaState::Owing),
        singular: "dead workflow still owes compensations",
        plural: "dead workflows still owe compensations",
        advice: "carry on with `alkstore requeue`, or run the compensations with `alkstore purge`",
        remedy: "requeue it to carry on, or delete it to run the compensations",
    },
    Kind {
        matches: |job| job.compensates().is_some() && !sagas::is_rolled_back(job),
        singular: "dead compensation",
        plural: "dead compensations",
        advice: "an effect has not been undone: see the error with `alkstore job`, then retry \
                 with `alkstore requeue`",
        remedy: "an effect has not been undone: look at the error, then requeue the job",
    },
    Kind {
        matches: sagas::is_rolled_back,
        singular: "dead workflow was rolled back",
        plural: "dead workflows were rolled back",
        advice: "it can't run again: see the error with `alkstore job`, then delete it with \
                 `alkstore purge`",
        remedy: "it can't run again: look at the error, then delete it",
    },
];

/// Returns the findings for a queue, and whether they account for all of its dead jobs.
pub(super) async fn examine(
    store: &BoxedStore,
    stats: &QueueStats,
    privacy: Privacy,
) -> Result<(Vec<Finding>, bool)> {
    if stats.dead.at_least == 0 || !store.engine().has_sagas() {
        return Ok((Vec::new(), false));
    }
    let name = label::from_stats(stats);
    let queue = label::queue(store, &name)?;
    let mut found: [(u64, Vec<NamedJob>); KINDS.len()] = Default::default();
    let mut has_others = false;
    let is_complete = sagas::scan_dead(&queue, sagas::QUICK_SCAN_BATCHES, |job| {
        match KINDS.iter().position(|kind| (kind.matches)(job)) {
            Some(kind) => {
                let (count, jobs) = &mut found[kind];
                *count += 1;
                if jobs.len() < MAX_NAMED {
                    jobs.push(NamedJob::new(job, privacy));
                }
            }
            None => has_others = true,
        }
        true
    })
    .await?;
    let at_least = if is_complete { "" } else { "at least " };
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
            ..Finding::default()
        });
    }
    let covers_all = is_complete && !has_others && !findings.is_empty();
    Ok((findings, covers_all))
}
