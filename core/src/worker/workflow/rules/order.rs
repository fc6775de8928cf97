//! Moving the failures of an `all` behind their siblings.
//!
//! A restart forgets a step and all later ones. A step gets its number when its first try fails, so
//! a restart from it would repeat every sibling that has succeeded since. Each branch keeps its own
//! order here, so other timing could have produced the new history.

use std::collections::{HashMap, HashSet};

use crate::engine::{Step, StepKind};

/// The position of the branch that has called each step, by the step's name.
pub(crate) type BranchPositions = HashMap<String, usize>;

/// Where a step belongs. The derived ordering is the new order.
#[derive(PartialEq, Eq, PartialOrd, Ord, Clone, Copy)]
enum Rank {
    BeforeFailure,
    /// A failure that the branch at this position has handled, or a step after it.
    Recovery(usize),
    /// A failure that is this branch's last step.
    FinalFailure(usize),
}

/// Takes a workflow's steps from the `all`'s first one on, and returns those whose number changes.
/// There are none if a failure is followed by an unfinished step, or by one outside these branches.
pub(crate) fn renumbered(steps: Vec<Step>, positions: &BranchPositions) -> Vec<Step> {
    let position_of = |step: &Step| step.ended_at.and(positions.get(&step.name).copied());
    let movable = (steps.into_iter())
        .skip_while(|step| step.kind != StepKind::Failed || position_of(step).is_none())
        // An earlier restart can leave compensations anywhere.
        .filter(|step| step.kind != StepKind::Compensation)
        .map(|step| Some((position_of(&step)?, step)));
    let movable = movable.collect::<Option<Vec<_>>>().unwrap_or_default();
    let numbers = Vec::from_iter(movable.iter().map(|(_, step)| step.number));
    let last_numbers: HashMap<_, _> = movable
        .iter()
        .map(|(position, step)| (*position, step.number))
        .collect();

    let mut failed_branches = HashSet::new();
    let mut ranked = Vec::from_iter(movable.into_iter().map(|(position, step)| {
        let has_failed = step.kind == StepKind::Failed;
        failed_branches.extend(has_failed.then_some(position));
        let rank = if has_failed && last_numbers[&position] == step.number {
            Rank::FinalFailure(position)
        } else if failed_branches.contains(&position) {
            Rank::Recovery(position)
        } else {
            Rank::BeforeFailure
        };
        (rank, step)
    }));
    ranked.sort_by_key(|(rank, _)| *rank);
    (ranked.into_iter().zip(numbers))
        .filter(|((_, step), number)| step.number != *number)
        .map(|((_, step), number)| Step { number, ..step })
        .collect()
}
