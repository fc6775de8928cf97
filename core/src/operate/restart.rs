//! Restarting a dead workflow from one of its steps.
//!
//! A restart is a requeue that also deletes steps. A dead job's steps never change, and a requeue
//! gives the job a new id. So a plan stays accurate for as long as the dead job exists. A purge may roll
//! the workflow back meanwhile, but the restarted job then ends without running.

pub(super) mod live;
mod retry;
mod risks;
pub(crate) mod stored_failure;

use super::requeue::{RequeueOpts, Requeued, Restarting};
use crate::engine::workflow::lacks_runs;
use crate::engine::{Engine, ForgetSteps, Job, JobState, Signal, Step, StepKind};
use crate::error::Result;
use crate::queue::Queue;
use crate::queue::workflow::Workflow;
use crate::saga::children::hears_requests;
pub use risks::RestartRisk;
use risks::{Children, children, has_effects, kept_compensations, replaced_signal};
pub(crate) use risks::{compensation, has_cut_off_child, has_live_child};

/// Identifies a stored step. Converts from a name or a [number](Step::number).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepRef<'a> {
    /// The step's name.
    Name(&'a str),
    /// The step's number, for a signal that the workflow has waited for more than once.
    Number(i64),
}

impl<'a> From<&'a str> for StepRef<'a> {
    fn from(name: &'a str) -> Self {
        Self::Name(name)
    }
}

impl From<i64> for StepRef<'_> {
    fn from(number: i64) -> Self {
        Self::Number(number)
    }
}

/// Why a workflow can't be restarted. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestartError {
    /// There is no such dead workflow, nor a live one that is stuck at this step. Also returned if the job
    /// was requeued or claimed after the restart was planned.
    #[error("there is no such dead workflow")]
    NotDead,
    /// No stored step has this name or number. A step that failed is usually not stored.
    #[error("the workflow has no such stored step; to retry the step that failed, requeue it")]
    UnknownStep,
    /// Several waits have this name.
    #[error("several steps have this name; choose one by its number")]
    AmbiguousStep,
    /// The join with this name would send its children again while some of them are still live.
    #[error("step {0:?} still has live children; wait for them or cancel them first")]
    LiveChildren(String),
    /// Forgetting the wait with this name would undo a cancellation, or make it take effect before
    /// steps that need cleaning up.
    #[error("the workflow is being cancelled; restart after {0:?}, so that it can clean up")]
    Cancelling(String),
    /// The restart has [risks](Restart::risks) that weren't accepted. This is the first.
    #[error("the restart must be confirmed, because {0}")]
    Unconfirmed(RestartRisk),
    /// A live job has the workflow's unique key. If the plan [only retries](Restart::only_retries), a job that
    /// took the key after the planning counts too, even if it has finished.
    #[error("another job has the workflow's unique key")]
    KeyIsTaken,
    /// The workflow's compensations have been enqueued.
    #[error("the workflow was rolled back; start a new one instead")]
    RolledBack,
    /// The point of no return with this name would be forgotten, although it may have taken effect.
    #[error(
        "step {0:?} is the point of no return; requeue the workflow, or restart after that step"
    )]
    PointOfNoReturn(String),
}

/// A restart that hasn't happened yet. See [`Workflow::plan_restart`].
#[derive(Debug)]
#[must_use = "call `run` to restart the workflow"]
pub struct Restart<E> {
    queue: Queue<E>,
    job: Job,
    /// Never empty.
    steps: Vec<Step>,
    /// Whether a step that we keep has already received a cancellation, or is the pivot.
    ignores_requests: bool,
    /// The risk that later steps have undone earlier ones.
    undone: Option<RestartRisk>,
    risks: Vec<RestartRisk>,
    only_retries: bool,
    accepts_risks: bool,
    returns_signals: bool,
    unconsumed_signals: Vec<Signal>,
    discards_unconsumed: bool,
}

