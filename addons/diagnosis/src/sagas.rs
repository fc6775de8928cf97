//! Describing sagas, and what deleting or requeuing them would do.

use alkstore::engine::{Scope, Workflows as _};
use alkstore::{BoxedEngine, BoxedStore, FanIn, Job, JobState, Queue, SagaState, Step, StepKind};
use serde::{Deserialize, Serialize};

use crate::label;
use crate::output::truncate;

/// Why a cancel has left a workflow alone.
pub const SPARED: &str = "A workflow that is in doubt can't be cancelled, because its point of no return may have \
     taken effect. Let it finish. If it dies, check that step, and then requeue or purge it.";
const SPARED_COMPENSATION: &str = "A compensation can't be cancelled before its turn, because the next one would start \
     too early. Request its cancellation instead.";

/// A summary names at most this many compensations. The timeline has the others.
const MAX_NAMED: usize = 5;

/// The value of a compensation's step.
#[derive(Default, Deserialize)]
pub struct Compensation {
    queue: String,
    pub payload: String,
}

impl Compensation {
    pub fn of(step: &Step) -> Self {
        step.value_as().ok().flatten().unwrap_or_default()
    }

    pub fn queue_label(&self) -> String {
        label::from_stored(&self.queue)
    }
}

/// A job's part in a saga.
#[derive(Default, Serialize)]
pub struct Saga {
    #[serde(rename = "saga_state", skip_serializing_if = "Option::is_none")]
    state: Option<&'static str>,
    /// In the order in which they would run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    owes: Vec<Owed>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compensates: Option<i64>,
}

#[derive(Serialize)]
struct Owed {
    name: String,
    queue: String,
}

impl Saga {
    pub fn new(job: &Job, steps: &[Step]) -> Self {
        let owed = (steps.iter().rev())
            .filter(|step| step.kind == StepKind::Compensation && owes(job))
            .map(|step| Owed {
                name: step.name.clone(),
                queue: Compensation::of(step).queue_label(),
            });
        Self {
            state: job.saga_state().map(|state| match state {
                SagaState::InDoubt => "in_doubt",
                SagaState::RolledBack => "rolled_back",
                _ => "owing",
            }),
            owes: owed.collect(),
            compensates: job.compensates(),
        }
    }

    /// Reads a listed job's saga, at the cost of a query if it owes.
    pub async fn read(store: &BoxedStore, job: &Job) -> alkstore::Result<Self> {
        let steps = if owes(job) {
            outline(store, job).await?
        } else {
            Vec::new()
        };
        Ok(Self::new(job, &steps))
    }

    pub async fn of_all(store: &BoxedStore, jobs: &[Job]) -> alkstore::Result<Vec<Self>> {
        let mut sagas = Vec::new();
        for job in jobs {
            sagas.push(Self::read(store, job).await?);
        }
        Ok(sagas)
    }

    /// Says what the workflow owes, or that it was rolled back.
    pub fn summary(&self, job: &Job) -> Option<String> {
        let named = (self.owes.iter().take(MAX_NAMED))
            .map(|owed| format!("\"{}\" in {}", truncate(&owed.name, 60), owed.queue));
        let mut owed = Vec::from_iter(named).join(", ");
        if self.owes.len() > MAX_NAMED {
            owed += &format!(" and {} more", self.owes.len() - MAX_NAMED);
        }
        Some(match job.saga_state()? {
            SagaState::RolledBack => "rolled back".to_owned(),
            SagaState::InDoubt => format!("in doubt, owes {owed}"),
            _ => format!("owes {owed}"),
        })
    }
}

/// Reads a workflow's compensations, pivot and joins, without its other steps.
pub async fn outline(store: &BoxedStore, job: &Job) -> alkstore::Result<Vec<Step>> {
    match job.run_id.filter(|_| store.engine().has_runs()) {
        Some(id) => store.engine().outline_run(Scope::AutoCommit, id).await,
        None => Ok(Vec::new()),
    }
}

pub fn owes(job: &Job) -> bool {
    matches!(
        job.saga_state(),
        Some(SagaState::Owing | SagaState::InDoubt)
    )
}

pub fn is_in_doubt(job: &Job) -> bool {
    job.saga_state() == Some(SagaState::InDoubt)
}

pub fn is_rolled_back(job: &Job) -> bool {
    job.saga_state() == Some(SagaState::RolledBack)
}

pub fn pivot(steps: &[Step]) -> Option<&Step> {
    steps.iter().find(|step| step.kind == StepKind::Pivot)
}

/// Returns whether a fan-in only exists to delay its follow-up, a compensation.
pub fn orders_compensations(fan_in: &FanIn, follow_up: &Job) -> bool {
    fan_in.run_id.is_none() && follow_up.compensates().is_some()
}

/// After a cancel that deleted nothing, explains why the job was spared, if it was.
pub async fn why_spared(
    queue: &Queue<BoxedEngine>,
    id: i64,
) -> alkstore::Result<Option<&'static str>> {
    let is_live = |job: &Job| {
        matches!(
            job.state,
            JobState::Pending | JobState::Waiting | JobState::Processing
        )
    };
    Ok(match queue.get_exact_job(id).await?.filter(is_live) {
        Some(job) if is_in_doubt(&job) => Some(SPARED),
        Some(job) => job.compensates().map(|_| SPARED_COMPENSATION),
        None => None,
    })
}

/// The sagas and compensations among some jobs.
#[derive(Default, Clone, Copy, Serialize, Deserialize)]
pub struct Counts {
    /// Includes those in doubt.
    pub owing: u64,
    pub in_doubt: u64,
    pub rolled_back: u64,
    pub compensations: u64,
}

impl Counts {
    pub fn add(&mut self, job: &Job) {
        for (count, applies) in [
            (&mut self.owing, owes(job)),
            (&mut self.in_doubt, is_in_doubt(job)),
            (&mut self.rolled_back, is_rolled_back(job)),
            (&mut self.compensations, job.compensates().is_some()),
        ] {
            *count = count.saturating_add(applies.into());
        }
    }

    pub fn deletion_warnings(self, deletes_in_doubt: bool) -> Vec<String> {
        let spared = if deletes_in_doubt { 0 } else { self.in_doubt };
        let warnings = [
            (
                self.owing.saturating_sub(spared),
                "Workflows that owe compensations",
                "Deleting one rolls it back, which runs its compensations. Its unfinished children can roll back too.",
            ),
            (
                self.in_doubt,
                "Workflows in doubt",
                "Their point of no return may have taken effect, so cancelling and bulk deletion skip them. \
                 Check that step before you delete a dead one by its id.",
            ),
            (
                self.compensations,
                "Compensations",
                "If you delete one, you must undo its effect yourself.",
            ),
        ];
        (warnings.into_iter())
            .filter(|(count, ..)| *count > 0)
            .map(|(count, what, warning)| format!("{what}: {count}. {warning}"))
            .collect()
    }

    pub fn requeue_warning(self) -> Option<String> {
        (self.rolled_back > 0).then(|| {
            format!(
                "Workflows that were rolled back: {}. If you requeue one, it ends as cancelled \
                 without running. Start a new workflow instead.",
                self.rolled_back
            )
        })
    }
}
