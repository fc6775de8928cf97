//! Requests of the application to the queue `work`. Each uses one key at most.

use std::time::Instant;

use alkstore::{
    BoxedEngine, EnqueueOpts, EnqueueOutcome, Enqueued, OnConflict, Queue, Result, SECOND, Tx,
};
use fastrand::Rng;

use super::round::Round;
use super::work::QUEUE;
use crate::sql::SqlCall;

/// A call in a request or in a handler.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum TxAction {
    Enqueue(NewJob),
    Cancel(i64),
    CancelKey,
    /// Locks the business row of the key.
    LockRow,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct NewJob {
    pub(super) on_conflict: OnConflict,
    pub(super) group: Option<&'static str>,
    pub(super) priority: i64,
    pub(super) delay_s: Option<u32>,
    pub(super) expires_s: Option<u32>,
    pub(super) in_sql: bool,
    pub(super) is_debounced: bool,
}

pub(super) struct Request {
    pub(super) key: Option<String>,
    pub(super) steps: Vec<TxAction>,
}

impl Request {
    pub(super) fn jobs(&mut self) -> impl Iterator<Item = &mut NewJob> {
        self.steps.iter_mut().filter_map(|step| match step {
            TxAction::Enqueue(job) => Some(job),
            _ => None,
        })
    }
}

/// The end of the transaction of a call.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Commit {
    No,
    Yes,
    /// The request has failed, perhaps after its commit.
    Unknown,
    /// The call commits with the effect of this run.
    With(usize),
}

/// The record of a step. Its index is the payload of its job.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) step: TxAction,
    pub(super) key: Option<String>,
    pub(super) began: Instant,
    /// A time after the end of its transaction, if one is known.
    pub(super) ended: Option<Instant>,
    pub(super) commit: Commit,
    /// The answer to an enqueue. SQL gives none.
    pub(super) enqueued: Option<Enqueued>,
    pub(super) has_cancelled: bool,
    pub(super) was_requeued: bool,
    /// Its job was purged from the dead ones.
    pub(super) has_died: bool,
}

/// Makes requests until their time is over.
pub(super) async fn run_client(round: &Round, mut rng: Rng) -> Result<()> {
    while round.goes_on(&mut rng, 60).await {
        let mut request = Request {
            key: None,
            steps: vec![TxAction::Enqueue(NewJob::default()); 1 + usize::from(rng.u8(..4) == 0)],
        };
        for feature in &round.features {
            feature.request(round, &mut rng, &mut request);
        }
        let calls = round.work.record(request, Commit::No);
        let result = send(round, &mut rng, &calls).await;
        for &call in &calls {
            round.work.update(call, |call| {
                call.commit = *result.as_ref().unwrap_or(&Commit::Unknown);
                call.ended = Some(Instant::now());
            });
        }
        if let Err(error) = result {
            let steps = Vec::from_iter(calls.iter().map(|&call| round.work.call(call).step));
            round.report("a request fails", format_args!("{error:#}, in {steps:?}"));
        }
    }
    Ok(())
}

async fn send(round: &Round, rng: &mut Rng, calls: &[usize]) -> Result<Commit> {
    let needs_tx = match round.work.call(calls[0]).step {
        TxAction::Enqueue(job) => job.in_sql,
        TxAction::Cancel(_) => false,
        TxAction::CancelKey | TxAction::LockRow => true,
    };
    if calls.len() == 1 && !needs_tx && rng.u8(..3) == 0 {
        let alone = async || perform(round, None, calls[0]).await;
        return round.patiently(alone).await.map(|()| Commit::Yes);
    }
    let store = round.store();
    let mut tx = round.patiently(async || store.begin_tx().await).await?;
    for &call in calls {
        perform(round, Some(&mut tx), call).await?;
        round.linger(rng.u64(..20)).await;
    }
    match rng.u8(..6) {
        0 => tx.rollback().await.map(|()| Commit::No),
        _ => tx.commit().await.map(|()| Commit::Yes),
    }
}

