//! A sample of the jobs that a workflow's joins have sent.

use std::collections::{BTreeMap, HashSet};

use alkstore::engine::{FanIns as _, Workflows as _};
use alkstore::{BoxedStore, EndedMember, FanIn, Job, JobState, MemberEnd, Step, StepKind};
use serde::Serialize;

use crate::outages::Failing;
use crate::workflows::Workflow;
use crate::{Result, jobs, label, sagas};

/// Each join costs a few queries, so only this many of the latest are read.
pub const MAX_JOINS: usize = 10;
/// The most live children, and the most finished ones, to list for each join.
const MAX_LISTED: u8 = 20;
/// How many finished children are searched for failures, which are listed first.
const MAX_EXAMINED: usize = 1000;
/// How much of a child's output, error or payload is kept in memory.
const MAX_VALUE_BYTES: usize = 4000;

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
    /// The start of its output, or of its error.
    #[serde(skip)]
    pub result: Excerpt,
    /// The start of its payload, which is only kept if it didn't succeed.
    #[serde(skip)]
    pub payload: Excerpt,
    /// Whether it is known to have been deleted.
    #[serde(skip)]
    pub is_gone: bool,
}

/// The start of a value that has `len` bytes.
#[derive(Default)]
pub struct Excerpt {
    pub start: Vec<u8>,
    pub len: usize,
}

impl Excerpt {
    pub fn of(value: &[u8]) -> Self {
        Self {
            start: value[..value.len().min(MAX_VALUE_BYTES)].to_vec(),
            len: value.len(),
        }
    }
}

pub fn result_of(member: &EndedMember) -> &[u8] {
    let error = member.error.as_deref().map(str::as_bytes);
    member.output.as_deref().or(error).unwrap_or_default()
}

impl Child {
    fn live(id: i64) -> Self {
        Self {
            id,
            end: None,
            note: None,
            result: Excerpt::default(),
            payload: Excerpt::default(),
            is_gone: false,
        }
    }

    fn ended(member: &EndedMember) -> Self {
        Self {
            end: Some(member.end),
            result: Excerpt::of(result_of(member)),
            payload: Excerpt::of(member.payload.as_deref().unwrap_or_default()),
            ..Self::live(member.id)
        }
    }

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
    for (step, _) in latest_joins(&workflow.steps) {
        joins.extend(of_step(store, step).await?);
    }
    Ok(joins)
}

/// Returns `None` unless the step is a join whose children are still known.
pub async fn of_step(store: &BoxedStore, step: &Step) -> Result<Option<Join>> {
    let Some(id) = step.fan_in else {
        return Ok(None);
    };
    let Some(fan_in) = store.fan_in(id).await? else {
        return Ok(None);
    };
    let live = store
        .engine()
        .list_live_members(id, MAX_LISTED.into())
        .await?;
    let mut children = Vec::from_iter(live.into_iter().map(Child::live));
    let queue = label::from_stored(&fan_in.member_queue);
    let keeps_jobs = label::queue(store, &queue)?
        .policy()
        .await?
        .keep_done_s
        .is_some();
    for mut child in ended(store, &fan_in).await? {
        let has_died = matches!(child.end, Some(MemberEnd::Dead | MemberEnd::Expired));
        let job = if has_died || keeps_jobs {
            jobs::find::by_id(store, Some(&queue), child.id).await?
        } else {
            None
        };
        child.is_gone = job.is_none();
        child.note = since_death(child.id, job.as_ref()).filter(|_| has_died);
        children.push(child);
    }
    Ok(Some(Join {
        step: step.name.clone(),
        fan_in,
        children,
    }))
}

/// Lists a fan-in's first failures, and then its first successes.
async fn ended(store: &BoxedStore, fan_in: &FanIn) -> Result<Vec<Child>> {
    /// Small, because each member comes with its whole output.
    const PAGE_SIZE: usize = 40;
    let failures = usize::try_from(fan_in.ended() - fan_in.done)?.min(MAX_LISTED.into());
    let (mut failed, mut done, mut after) = (Vec::new(), Vec::new(), 0);
    for _ in 0..MAX_EXAMINED / PAGE_SIZE {
        let page = store.ended_members(fan_in.id, after, PAGE_SIZE).await?;
        for member in &page {
            after = member.id;
            let list = if member.end == MemberEnd::Done {
                &mut done
            } else {
                &mut failed
            };
            list.extend((list.len() < MAX_LISTED.into()).then(|| Child::ended(member)));
        }
        if page.len() < PAGE_SIZE || failed.len() >= failures {
            break;
        }
    }
    Ok(failed
        .into_iter()
        .chain(done)
        .take(MAX_LISTED.into())
        .collect())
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

/// Returns the labels of the queues to which workflows have sent children. A dead child doesn't
/// name its parent, so this only knows the workflows that are still stored.
pub(crate) async fn queues(store: &BoxedStore) -> Result<HashSet<String>> {
    if !store.engine().has_fan_ins() {
        return Ok(HashSet::new());
    }
    let fan_ins =
        crate::fan_ins::oldest_by_queue(store, 1, |fan_in| fan_in.run_id.is_some()).await?;
    let labels = fan_ins
        .iter()
        .map(|fan_in| label::from_stored(&fan_in.member_queue));
    Ok(labels.collect())
}

/// Returns the latest joins in order, each with its fan-in's id.
fn latest_joins(steps: &[Step]) -> Vec<(&Step, i64)> {
    let mut joins = Vec::from_iter(steps.iter().filter_map(|step| Some((step, step.fan_in?))));
    joins.split_off(joins.len().saturating_sub(MAX_JOINS))
}

/// Says what became of a dead child. A join keeps the first outcome, whatever happens later.
fn since_death(id: i64, job: Option<&Job>) -> Option<String> {
    match job {
        Some(job) if job.id == id => None,
        Some(job) => Some(format!("requeued as job {}, now {}", job.id, job.state)),
        None => Some("since deleted, or requeued and finished".to_owned()),
    }
}

/// The first live child that a compensation is waiting for.
pub(crate) struct AwaitedChild {
    /// Its `queue` is a label.
    pub(crate) job: Job,
    pub(crate) failing: Option<Failing>,
    /// Whether it is failing in work that the rollback has made pointless, rather than in a
    /// clean-up or after its pivot.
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
        let wait = crate::outages::waits(store, std::slice::from_ref(&child))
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
