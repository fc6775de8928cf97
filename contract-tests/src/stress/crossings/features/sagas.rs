//! Workflows that retry steps, compensate, call children, continue and are cancelled.
//!
//! This file is the application, which only reaches a workflow through its handle. Each signal and
//! cancellation that a workflow needs may be sent just once, so losing one leaves a job that never
//! finishes.

mod audit;
mod handlers;

use std::fmt;
use std::sync::Mutex;

use alkstore::engine::locked;
use alkstore::{
    CancelOutcome, SECOND, SignalName, SignalOutcome, StepKind, TypedQueue, Waited, Workflow,
};

use super::prelude::*;
use handlers::{Input, Script};

const SAGAS: &str = "sagas";
const CHILDREN: &str = "saga children";
/// Each generation receives one of these, with the generation's number as its value.
const NEXT: SignalName<usize> = SignalName::new("next");
/// Limits the work that is left at the end of a round, however slow the workers are.
const MAX_UNFINISHED: usize = 6;

pub(super) struct Sagas {
    /// The options that stay in force for the whole round.
    policy: Policy,
    records: Arc<Records>,
}

/// What we know about each workflow, indexed by its number.
type Records = Mutex<Vec<Record>>;

#[derive(Debug, Clone)]
struct Record {
    script: Script,
    group: Option<&'static str>,
    /// The id that `send` returned.
    id: i64,
    committed_signals: usize,
    /// The generation and `step_key` of each try of the `try_step`.
    tries: Vec<(usize, String)>,
    has_tried_early_continuation: bool,
    is_cancel_requested: bool,
    /// Whether a cancellation was committed while a wait was certainly still ahead.
    must_be_cancelled: bool,
    is_cancelled_unstarted: bool,
    /// Whether a request came before any signal. If the job was claimed or dead then, and hadn't begun
    /// its workflow, it ends at its next claim without running.
    may_end_unstarted: bool,
    /// The final state that the handler has asked for.
    returned: Option<JobState>,
    /// Whether a handle has reported that the workflow is finished.
    is_finished: bool,
}

impl fmt::Debug for Sagas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sagas({:?})", self.policy)
    }
}

fn queue<T>(store: &BoxedStore, name: &str) -> Result<TypedQueue<BoxedEngine, T>> {
    let opts = QueueOpts::default()
        .max_attempts(99)
        .backoff_base(Duration::ZERO);
    Ok(store.queue(name, opts)?.typed())
}

