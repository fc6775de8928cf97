//! Passing a cancellation request on to a workflow's children.
//!
//! A dead child gets the request too, because someone may requeue it. So do the children that a child
//! is waiting for, because that child may be paused, dead or behind a backlog.

use super::rules::Phase;
use crate::engine::{
    CancelOutcome, CancelTarget, Engine, FanIn, MemberEnd, RunFilter, Scope, Step, StepKind,
};
use crate::error::Result;

/// Ended members per query.
const PAGE: i64 = 1000;

/// What a forwarded request has reached.
#[derive(Default)]
pub(crate) struct Reached {
    /// The queues to wake.
    pub(crate) queues: Vec<String>,
    /// The workflow ids of the live children that have left their join by dying and being requeued.
    pub(super) requeued: Vec<i64>,
}

/// Returns the joins whose children may be live, or dead and so able to run again.
pub(crate) fn unsettled_joins(steps: &[Step]) -> impl Iterator<Item = i64> {
    let is_settled = |step: &Step| {
        step.kind == StepKind::Join && step.ended_at.is_some() && !step.was_unsuccessful()
    };
    (steps.iter().filter(move |step| !is_settled(step))).filter_map(|step| step.fan_in)
}

/// Returns whether a request can still cancel a workflow with this
/// [outline](crate::engine::Workflows::outline_run).
pub(crate) fn hears_requests(outline: &[Step]) -> bool {
    let has = |kind| outline.iter().any(|step| step.kind == kind);
    Phase::of(None, has(StepKind::Pivot)).hears_requests() && !has(StepKind::Cancelled)
}

/// Returns the joins that a workflow is waiting for, if a request would end that wait. A dead workflow
/// won't pass the request on to its other children by itself, so their joins are included.
pub(crate) async fn awaited_joins<E: Engine>(
    engine: &E,
    scope: Scope<'_, E::Conn>,
    run_id: i64,
    is_dead: bool,
) -> Result<Vec<i64>> {
    let mut outline = engine.outline_run(scope, run_id).await?;
    if !hears_requests(&outline) {
        outline.clear();
    }
    outline.retain(|step| is_dead || step.ended_at.is_none());
    Ok(unsettled_joins(&outline).collect())
}

/// Whether to keep dead children from being requeued until the commit. Otherwise one could start
/// without seeing the request, and without being [reported](Reached::requeued).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadChildren {
    Lock,
    LeaveUnlocked,
}

/// Requests the cancellation of the children of these joins.
pub(crate) async fn forward_request<E: Engine>(
    engine: &E,
    mut scope: Scope<'_, E::Conn>,
    joins: &[i64],
    dead_children: DeadChildren,
) -> Result<Reached> {
    let mut reached = Reached::default();
    let mut open = joins.to_vec();
    while let Some(id) = open.pop() {
        let Some(mut fan_in) = engine.find_fan_in(scope.reborrow(), id).await? else {
            continue;
        };
        let queue = &fan_in.member_queue.clone();
        let mut children = Vec::new();
        if !fan_in.is_over() {
            let members = CancelTarget::Members { queue, fan_in: id };
            engine.request_cancel(scope.reborrow(), members).await?;
            let begun = RunFilter::BegunMembers { fan_in: id };
            let live = engine.find_runs(scope.reborrow(), begun).await?;
            children.extend(live.into_iter().map(|child| (child, false)));
            // A child that has died since the first read got no request.
            fan_in = (engine.find_fan_in(scope.reborrow(), id).await?).unwrap_or(fan_in);
        }
        for child in dead_members(engine, scope.reborrow(), &fan_in).await? {
            if dead_children == DeadChildren::Lock {
                engine.lock_run(scope.reborrow(), queue, child).await?;
            }
            let target = CancelTarget::Run { queue, id: child };
            let outcome = engine.request_cancel(scope.reborrow(), target).await?;
            match outcome {
                CancelOutcome::Cancelled | CancelOutcome::NotFound => continue,
                CancelOutcome::Requested if joins.contains(&id) => reached.requeued.push(child),
                _ => {}
            }
            children.push((child, outcome == CancelOutcome::Dead));
        }
        for (child, is_dead) in children {
            open.extend(awaited_joins(engine, scope.reborrow(), child, is_dead).await?);
        }
        reached.queues.push(fan_in.member_queue);
    }
    Ok(reached)
}

async fn dead_members<E: Engine>(
    engine: &E,
    mut scope: Scope<'_, E::Conn>,
    fan_in: &FanIn,
) -> Result<Vec<i64>> {
    let mut dead = Vec::new();
    let mut after = 0;
    if fan_in.dead + fan_in.expired == 0 {
        return Ok(dead);
    }
    loop {
        let page = engine.list_ended_members(scope.reborrow(), fan_in.id, after, PAGE);
        let page = page.await?;
        let Some(last) = page.last() else { break };
        after = last.id;
        let died =
            (page.iter()).filter(|child| matches!(child.end, MemberEnd::Dead | MemberEnd::Expired));
        dead.extend(died.map(|child| child.id));
    }
    Ok(dead)
}
