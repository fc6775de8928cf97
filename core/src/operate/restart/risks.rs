//! The ways in which a restart can do harm beyond repeating its steps.

use super::stored_failure::{last_results, names_any, names_other_step};
use crate::engine::{
    EXPIRED, Engine, Job, JobError, JobState, MemberEnd, RunFilter, Scope, Step, StepKind,
};
use crate::error::Result;
use crate::options::QueueOpts;
use crate::runtime::yield_between_chunks;
use crate::store::Store;

/// Something to check before a restart. We can't tell what a step does, so it may be harmless.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestartRisk {
    /// The restart forgets a failure or timeout and the steps after it, but keeps earlier steps.
    ///
    /// Suppose a workflow ran "debit", failed at "pay out" and ran "refund". After a restart from
    /// "pay out", it would pay out money that it has refunded.
    ///
    /// If a step has failed in a branch of [`all`](crate::worker::Attempt::all), every restart that repeats a
    /// successful step has this risk.
    #[error(
        "step {step:?} failed or timed out, and later steps may have undone earlier ones; make sure \
         that every step that was undone will run again"
    )]
    Compensation {
        /// The name of the step that failed or timed out.
        step: String,
    },
    /// A forgotten join has dead children, which stay in their queue.
    #[error(
        "step {step:?} has dead children, such as job {job}; check what they did, and purge them \
         so that nobody requeues them and repeats the new children's work"
    )]
    DeadChild {
        /// The join's name.
        step: String,
        /// The first dead child's id.
        job: i64,
    },
    /// The restart repeats steps that later ones may have undone, and they keep their keys.
    ///
    /// Suppose a workflow ran "debit", failed at "pay out" and ran "refund". After a restart from
    /// "debit", the provider would ignore the repeated key, and the workflow would pay out money that it
    /// has refunded.
    #[error(
        "step {step:?} failed or timed out, and later steps may have undone earlier ones; a provider \
         ignores a repeated key, so start a new workflow instead"
    )]
    ReusedKeys {
        /// The name of the step that failed or timed out.
        step: String,
    },
    /// After a failure or timeout, the workflow may have died in a step that isn't stored. That step may have undone
    /// earlier ones, although its replies were lost.
    #[error(
        "the workflow may have died in a step after {step:?} had failed or timed out; check whether that step has \
         undone earlier ones"
    )]
    UnsavedStep {
        /// The name of the step that failed or timed out.
        step: String,
    },
    /// A forgotten join has a child that died, and has since been requeued or purged. It may have done
    /// the work that a new child would repeat.
    #[error(
        "step {step:?} had a dead child, job {job}, which may have been requeued; check whether it has done its work"
    )]
    RequeuedChild {
        /// The join's name.
        step: String,
        /// The child's original id.
        job: i64,
    },
    /// The workflow owes, and the restart repeats a step.
    ///
    /// Compensations are kept as they were stored, and each runs only once. So a repeat with a new
    /// effect, such as a second payment with a new id, would never be undone.
    #[error(
        "step {step:?} runs again, but the stored compensations stay as they are; make sure that it has \
         no new effect, or purge the workflow and start a new one"
    )]
    KeptCompensations {
        /// The name of the first step that is repeated.
        step: String,
    },
    /// The workflow owes, and the restart repeats a wait for a signal that came before a compensation.
    ///
    /// Suppose the signal said 9000, and the workflow stored a refund of that amount. If you replace the
    /// signal with 90, the worker refuses the handler, and a rollback still refunds 9000.
    #[error(
        "the compensations that were stored after the signal {step:?} stay as they are; if they depend on its \
         value, don't replace the signal, but purge the workflow and start a new one"
    )]
    ReplacedSignal {
        /// The signal's name.
        step: String,
    },
}

pub(super) fn has_effects(step: &Step) -> bool {
    matches!(step.kind, StepKind::Step | StepKind::Join)
}

/// Returns the risk that the handler's own code has undone some steps.
pub(crate) fn compensation(dead: &Job, kept: &[Step], forgotten: &[Step]) -> Option<RestartRisk> {
    // A branch's steps can be stored after a sibling's failure, so the order doesn't show what a clean-up has undone.
    let in_branch = |step: &&Step| step.failed_branch().is_some();
    if let Some(failed) = kept.iter().chain(forgotten).find(in_branch)
        && forgotten.iter().any(has_effects)
    {
        let step = failed.name.clone();
        return Some(RestartRisk::Compensation { step });
    }
    let keeps_effects = kept.iter().any(has_effects);
    let position = forgotten.iter().position(Step::was_unsuccessful)?;
    let (before, after) = (&forgotten[..position], &forgotten[position + 1..]);
    let step = forgotten[position].name.clone();
    let repeats_effects = before.iter().any(has_effects);
    if !after.iter().any(has_effects) {
        let failures = match last_results(forgotten) {
            last if last.len() == 1 + after.len() => last,
            _ => &forgotten[position..=position],
        };
        let may_have_undone = (keeps_effects || repeats_effects) && !died_of(dead, kept, failures);
        may_have_undone.then_some(RestartRisk::UnsavedStep { step })
    } else if keeps_effects {
        Some(RestartRisk::Compensation { step })
    } else {
        repeats_effects.then_some(RestartRisk::ReusedKeys { step })
    }
}