/// Makes a recorded call, and records its answer.
pub(super) async fn perform(
    round: &Round,
    tx: Option<&mut Tx<BoxedEngine>>,
    number: usize,
) -> Result<()> {
    let Call { step, key, .. } = round.work.call(number);
    let key = key.as_deref();
    let (mut enqueued, mut has_cancelled) = (None, false);
    match (step, tx) {
        (TxAction::Enqueue(job), Some(tx)) if job.in_sql => {
            let call = job.sql(key, number);
            round.database.call_sql(tx.connection(), &call).await?;
        }
        (TxAction::Enqueue(job), tx) => {
            let queue = round.queue(QUEUE);
            enqueued = Some(job.enqueue(&queue, tx, key, number).await?);
        }
        (TxAction::Cancel(id), None) => has_cancelled = round.queue(QUEUE).cancel(id).await?,
        (TxAction::Cancel(id), Some(tx)) => {
            has_cancelled = round.queue(QUEUE).cancel_tx(tx, id).await?
        }
        (TxAction::CancelKey, Some(tx)) => {
            has_cancelled = round
                .queue(QUEUE)
                .cancel_unique_tx(tx, key.unwrap())
                .await?;
        }
        // This read locks a row on every engine, as an update of the application would.
        (TxAction::LockRow, Some(tx)) => drop(tx.get_offset_tx("rows", key.unwrap()).await?),
        (step, None) => panic!("{step:?} needs a transaction"),
    }
    round.work.update(number, |call| {
        (call.enqueued, call.has_cancelled) = (enqueued, has_cancelled);
    });
    Ok(())
}

impl NewJob {
    /// Enqueues the job through the API.
    pub(super) async fn enqueue(
        &self,
        queue: &Queue<BoxedEngine>,
        tx: Option<&mut Tx<BoxedEngine>>,
        key: Option<&str>,
        number: usize,
    ) -> Result<Enqueued> {
        if let Some(key) = key.filter(|_| self.is_debounced) {
            let queue = queue.clone().typed();
            let mut job = queue.job(&number).debounce(key, SECOND / 2, 2 * SECOND);
            if let Some(group) = self.group {
                job = job.group(group);
            }
            return match tx {
                Some(tx) => job.send_tx(tx).await,
                None => job.send().await,
            };
        }
        let mut opts = EnqueueOpts::default().priority(self.priority);
        opts.group = self.group.map(str::to_owned);
        opts.delay = self.delay_s.map(i64::from);
        opts.expires = self.expires_s.map(i64::from);
        let (new, rule) = (
            |id| Enqueued::new(id, EnqueueOutcome::New),
            self.on_conflict,
        );
        let queue = queue.clone().typed();
        let job = queue.job(&number).__exact(opts);
        match (tx, key) {
            (None, None) => job.send().await.map(new),
            (Some(tx), None) => job.send_tx(tx).await.map(new),
            (None, Some(key)) => job.unique(key, rule).send().await,
            (Some(tx), Some(key)) => job.unique(key, rule).send_tx(tx).await,
        }
    }

    fn sql(&self, key: Option<&str>, number: usize) -> SqlCall {
        let mut call = SqlCall::enqueue(QUEUE, &number.to_string()).with("priority", self.priority);
        for (name, seconds) in [("delay_s", self.delay_s), ("expires_s", self.expires_s)] {
            (call.arguments).extend(seconds.map(|seconds| (name, i64::from(seconds).into())));
        }
        (call.arguments).extend(self.group.map(|group| ("group_key", group.into())));
        match key {
            Some(key) => with_key(call, key, self.on_conflict),
            None => call,
        }
    }
}

pub(super) fn with_key(call: SqlCall, key: &str, on_conflict: OnConflict) -> SqlCall {
    let rule = match on_conflict {
        OnConflict::Keep => "keep",
        OnConflict::Replace => "replace",
        OnConflict::RunAgain => "run_again",
    };
    call.with("unique_key", key).with("on_conflict", rule)
}