impl Sagas {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut policy = Policy::default();
        policy.group_limit = pick(rng, &[None, Some(1), Some(1), Some(2)]);
        policy.free_group_on_wait = policy.group_limit.is_some() && rng.bool();
        policy.hold_on_dead = policy.group_limit.is_some() && rng.bool();
        policy.resume_priority = rng.bool().then_some(1);
        policy.keep_done_s = one_in(rng, 3).then_some(1);
        Self {
            policy,
            records: Arc::default(),
        }
    }

    async fn change_policy(&self, round: &Round, rng: &mut Rng) -> Result<()> {
        let mut policy = self.policy;
        policy.free_group_on_wait |= policy.group_limit.is_some() && rng.bool();
        policy.free_group_on_retry = policy.group_limit.is_some()
            && !policy.hold_on_dead
            && policy.resume_priority.is_none()
            && rng.bool();
        policy.limit = one_in(rng, 3).then_some(2);
        if one_in(rng, 4) {
            policy = policy.group_rate(100, SECOND);
        }
        let queue = round.queue(SAGAS);
        round
            .patiently(async || queue.set_policy(policy).await)
            .await
    }

    fn record(&self, number: usize) -> Record {
        locked(&self.records)[number].clone()
    }

    /// Returns the numbers of the workflows that may be signalled or cancelled now.
    fn targets(&self, round: &Round) -> Vec<usize> {
        let records = locked(&self.records);
        let mut numbers = Vec::from_iter((0..records.len()).filter(|&n| !records[n].is_finished));
        // Leave the first workflow waiting until all others have finished. They can only do so if
        // it has freed its place in the group.
        if self.policy.free_group_on_wait && (round.is_busy() || numbers.len() > 1) {
            numbers.retain(|&number| number != 0);
        }
        numbers
    }

    fn handle(
        &self,
        store: &BoxedStore,
        rng: &mut Rng,
        number: usize,
    ) -> Result<Workflow<BoxedEngine>> {
        let queue = queue::<Input>(store, SAGAS)?;
        Ok(if rng.bool() {
            queue.workflow(self.record(number).id)
        } else {
            queue.workflow_by_key(&number.to_string())
        })
    }

    async fn start(&self, round: &Round, rng: &mut Rng) -> Result<()> {
        let number = locked(&self.records).len();
        let group = (!one_in(rng, 4)).then(|| pick(rng, &GROUPS));
        // The handler may need the record before `send` returns.
        locked(&self.records).push(Record {
            script: Script::draw(rng),
            group,
            id: 0,
            committed_signals: 0,
            tries: Vec::new(),
            has_tried_early_continuation: false,
            is_cancel_requested: false,
            must_be_cancelled: false,
            is_cancelled_unstarted: false,
            may_end_unstarted: false,
            returned: None,
            is_finished: false,
        });
        let queue = queue(round.store(), SAGAS)?;
        let input = Input {
            number,
            generation: 0,
        };
        let key = number.to_string();
        let send = async || {
            let mut job = queue.job(&input).unique(&key, OnConflict::Keep);
            if let Some(group) = group {
                job = job.group(group);
            }
            job.send().await
        };
        let id = round.patiently(send).await?.id;
        locked(&self.records)[number].id = id;
        Ok(())
    }

    /// Sends the next signal, which may be one more than the workflow will receive.
    async fn signal(&self, round: &Round, rng: &mut Rng, number: usize) -> Result<()> {
        let store = round.store();
        let workflow = self.handle(store, rng, number)?;
        let value = self.record(number).committed_signals;
        let outcome = if rng.bool() {
            Some(
                round
                    .patiently(async || workflow.signal(NEXT, &value).await)
                    .await?,
            )
        } else {
            let mut tx = round.patiently(async || store.begin_tx().await).await?;
            let outcome = workflow.signal_tx(&mut tx, NEXT, &value).await?;
            maybe_commit(round, rng, tx).await?.then_some(outcome)
        };
        match outcome {
            Some(SignalOutcome::NotFound) => self.found_finished(round, number, None),
            Some(_) => locked(&self.records)[number].committed_signals += 1,
            None => {}
        }
        Ok(())
    }

    async fn cancel(&self, round: &Round, rng: &mut Rng, number: usize) -> Result<()> {
        let store = round.store();
        let workflow = self.handle(store, rng, number)?;
        let outcome = if rng.bool() {
            Some(
                round
                    .patiently(async || workflow.request_cancel().await)
                    .await?,
            )
        } else {
            let mut tx = round.patiently(async || store.begin_tx().await).await?;
            let outcome = workflow.request_cancel_tx(&mut tx).await?;
            maybe_commit(round, rng, tx).await?.then_some(outcome)
        };
        match outcome {
            Some(CancelOutcome::NotFound) => self.found_finished(round, number, None),
            Some(outcome) => {
                let record = &mut locked(&self.records)[number];
                record.is_cancel_requested = true;
                record.must_be_cancelled |= record.committed_signals < record.script.generations;
                // An unstarted job that has signals is spared.
                record.may_end_unstarted |= record.committed_signals == 0;
                record.is_cancelled_unstarted |= outcome == CancelOutcome::Cancelled;
            }
            None => {}
        }
        Ok(())
    }

    /// Reads a workflow through its handle, and checks what must be true at any moment.
    async fn inspect(&self, round: &Round, rng: &mut Rng, number: usize) -> Result<()> {
        let workflow = self.handle(round.store(), rng, number)?;
        let job = if self.policy.keep_done_s.is_some() && rng.bool() {
            match workflow.wait(Duration::from_millis(10)).await? {
                Waited::Done(job)
                | Waited::Cancelled(job)
                | Waited::Dead(job)
                | Waited::Live(job) => Some(job),
                _ => None,
            }
        } else {
            workflow.get().await?
        };
        let state = job.as_ref().map(|job| job.state);
        if matches!(state, None | Some(JobState::Done | JobState::Cancelled)) {
            self.found_finished(round, number, state);
        }
        let Some(job) = job else {
            return Ok(());
        };
        let record = self.record(number);
        if job.run_id.unwrap_or(job.id) != record.id || job.group.as_deref() != record.group {
            round.report("a workflow changes its id or group", (&job, &record));
        }
        for step in workflow.steps().await? {
            if step.kind == StepKind::Failed {
                let value = step.value_as::<serde_json::Value>()?.unwrap_or_default();
                if value["tries"] != record.script.tries_before_failure() {
                    round.report(
                        "a failed step has the wrong number of tries",
                        (value, &record),
                    );
                }
            }
            // A requeue between our two reads restarts the claim count that `suspends` compares.
            if step.suspends(&job)
                && Some(job.priority) < self.policy.resume_priority
                && workflow.get().await?.is_some_and(|now| now.id == job.id)
            {
                round.report("a suspended workflow lacks the resume priority", &job);
            }
        }
        Ok(())
    }

    /// Notes that a handle found the workflow gone, or kept in a final state.
    fn found_finished(&self, round: &Round, number: usize, kept_as: Option<JobState>) {
        let record = &mut locked(&self.records)[number];
        record.is_finished = true;
        let expected = record
            .returned
            .or(record.may_end_unstarted.then_some(JobState::Cancelled));
        if expected.is_none() {
            round.report("a handle misses an unfinished workflow", record);
        } else if kept_as.is_some() && kept_as != expected {
            round.report("a workflow is kept in the wrong state", (kept_as, record));
        }
    }

    async fn run_application(&self, round: &Round, mut rng: Rng) -> Result<()> {
        while round.goes_on(&mut rng, 40).await {
            let targets = self.targets(round);
            let Some(&number) = targets.get(rng.usize(..MAX_UNFINISHED)) else {
                self.start(round, &mut rng).await?;
                continue;
            };
            match rng.u8(..10) {
                0 => self.cancel(round, &mut rng, number).await?,
                1..5 => self.inspect(round, &mut rng, number).await?,
                _ => self.signal(round, &mut rng, number).await?,
            }
        }
        Ok(())
    }

    /// Causes the requeues, policy changes and crashes that race with the application's calls.
    async fn run_operator(&self, round: &Round, mut rng: Rng) -> Result<()> {
        while round.goes_on(&mut rng, 200).await {
            match rng.u8(..8) {
                0 => self.change_policy(round, &mut rng).await?,
                1 => {
                    let claim = async || round.queue(SAGAS).claim_one("dying").await;
                    if let Some(job) = round.patiently(claim).await? {
                        round.abandon(&job).await?;
                    }
                }
                _ => requeue(round).await?,
            }
        }
        Ok(())
    }
}

