//! The ways in which a restart can do harm beyond repeating its steps.

use serde::de::IgnoredAny;

use crate::engine::{Engine, FanIn, JobState, MemberEnd, Step, StepKind};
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
}

pub(super) fn has_effects(step: &Step) -> bool {
    matches!(step.kind, StepKind::Step | StepKind::Join)
}

pub(super) fn compensation(forgotten: &[Step]) -> Option<RestartRisk> {
    let mut steps = forgotten.iter();
    let step = steps.find(|step| was_unsuccessful(step))?.name.clone();
    steps
        .any(has_effects)
        .then_some(RestartRisk::Compensation { step })
}

fn was_unsuccessful(step: &Step) -> bool {
    match step.kind {
        StepKind::Failed => true,
        StepKind::Signal => step.value.is_none(),
        // A `join` stores its counts, and a `call` its result.
        StepKind::Join => match step.value_as::<FanIn>() {
            Ok(Some(counts)) => counts.done < counts.members,
            _ => !matches!(
                step.value_as::<Result<IgnoredAny, IgnoredAny>>(),
                Ok(Some(Ok(_)))
            ),
        },
        _ => false,
    }
}

/// What is left of a join's children.
pub(super) enum Children {
    Live,
    Dead { first: i64 },
    Gone,
}

pub(super) async fn children<E: Engine>(store: &Store<E>, id: i64) -> Result<Children> {
    let fan_in = match store.fan_in(id).await? {
        Some(fan_in) if !fan_in.is_over() => return Ok(Children::Live),
        Some(fan_in) if fan_in.dead + fan_in.expired > 0 => fan_in,
        _ => return Ok(Children::Gone),
    };
    let queue = store.queue(&fan_in.member_queue, QueueOpts::default())?;
    let mut first_dead = None;
    let mut after = 0;
    loop {
        let page = store.ended_members(id, after, usize::MAX).await?;
        if page.is_empty() {
            return Ok(first_dead.map_or(Children::Gone, |first| Children::Dead { first }));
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
                    _ => {}
                }
            }
        }
        yield_between_chunks().await;
    }
}