/// # Restarting
impl<E: Engine> Workflow<E> {
    /// Plans to requeue a dead workflow without the step `from` and all later ones, so that they
    /// run again. Nothing changes until you call [`Restart::run`].
    ///
    /// The steps keep their [keys](crate::worker::Attempt::step_key), so an external service that
    /// still knows a key can ignore the repeat. **A `step_tx` or `step_sql` repeats its writes, and
    /// a join sends new children with new keys.** Sleeps and timeouts start over.
    ///
    /// [Compensations](crate::worker::Attempt::add_compensation) are never forgotten.
    ///
    /// An unclaimed workflow that is still retrying can be restarted too, but only from its last stored step, and
    /// only if that step failed or timed out. Its retries would just replay that result. If several branches of
    /// [`all`](crate::worker::Attempt::all) failed last, restart from the first of them.
    ///
    /// Prefer a handle by id. Without `keep_done`, a key finds the latest dead workflow even if a later one
    /// has succeeded.
    ///
    /// # Errors
    ///
    /// The inner error says why this workflow can't be restarted. For the outer, see [`Workflow`].
    ///
    /// ```
    /// # use alkstore::{Engine, Queue};
    /// # async fn example<E: Engine>(checkouts: Queue<E>, id: i64) -> Result<(), Box<dyn std::error::Error>> {
    /// let restart = checkouts.workflow(id).plan_restart("paid").await??;
    /// for step in restart.steps() {
    ///     println!("the result of {} will be deleted", step.name);
    /// }
    /// let new_id = restart.discard_signals().run().await??;
    /// # Ok(()) }
    /// ```
    pub async fn plan_restart<'a>(
        &self,
        from: impl Into<StepRef<'a>> + Send,
    ) -> Result<Result<Restart<E>, RestartError>> {
        if !self.queue.engine_if_open()?.has_runs() {
            return Err(lacks_runs());
        }
        let is_stuck = |job: &Job| job.state == JobState::Dead || live::is_retrying(job);
        let Some(job) = self.get().await?.filter(is_stuck) else {
            return Ok(Err(RestartError::NotDead));
        };
        let mut steps = self.queue.store().steps(&job).await?;
        let first = match (position(&steps, from.into()), job.state) {
            (Ok(first), JobState::Dead) => first,
            (Err(error), JobState::Dead) => return Ok(Err(error)),
            (Ok(first), _) if live::may_forget(&job, &steps[first..]) => first,
            _ => return Ok(Err(RestartError::NotDead)),
        };
        let signal_risk = replaced_signal(&job, &steps, first);
        let mut forgotten = steps.split_off(first);
        forgotten.retain(|step| step.kind != StepKind::Compensation);
        let pivot = forgotten.iter().find(|step| step.kind == StepKind::Pivot);
        if !job.phase().may_restart(pivot.is_some()) {
            let pivot = pivot.filter(|_| job.phase().may_restart(false));
            let refusal = pivot.map(|pivot| RestartError::PointOfNoReturn(pivot.name.clone()));
            return Ok(Err(refusal.unwrap_or(RestartError::RolledBack)));
        }
        if forgotten.is_empty() {
            return Ok(Err(RestartError::UnknownStep));
        }
        let restart = Restart {
            queue: self.queue.clone(),
            unconsumed_signals: self.queue.store().signals(&job).await?,
            discards_unconsumed: false,
            undone: compensation(&job, &steps, &forgotten),
            job,
            steps: forgotten,
            ignores_requests: !hears_requests(&steps),
            risks: Vec::new(),
            only_retries: false,
            accepts_risks: false,
            returns_signals: true,
        };
        let mut risks = match restart.check().await? {
            Ok(risks) => risks,
            Err(error) => return Ok(Err(error)),
        };
        risks.extend(signal_risk);
        let only_retries = risks.is_empty()
            && retry::is_plain(&self.queue, &restart.job, &steps, &restart.steps).await?;
        Ok(Ok(Restart {
            risks,
            only_retries,
            ..restart
        }))
    }
}

impl<E: Engine> Restart<E> {
    /// Returns the job, as it was when the plan was made.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Returns the steps that will be forgotten, in order.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Returns what an operator must check before the restart. A failure that a step returned as its
    /// value isn't detected.
    ///
    /// [`Restart::run`] needs [`Restart::accept_risks`] for every risk except
    /// [`RestartRisk::ReplacedSignal`], which only matters if you send another value.
    #[must_use]
    pub fn risks(&self) -> &[RestartRisk] {
        &self.risks
    }

    /// Returns `true` if the restart only tries a failed [`try_step`](crate::worker::Attempt::try_step)
    /// again, and we see no reason to review it first. Use this to restart workflows in bulk. It requires that:
    ///
    /// - the workflow last failed with that step's error, and began no later step;
    /// - if it is a child or a fan-in's member, it has never died, and is still being waited for;
    /// - nobody has requested its cancellation;
    /// - no other job has had its unique key since it first died.
    ///
    /// It is also `false` if we can't tell, for example because the job had died of something else and was requeued
    /// before the step failed.
    ///
    /// ```
    /// # async fn example<E: alkstore::Engine>(plan: alkstore::Restart<E>) -> alkstore::Result<()> {
    /// if plan.only_retries() {
    ///     plan.run().await?.ok();
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn only_retries(&self) -> bool {
        self.only_retries
    }

    /// Confirms that you have checked the [risks](Restart::risks).
    pub fn accept_risks(mut self) -> Self {
        self.accepts_risks = true;
        self
    }

    /// Drops the signals that *any* forgotten wait consumed. By default the workflow receives them
    /// again, in order and ahead of its unconsumed signals.
    pub fn discard_signals(mut self) -> Self {
        self.returns_signals = false;
        self
    }

    /// Returns the signals that no wait has consumed, up to the limit of [`Store::signals`](crate::Store::signals).
    /// The restarted workflow receives them, so look for a duplicate of a signal that you discard.
    #[must_use]
    pub fn unconsumed_signals(&self) -> &[Signal] {
        &self.unconsumed_signals
    }

