//! The queue `work`, on which the features of jobs meet: its handler, its record and its audit.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::engine::locked;
use alkstore::worker::{Attempt, AttemptBatch, Failure, Outcome};
use alkstore::{BoxedEngine, BoxedStore, EnqueueOutcome, OnConflict, QueueOpts, Result, Tx};
use fastrand::Rng;

use super::attempts::{Run, check_last_error};
use super::feature::{Plan, RoundWorker};
use super::request::{Call, Commit, NewJob, Request, TxAction, perform};
use super::round::Round;

pub(super) const QUEUE: &str = "work";

/// The way in which the handler gets its jobs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Source {
    Slots,
    /// Batches that wait for this time.
    Batches(Duration),
    /// Slots that prefetch exactly this number of jobs.
    Ahead(usize),
}

pub(super) struct Work {
    /// The handler runs in a transaction.
    pub(super) in_tx: bool,
    pub(super) source: Source,
    /// The ids of the jobs that were found dead.
    pub(super) dead: Mutex<BTreeSet<i64>>,
    calls: Mutex<Vec<Call>>,
}

impl Work {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let source = match rng.u8(..4) {
            0 => Source::Ahead([0, 2, 20][rng.usize(..3)]),
            1 => Source::Batches(Duration::from_millis([0, 100, 700][rng.usize(..3)])),
            _ => Source::Slots,
        };
        Self {
            in_tx: rng.bool(),
            source,
            dead: Mutex::default(),
            calls: Mutex::default(),
        }
    }

    /// Records the steps of a request before they are made, and returns their numbers.
    pub(super) fn record(&self, request: Request, commit: Commit) -> Vec<usize> {
        let mut calls = locked(&self.calls);
        let first = calls.len();
        calls.extend(request.steps.into_iter().map(|step| Call {
            step,
            key: request.key.clone(),
            began: Instant::now(),
            ended: None,
            commit,
            enqueued: None,
            has_cancelled: false,
            was_requeued: false,
            has_died: false,
        }));
        Vec::from_iter(first..calls.len())
    }

    pub(super) fn update(&self, number: usize, change: impl FnOnce(&mut Call)) {
        change(&mut locked(&self.calls)[number]);
    }

    pub(super) fn call(&self, number: usize) -> Call {
        locked(&self.calls)[number].clone()
    }

    /// Returns the last `count` calls.
    pub(super) fn latest(&self, count: usize) -> Vec<Call> {
        Vec::from_iter(locked(&self.calls).iter().rev().take(count).cloned())
    }
}

pub(super) fn register(
    round: &Round,
    store: &BoxedStore,
    worker: RoundWorker,
) -> Result<RoundWorker> {
    async fn in_tx(
        tx: &mut Tx<BoxedEngine>,
        attempt: Attempt<Arc<Round>>,
        number: usize,
    ) -> Result<Outcome, Failure> {
        handle(Some(tx), attempt, number).await
    }
    let queue = store.queue(QUEUE, QueueOpts::default())?.typed();
    let plain = |attempt, number| handle(None, attempt, number);
    Ok(match (round.work.source, round.work.in_tx) {
        (Source::Slots, true) => worker.handle_tx(queue.slots(3), in_tx),
        (Source::Slots, false) => worker.handle(queue.slots(3), plain),
        (Source::Batches(wait), true) => worker.handle_tx(
            queue.batches(4).slots(2).wait(wait),
            async |tx, batch, numbers| Ok(handle_each(Some(tx), batch, numbers).await),
        ),
        (Source::Batches(wait), false) => worker.handle(
            queue.batches(4).slots(2).wait(wait),
            async |batch, numbers| Ok(handle_each(None, batch, numbers).await),
        ),
        (Source::Ahead(jobs), true) => worker.handle_tx(queue.slots(3).__prefetch(jobs), in_tx),
        (Source::Ahead(jobs), false) => worker.handle(queue.slots(3).__prefetch(jobs), plain),
    })
}

async fn handle_each(
    mut tx: Option<&mut Tx<BoxedEngine>>,
    batch: AttemptBatch<Arc<Round>>,
    numbers: Vec<usize>,
) -> Vec<Result<Outcome, Failure>> {
    if batch.is_empty() || batch.len() > 4 {
        (batch.state).report("a batch has the wrong size", batch.len());
    }
    let mut results = Vec::new();
    for (attempt, number) in std::iter::zip(&*batch, numbers) {
        results.push(handle(tx.as_deref_mut(), attempt.clone(), number).await);
    }
    results
}

