//! A sample of the jobs that a workflow's joins have sent.

use std::collections::BTreeMap;

use alkstore::engine::Operate as _;
use alkstore::{BoxedStore, FanIn, Job, JobState, MemberEnd, Step, StepKind};
use serde::Serialize;

use crate::outages::Failing;
use crate::workflows::Workflow;
use crate::{Result, jobs, label, sagas};

/// Each join costs a few queries, so only this many of the latest are read.
const MAX_JOINS: usize = 10;
/// The most live children, and the most finished ones, to list for each join.
const MAX_LISTED: u8 = 20;
/// How many finished children are searched for failures, which are listed first.
const MAX_EXAMINED: usize = 1000;

#[derive(Serialize)]
pub struct Join {
    pub step: String,
    pub fan_in: FanIn,
    pub children: Vec<Child>,
}

#[derive(Serialize)]
pub struct Child {
    pub id: i64,
    /// How the child finished, or `None` if it is live.
    pub end: Option<MemberEnd>,
    /// For a child that died, whether it has since been requeued or deleted.
    #[serde(skip)]
    note: Option<String>,
}

impl Child {
    pub fn state(&self) -> String {
        let state = self.end.map_or("live", MemberEnd::name);
        match &self.note {
            Some(note) => format!("{state} for this join; {note}"),
            None => state.to_owned(),
        }
    }
}

pub async fn of(store: &BoxedStore, workflow: &Workflow) -> Result<Vec<Join>> {
    let mut joins = Vec::new();
    for (step, id) in latest_joins(&workflow.steps) {
        let Some(fan_in) = store.fan_in(id).await? else {
            continue;
        };
        let live = store
            .engine()
            .list_live_members(id, MAX_LISTED.into())
            .await?;
        let mut ended = store.ended_members(id, 0, MAX_EXAMINED).await?;
        ended.sort_by_key(|child| child.end == MemberEnd::Done);
        ended.truncate(MAX_LISTED.into());
        let mut children = Vec::from_iter(live.into_iter().map(|id| Child {
            id,
            end: None,
            note: None,
        }));
        let queue = label::from_stored(&fan_in.member_queue);
        for child in ended {
            let note = match child.end {
                MemberEnd::Dead | MemberEnd::Expired => {
                    since_death(store, &queue, child.id).await?
                }
                _ => None,
            };
            children.push(Child {
                id: child.id,
                end: Some(child.end),
                note,
            });
        }
        joins.push(Join {
            step: step.name.clone(),
            fan_in,
            children,
        });
    }
    Ok(joins)
}

/// Returns the children of the latest joins that have only one, as a `call` does, by step number.
pub(crate) async fn only_children(
    store: &BoxedStore,
    steps: &[Step],
) -> Result<BTreeMap<i64, i64>> {
    let mut children = BTreeMap::new();
    for (step, id) in latest_joins(steps) {
        let fan_in = store.fan_in(id).await?;
        if fan_in.is_none_or(|fan_in| fan_in.members != 1) {
            continue;
        }
        let mut child = store.engine().list_live_members(id, 1).await?.pop();
        if child.is_none() {
            child = store
                .ended_members(id, 0, 1)
                .await?
                .pop()
                .map(|ended| ended.id);
        }
        children.extend(child.map(|child| (step.number, child)));
    }
    Ok(children)
}

/// Returns the latest joins in order, each with its fan-in's id.
fn latest_joins(steps: &[Step]) -> Vec<(&Step, i64)> {
    let mut joins = Vec::from_iter(steps.iter().filter_map(|step| Some((step, step.fan_in?))));
    joins.split_off(joins.len().saturating_sub(MAX_JOINS))
}

/// Says what became of a dead child. A join keeps the first outcome, whatever happens later.
async fn since_death(store: &BoxedStore, queue: &str, id: i64) -> Result<Option<String>> {
    Ok(match jobs::find::by_id(store, Some(queue), id).await? {
        Some(job) if job.id == id => None,
        Some(job) => Some(format!("requeued as job {}, now {}", job.id, job.state)),
        None => Some("since deleted, or requeued and finished".to_owned()),
    })
}

/// The first live child that a compensation is waiting for.
pub(crate) struct AwaitedChild {
    /// Its `queue` is a label.
    pub(crate) job: Job,
    pub(crate) failing: Option<Failing>,
    /// Whether it is failing in work that the rollback has made pointless, rather than in a clean-up or after its pivot.
    pub(crate) may_be_deleted: bool,
    /// The first live children, including this one.
    pub(crate) unfinished: Vec<i64>,
}

impl AwaitedChild {
    /// Returns `None` unless `job` is a compensation that is waiting for children.
    pub(crate) async fn of(store: &BoxedStore, job: &Job) -> Result<Option<Self>> {
        let (JobState::Waiting, Some(fan_in), Some(_)) = (job.state, job.fan_in, job.compensates())
        else {
            return Ok(None);
        };
        let unfinished = store
            .engine()
            .list_live_members(fan_in, MAX_LISTED.into())
            .await?;
        let Some(&first) = unfinished.first() else {
            return Ok(None);
        };
        let member = jobs::find::by_id(store, None, first).await?;
        let Some(child) = member.filter(|member| member.compensates() != job.compensates()) else {
            return Ok(None);
        };
        let wait = store
            .waits(std::slice::from_ref(&child))
            .await?
            .pop()
            .flatten();
        let failing = Failing::of(&child, wait.as_ref());
        let outline = sagas::outline(store, &child).await?;
        let must_finish = outline
            .iter()
            .any(|step| matches!(step.kind, StepKind::Cancelled | StepKind::Pivot));
        let may_be_deleted = failing.is_some() && !sagas::owes(&child) && !must_finish;
        Ok(Some(Self {
            job: child,
            failing,
            may_be_deleted,
            unfinished,
        }))
    }
}