    /// Drops the [unconsumed signals](Restart::unconsumed_signals). Any that were sent after the plan was
    /// made are kept.
    pub fn discard_unconsumed_signals(mut self) -> Self {
        self.discards_unconsumed = true;
        self
    }

    /// Forgets the steps and [requeues](Queue::requeue) the job in one transaction. Returns the new
    /// job's id. A job that is still live keeps its id, and its backoff ends.
    ///
    /// # Errors
    ///
    /// Same as [`Workflow::plan_restart`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the workflow is either restarted or unchanged.
    pub async fn run(self) -> Result<Result<i64, RestartError>> {
        // Someone may have requeued a child or requested a cancellation since the plan was made.
        let risks = self.check().await?;
        match risks.map(|risks| risks.into_iter().next()) {
            Err(error) => return Ok(Err(error)),
            Ok(Some(risk)) if !self.accepts_risks => {
                return Ok(Err(RestartError::Unconfirmed(risk)));
            }
            Ok(_) => {}
        }
        let discarded = (self.unconsumed_signals.iter()).filter(|_| self.discards_unconsumed);
        let forget = ForgetSteps {
            discarded_signals: &Vec::from_iter(discarded.map(|signal| signal.number)),
            queue: self.queue.shared_name(),
            run_id: self.job.run_or_own_id(),
            from: self.steps[0].number,
            returns_signals: self.returns_signals,
        };
        if self.job.state != JobState::Dead {
            return Box::pin(live::restart(&self.queue, &self.job, forget)).await;
        }
        let restart = Restarting {
            steps: forget,
            is_standalone: (self.steps.iter()).any(|step| retry::is_standalone(&self.job, step)),
        };
        let ids = [self.job.id];
        let opts = RequeueOpts {
            retry_for: None,
            needs_unused_key: self.only_retries && self.job.unique_key.is_some(),
            restart: Some(restart),
        };
        Ok(match self.queue.requeue_dead(&ids, opts).await? {
            Requeued::As(mut new) => new.remove(&self.job.id).ok_or(RestartError::NotDead),
            Requeued::KeyIsTaken { .. } => Err(RestartError::KeyIsTaken),
        })
    }

    /// Returns the risks that must be accepted, or the reason why the restart is impossible.
    async fn check(&self) -> Result<Result<Vec<RestartRisk>, RestartError>> {
        if let Some(wait) = self.wait_needed_for_clean_up().await? {
            return Ok(Err(RestartError::Cancelling(wait.name.clone())));
        }
        let mut risks = Vec::from_iter(self.undone.clone());
        risks.extend(kept_compensations(&self.job, &self.steps));
        for step in &self.steps {
            let Some(fan_in) = step.fan_in else { continue };
            let step = step.name.clone();
            let children = children(self.queue.store(), fan_in).await?;
            if self.job.phase().owes() && has_cut_off_child(self.queue.store(), fan_in).await? {
                return Ok(Err(RestartError::LiveChildren(step)));
            }
            match children {
                Children::Live => return Ok(Err(RestartError::LiveChildren(step))),
                Children::Dead { first } => risks.push(RestartRisk::DeadChild { step, job: first }),
                Children::Requeued { first } => {
                    risks.push(RestartRisk::RequeuedChild { step, job: first })
                }
                Children::Gone => {}
            }
        }
        Ok(Ok(risks))
    }

    async fn wait_needed_for_clean_up(&self) -> Result<Option<&Step>> {
        if self.ignores_requests {
            return Ok(None);
        }
        let is_cancelled = |step: &&Step| step.kind == StepKind::Cancelled;
        if let Some(cancelled) = self.steps.iter().find(is_cancelled) {
            return Ok(Some(cancelled));
        }
        // A request would roll it back, which needs none of its steps.
        if self.job.phase().owes() {
            return Ok(None);
        }
        // A pending request ends the first forgotten wait. The handler would then clean up without
        // knowing about the effects from there on, including those of a join's own children.
        let is_wait = |step: &&Step| {
            matches!(
                step.kind,
                StepKind::Sleep | StepKind::Signal | StepKind::Join
            )
        };
        let last_is_harmless = !self.steps.last().is_some_and(has_effects);
        let mut latest_first = self.steps.iter().rev().skip(last_is_harmless.into());
        let Some(wait) = latest_first.find(is_wait) else {
            return Ok(None);
        };
        let workflow = self.queue.workflow(self.job.id);
        Ok(workflow.cancel_requested_at().await?.map(|_| wait))
    }
}

fn position(steps: &[Step], wanted: StepRef<'_>) -> Result<usize, RestartError> {
    let is_wanted = |step: &Step| match wanted {
        StepRef::Name(name) => step.name == name,
        StepRef::Number(number) => step.number == number,
    };
    let first = steps.iter().position(is_wanted);
    let first = first.ok_or(RestartError::UnknownStep)?;
    if steps[first + 1..].iter().any(is_wanted) {
        return Err(RestartError::AmbiguousStep);
    }
    Ok(first)
}