async fn handle(
    mut tx: Option<&mut Tx<BoxedEngine>>,
    attempt: Attempt<Arc<Round>>,
    number: usize,
) -> Result<Outcome, Failure> {
    let (round, key) = (&attempt.state, attempt.unique_key.clone());
    let run = (round.attempts).begin(QUEUE, number, attempt.id, key.as_deref());
    check_last_error(round, &attempt);
    let (mut rng, steps, outcome) = (round.rng(), Vec::new(), Outcome::Done);
    let mut plan = Plan { steps, outcome };
    if round.is_busy() {
        for feature in &round.features {
            feature.attempt(&mut rng, &attempt, &mut plan);
        }
    }
    // A transaction that takes several keys can deadlock with another.
    if let (Some(tx), Source::Slots | Source::Ahead(_)) = (&mut tx, round.work.source) {
        let steps = plan.steps;
        for call in round.work.record(Request { key, steps }, Commit::With(run)) {
            perform(round, Some(tx), call).await?;
        }
    }
    match tx {
        Some(_) => round.linger(rng.u64(..15)).await,
        None => drop(round.goes_on(&mut rng, 15).await),
    }
    if plan.outcome == Outcome::Done {
        round.attempts.done(run, tx).await?;
    }
    Ok(plan.outcome)
}

/// The calls and the runs of a finished round.
pub(super) struct History {
    pub(super) calls: Vec<Call>,
    /// The runs that have returned `Done`, with an effect if they had a transaction.
    pub(super) done: Vec<Run>,
    /// Those of them that are known to have held their claims to their ends.
    pub(super) held: Vec<Run>,
}

impl History {
    pub(super) fn of(round: &Round) -> Self {
        let mut calls = locked(&round.work.calls).clone();
        for call in &mut calls {
            if let Commit::With(run) = call.commit {
                let has_effect = round.attempts.get(run).has_effect;
                call.commit = if has_effect { Commit::Yes } else { Commit::No };
            }
        }
        let mut done = round.attempts.of(QUEUE);
        for run in &done {
            calls[run.number].ended.get_or_insert(run.began);
        }
        done.retain(|run| run.done.is_some() && run.has_effect == round.work.in_tx);
        let is_held = |run: &&Run| {
            let call = &calls[run.number];
            let is_cancel = |other: &Call| other.may_cancel(call) && Some(other.began) < run.done;
            let may_expire = call.job().is_some_and(|job| job.expires_s.is_some());
            run.has_effect || !(round.loses_claims() || may_expire || calls.iter().any(is_cancel))
        };
        let held = Vec::from_iter(done.iter().filter(is_held).cloned());
        Self { calls, done, held }
    }
}

impl Call {
    pub(super) fn job(&self) -> Option<&NewJob> {
        match &self.step {
            TxAction::Enqueue(job) => Some(job),
            _ => None,
        }
    }

    pub(super) fn outcome(&self) -> Option<EnqueueOutcome> {
        let plain = self.key.is_none().then_some(EnqueueOutcome::New);
        self.enqueued.map(|enqueued| enqueued.outcome).or(plain)
    }

    /// Returns `true` if its transaction ended before the other began.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.ended.is_some_and(|ended| ended < other.began)
    }

    /// Returns `true` if it may have committed after the other, on the same key.
    fn may_follow(&self, other: &Self) -> bool {
        let has_key = self.key.is_some() && self.key == other.key;
        has_key && self.commit != Commit::No && !self.precedes(other)
    }

    fn may_cancel(&self, other: &Self) -> bool {
        let id = other.enqueued.map(|enqueued| enqueued.id);
        let has_id =
            self.commit != Commit::No && Some(&self.step) == id.map(TxAction::Cancel).as_ref();
        self.has_cancelled && (has_id || self.may_follow(other))
    }
}

/// Checks that each job has run once, or has a reason not to.
pub(super) fn audit(round: &Round) {
    let History { calls, done, held } = History::of(round);
    for run in round.attempts.of(QUEUE) {
        let call = &calls[run.number];
        if call.commit == Commit::No || call.outcome() == Some(EnqueueOutcome::Kept) {
            round.report("a job runs that was not enqueued", call);
        }
    }
    let mut ended = BTreeSet::new();
    for run in &held {
        let call = &calls[run.number];
        if !ended.insert(run.number) || call.has_died {
            round.report("a job ends twice", (run, call));
        }
        let is_cancel = |cancel: &Call| {
            cancel.step == TxAction::Cancel(run.id)
                && cancel.has_cancelled
                && cancel.commit == Commit::Yes
        };
        if run.has_effect && calls.iter().any(is_cancel) {
            round.report("a cancelled job has an effect", (run, call));
        }
    }
    ended.extend(done.iter().map(|run| run.number));
    ended.extend((0..calls.len()).filter(|&number| calls[number].has_died));
    for (number, call) in calls.iter().enumerate() {
        let rule = |call: &Call| call.job().map(|job| job.on_conflict);
        let is_due = match call.outcome() {
            Some(outcome) => outcome != EnqueueOutcome::Kept && call.job().is_some(),
            None => rule(call) == Some(OnConflict::RunAgain),
        };
        let replaces =
            |later: &Call| rule(later) != Some(OnConflict::Keep) && later.may_follow(call);
        if is_due
            && call.commit == Commit::Yes
            && !ended.contains(&number)
            && !ended.iter().any(|&later| replaces(&calls[later]))
            && !calls.iter().any(|other| other.may_cancel(call))
        {
            round.report("a job is lost", call);
        }
    }
}