/// Keeps a transaction open for a moment, ends it, and returns `true` if it was committed.
async fn maybe_commit(round: &Round, rng: &mut Rng, tx: Tx<BoxedEngine>) -> Result<bool> {
    round.linger(rng.u64(..30)).await;
    if round.is_busy() && one_in(rng, 4) {
        tx.rollback().await.map(|()| false)
    } else {
        tx.commit().await.map(|()| true)
    }
}

async fn requeue(round: &Round) -> Result<()> {
    let queue = round.queue(SAGAS);
    for job in queue.jobs(JobState::Dead, None, 100).await?.jobs {
        check_last_error(round, &job);
        round
            .patiently(async || queue.requeue(job.id).await)
            .await?;
    }
    Ok(())
}

impl Feature for Sagas {
    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        handlers::register(store, &self.records, worker)
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            self.change_policy(round, &mut rng).await?;
            let (application, operator) = futures::join!(
                self.run_application(round, rng.fork()),
                self.run_operator(round, rng),
            );
            application.and(operator)
        })
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        Box::pin(async move {
            let mut rng = round.rng();
            requeue(round).await?;
            for number in self.targets(round) {
                let record = self.record(number);
                if record.is_cancel_requested {
                    // Send nothing more, because a signal would make up for a lost wake.
                } else if record.script.endless_wait.is_some() {
                    self.cancel(round, &mut rng, number).await?;
                } else {
                    for _ in record.committed_signals..record.script.generations {
                        self.signal(round, &mut rng, number).await?;
                    }
                }
                self.inspect(round, &mut rng, number).await?;
            }
            // A release can time out under load, which leaves an expired lock's row behind. A lock
            // that a suspended workflow kept renewing can't be taken, so its row is still reported.
            let take_lock = async || round.store().try_lock(SAGAS, "audit", 60).await;
            round
                .patiently(async || match take_lock().await? {
                    Some(lock) => lock.release().await,
                    None => Ok(false),
                })
                .await?;
            let purge = async || round.queue(CHILDREN).purge_dead(|_| true, 99).await;
            let _ = round.patiently(purge).await?;
            if self.policy.keep_done_s.is_some() {
                let sweep = async || round.queue(SAGAS).sweep_expired().await;
                round.patiently(sweep).await?;
            }
            Ok(())
        })
    }

    fn audit(&self, round: &Round) {
        audit::check(round, self.policy, &locked(&self.records));
    }
}
