//! The random operations of one task.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use alkstore::{Engine, JobHandle, Queue, QueueOpts, Result, Store, Tx};
use fastrand::Rng;

use super::call::{End, run_randomly, run_to_end};
use super::ledger::{Ended, Ledger, Stored};

/// The queue and the stream of the test.
pub(super) const NAME: &str = "stress";
/// The prefix of worker names on permanent runtimes, whose dropped claims are always returned.
pub(super) const PERMANENT: &str = "permanent";

pub(super) struct Task<E: Engine> {
    store: Store<E>,
    queue: Queue<E>,
    ledger: Arc<Ledger<E>>,
    rng: Rng,
    lifetime: Lifetime,
}

/// The lifetime of the runtime of a task.
#[derive(Debug, Clone)]
pub(super) enum Lifetime {
    Permanent,
    /// The runtime may end, and sets the flag before.
    MayEnd(Arc<AtomicBool>),
}

/// Returns the queue of the test. No claim lapses, and no job runs out of attempts.
pub(super) fn queue<E: Engine>(store: &Store<E>) -> Queue<E> {
    let endless = QueueOpts::default()
        .lease(Duration::MAX)
        .max_attempts(i64::MAX);
    store.queue(NAME, endless).expect("the name is valid")
}

impl<E: Engine> Task<E> {
    pub(super) fn new(
        store: Store<E>,
        ledger: Arc<Ledger<E>>,
        rng: Rng,
        lifetime: Lifetime,
    ) -> Self {
        Self {
            queue: queue(&store),
            store,
            ledger,
            rng,
            lifetime,
        }
    }

    pub(super) async fn run(mut self) {
        for _ in 0..self.rng.u8(1..6) {
            match self.rng.u8(..10) {
                0..3 => self.store_some(false).await,
                3..5 => self.store_some(true).await,
                5..8 => self.work().await,
                _ => self.transaction().await,
            }
        }
    }

    /// Enqueues or publishes a batch.
    async fn store_some(&mut self, event: bool) {
        let keys = self.begin(event);
        let stored = if event {
            let stream = self.store.stream(NAME).expect("the name is valid");
            run_randomly(&mut self.rng, stream.typed().each(&keys).send()).await
        } else {
            let queue = self.queue.clone().typed();
            let call = queue.each(&keys).send();
            run_randomly(&mut self.rng, call).await
        };
        if let Some(numbers) = self.done(stored) {
            let mut entries = self.ledger.entries();
            for (key, number) in std::iter::zip(keys, numbers) {
                entries.note(event, key, Stored::Acknowledged, Some(number));
            }
        }
    }

    /// Claims some jobs, and ends some of the claims.
    async fn work(&mut self) {
        let worker = format!("{} {}", self.runtime(), self.ledger.number());
        let claim = self.queue.claim_batch(&worker, self.rng.i64(1..4));
        let claimed = run_randomly(&mut self.rng, claim).await;
        let Some(jobs) = self.done(claimed) else {
            return;
        };
        jobs.iter()
            .for_each(|job| self.ledger.entries().claimed(job));
        for job in jobs {
            let key = job.payload_as().unwrap_or_default();
            match self.rng.u8(..6) {
                0 => self.ledger.entries().held.push(job),
                1 => {
                    let retried = job.retry("again", Some(0));
                    let retried = run_to_end(retried).await;
                    self.claim_ended(retried);
                }
                _ => {
                    self.ledger.entries().ended(key, Ended::Unknown);
                    let acked = run_randomly(&mut self.rng, job.ack()).await;
                    if self.claim_ended(acked) {
                        self.ledger.entries().ended(key, Ended::Acknowledged);
                    }
                }
            }
        }
    }

    /// Stores some jobs and events, and acks a claim, in a transaction that may be dropped.
    async fn transaction(&mut self) {
        let (jobs, events) = (self.begin(false), self.begin(true));
        let claim = self.queue.claim_one("transaction");
        let claimed = run_to_end(claim).await;
        let job = self.done(claimed).flatten();
        if let Some(job) = &job {
            self.ledger.entries().claimed(job);
        }
        let begun = run_to_end(self.store.begin_tx()).await;
        let Some(mut tx) = self.done(begun) else {
            return self.keep(job);
        };
        let written = run_to_end(self.write(&mut tx, &jobs, &events, job.as_ref())).await;
        if self.done(written).is_none() || self.rng.bool() {
            if self.rng.bool() {
                drop(tx);
            } else {
                let rolled_back = run_to_end(tx.rollback()).await;
                self.done(rolled_back);
            }
            self.note(&jobs, &events, Stored::RolledBack);
            return self.keep(job);
        }
        let key = job
            .and_then(|job| job.payload_as().ok())
            .unwrap_or_default();
        self.ledger.entries().ended(key, Ended::Unknown);
        let committed = run_randomly(&mut self.rng, tx.commit()).await;
        if self.done(committed).is_some() {
            self.note(&jobs, &events, Stored::Acknowledged);
            self.ledger.entries().ended(key, Ended::Acknowledged);
        }
    }

    /// Records some jobs or events that are about to be stored together.
    fn begin(&mut self, event: bool) -> Vec<u64> {
        let group = self.ledger.number();
        let keys: Vec<_> = (0..self.rng.u8(1..4))
            .map(|_| self.ledger.number())
            .collect();
        let mut entries = self.ledger.entries();
        keys.iter()
            .for_each(|key| entries.begin(event, *key, group));
        keys
    }

    async fn write(
        &self,
        tx: &mut Tx<E>,
        jobs: &[u64],
        events: &[u64],
        job: Option<&JobHandle<E>>,
    ) -> Result<()> {
        for key in jobs {
            let id = self.queue.clone().typed().job(key).send_tx(tx).await?;
            self.ledger
                .entries()
                .note(false, *key, Stored::Unknown, Some(id));
        }
        for key in events {
            let offset = tx.publish_tx(NAME, key).await?;
            self.ledger
                .entries()
                .note(true, *key, Stored::Unknown, Some(offset));
        }
        if let Some(job) = job {
            let claim_ended = tx.ack_tx(job).await?;
            self.claim_ended(End::Done(claim_ended));
        }
        Ok(())
    }

    fn note(&self, jobs: &[u64], events: &[u64], stored: Stored) {
        let mut entries = self.ledger.entries();
        jobs.iter()
            .for_each(|key| entries.note(false, *key, stored, None));
        events
            .iter()
            .for_each(|key| entries.note(true, *key, stored, None));
    }

    fn keep(&self, job: Option<JobHandle<E>>) {
        self.ledger.entries().held.extend(job);
    }

    /// Returns `true` if the claim was ended. A claim that its caller still has cannot be lost in
    /// this test.
    fn claim_ended(&self, end: End<bool>) -> bool {
        let claim_ended = self.done(end);
        if claim_ended == Some(false) {
            self.ledger
                .report("a claim that nothing ended was lost".into());
        }
        claim_ended == Some(true)
    }

    fn done<T>(&self, end: End<T>) -> Option<T> {
        match end {
            End::Done(value) => Some(value),
            End::Dropped => None,
            End::Failed(violation) => {
                let ends = match &self.lifetime {
                    Lifetime::Permanent => false,
                    Lifetime::MayEnd(ends) => ends.load(Ordering::SeqCst),
                };
                if !ends {
                    self.ledger
                        .report(format!("{}: {violation}", self.runtime()));
                }
                None
            }
        }
    }

    fn runtime(&self) -> &'static str {
        match self.lifetime {
            Lifetime::Permanent => PERMANENT,
            Lifetime::MayEnd(_) => "may end",
        }
    }
}