/// Returns the risk that a saga repeats an effect which its compensations don't cover.
pub(super) fn kept_compensations(dead: &Job, forgotten: &[Step]) -> Option<RestartRisk> {
    let repeated = forgotten.iter().find(|step| has_effects(step));
    let step = repeated.filter(|_| dead.phase().owes())?.name.clone();
    Some(RestartRisk::KeptCompensations { step })
}

/// Returns the risk that a compensation was built from a signal whose wait the restart forgets. `steps` are all of the
/// workflow's steps, and `first` is the position of the first that is forgotten.
pub(super) fn replaced_signal(dead: &Job, steps: &[Step], first: usize) -> Option<RestartRisk> {
    let signal = steps[first..]
        .iter()
        .find(|step| step.kind == StepKind::Signal)?;
    // After an earlier restart, the repeated wait is stored behind the compensations that used its first value. Such a
    // compensation has lost steps before it, so its number is higher than its position.
    let may_follow = |(position, step): (i64, &Step)| {
        step.kind == StepKind::Compensation
            && (step.number > signal.number || step.number > position)
    };
    let step = signal.name.clone();
    (dead.phase().owes() && (1..).zip(steps).any(may_follow))
        .then_some(RestartRisk::ReplacedSignal { step })
}

/// Returns whether the job's recorded errors show no attempt at another step since the first of `failures` ended.
pub(super) fn died_of(dead: &Job, kept: &[Step], failures: &[Step]) -> bool {
    let is_of_other_step =
        |error: &str| error == JobError::LEASE_EXPIRED || names_other_step(error, failures);
    let first_end = failures.iter().filter_map(|step| step.ended_at).min();
    // A sibling may have gone on failing, before it succeeded and was moved in front of the failures.
    let has_siblings = failures.iter().any(|step| step.failed_branch().is_some());
    let is_of_sibling =
        |error: &str| has_siblings && names_any(error, kept) && !names_other_step(error, kept);
    let mut since = (dead.errors.iter())
        .filter(|error| Some(error.at) >= first_end && !is_of_sibling(&error.message));
    let last = dead.last_error.as_deref().unwrap_or_default();
    let was_cut_off = dead.has_lapsed() || last == EXPIRED || last.starts_with("timed out");
    // A step can panic, and the handler can reword its error. Either way, it uses up the attempts.
    let was_retried = dead.state != JobState::Dead || dead.attempts >= dead.max_attempts;
    let is_unexplained = was_retried && !names_any(last, failures);
    !was_cut_off
        && !is_unexplained
        && !is_of_other_step(last)
        && !since.any(|error| is_of_other_step(&error.message))
}

/// What is left of a join's children.
pub(super) enum Children {
    Live,
    Dead {
        first: i64,
    },
    /// None is live or dead now, but this one died.
    Requeued {
        first: i64,
    },
    Gone,
}

/// Returns whether a child that has ended may still be running. A saga's compensations wait for such a child,
/// but only while its join is stored.
pub(crate) async fn has_cut_off_child<E: Engine>(store: &Store<E>, fan_in: i64) -> Result<bool> {
    let cut_off = RunFilter::CutOffMembers { fan_in };
    let cut_off = store
        .engine_if_open()?
        .find_runs(Scope::AutoCommit, cut_off);
    Ok(!cut_off.await?.is_empty())
}

/// Returns whether a join has a child that is live, even after a requeue.
pub(crate) async fn has_live_child<E: Engine>(store: &Store<E>, fan_in: i64) -> Result<bool> {
    Ok(matches!(children(store, fan_in).await?, Children::Live))
}

pub(super) async fn children<E: Engine>(store: &Store<E>, id: i64) -> Result<Children> {
    let fan_in = match store.fan_in(id).await? {
        Some(fan_in) if !fan_in.is_over() => return Ok(Children::Live),
        Some(fan_in) if fan_in.dead + fan_in.expired > 0 => fan_in,
        _ => return Ok(Children::Gone),
    };
    let queue = store.queue(&fan_in.member_queue, QueueOpts::default())?;
    let mut first_dead = None;
    let mut first_gone = None;
    let mut after = 0;
    loop {
        let page = store.ended_members(id, after, usize::MAX).await?;
        if page.is_empty() {
            return Ok(match (first_dead, first_gone) {
                (Some(first), _) => Children::Dead { first },
                (None, Some(first)) => Children::Requeued { first },
                (None, None) => Children::Gone,
            });
        }
        for child in page {
            after = child.id;
            if matches!(child.end, MemberEnd::Dead | MemberEnd::Expired) {
                match queue.workflow(child.id).get().await? {
                    Some(job) if job.state == JobState::Dead => {
                        first_dead = first_dead.or(Some(job.id))
                    }
                    // A requeued child has left the fan-in, but is still doing its work.
                    Some(job) if !job.state.is_kept() => return Ok(Children::Live),
                    _ => first_gone = first_gone.or(Some(child.id)),
                }
            }
        }
        yield_between_chunks().await;
    }
}
