//! The record of all attempts, and of the effects that have committed with them.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Instant;

use alkstore::engine::locked;
use alkstore::{BoxedEngine, EnqueueOpts, Job, Result, Tx};

use super::round::Round;

/// A queue without a worker. An effect is a job in it, because an enqueue waits for no other transaction.
const EFFECTS: &str = "effects";

/// One call of a handler.
#[derive(Debug, Clone)]
pub(super) struct Run {
    /// Name of the queue or consumer.
    pub(super) source: &'static str,
    /// The payload: the number of its enqueue or event.
    pub(super) number: usize,
    /// Id of the job, or offset of the event.
    pub(super) id: i64,
    pub(super) key: Option<String>,
    pub(super) began: Instant,
    /// Time at which the handler returned `Done`.
    pub(super) done: Option<Instant>,
    /// The transaction of the handler has committed.
    pub(super) has_effect: bool,
}

#[derive(Default)]
pub(super) struct Attempts(Mutex<Vec<Run>>);

impl Attempts {
    /// Records the start of a handler, and returns the index of its run.
    pub(super) fn begin(
        &self,
        source: &'static str,
        number: usize,
        id: i64,
        key: Option<&str>,
    ) -> usize {
        let mut runs = locked(&self.0);
        runs.push(Run {
            source,
            number,
            id,
            key: key.map(str::to_owned),
            began: Instant::now(),
            done: None,
            has_effect: false,
        });
        runs.len() - 1
    }

    /// Records that a handler is about to return `Done`, and writes its effect if it has a transaction.
    pub(super) async fn done(&self, run: usize, tx: Option<&mut Tx<BoxedEngine>>) -> Result<()> {
        if let Some(tx) = tx {
            tx.enqueue_tx(EFFECTS, EnqueueOpts::default(), &run).await?;
        }
        locked(&self.0)[run].done = Some(Instant::now());
        Ok(())
    }

    /// Moves the committed effects from the database to the record.
    pub(super) async fn collect_effects(&self, round: &Round) -> Result<()> {
        let queue = round.queue(EFFECTS);
        loop {
            let claim = async || queue.claim_batch("audit", 1000).await;
            let effects = round.patiently(claim).await?;
            if effects.is_empty() {
                return Ok(());
            }
            for effect in &effects {
                locked(&self.0)[effect.payload_as::<usize>()?].has_effect = true;
            }
            round
                .patiently(async || queue.ack_batch(&effects).await)
                .await?;
        }
    }

    pub(super) fn get(&self, run: usize) -> Run {
        locked(&self.0)[run].clone()
    }

    /// Returns the runs of a queue or consumer, in the order of their starts.
    pub(super) fn of(&self, source: &str) -> Vec<Run> {
        let runs = locked(&self.0);
        Vec::from_iter(runs.iter().filter(|run| run.source == source).cloned())
    }

    /// Returns the number of runs of a payload.
    pub(super) fn count(&self, source: &str, number: usize) -> usize {
        let is_same = |run: &&Run| run.source == source && run.number == number;
        locked(&self.0).iter().filter(is_same).count()
    }

    pub(super) fn sources(&self) -> BTreeSet<&'static str> {
        locked(&self.0).iter().map(|run| run.source).collect()
    }
}

/// The error of attempts that fail on purpose.
pub(super) const PLANNED: &str = "planned";

/// Reports a job that has lost an attempt to anything but its handler's choice, an expiry or a lapse.
pub(super) fn check_last_error(round: &Round, job: &Job) {
    let is_excused = job.expires_at.is_some() || job.has_lapsed();
    if let Some(error) = job.last_error.as_deref()
        && error != PLANNED
        && !is_excused
    {
        round.report("the library costs a job an attempt", (&job.queue, error));
    }
}

/// Returns the greatest number of runs that were under way at once.
pub(super) fn most_at_once<'r>(runs: impl Iterator<Item = &'r Run>) -> i64 {
    let changes = runs.filter_map(|run| Some([(run.began, 1), (run.done?, -1)]));
    let mut changes = Vec::from_iter(changes.flatten());
    changes.sort_unstable();
    let mut running = 0;
    let counts = changes.into_iter().map(|(_, change)| {
        running += change;
        running
    });
    counts.max().unwrap_or(0)
}

impl Round {
    pub(super) fn loses_claims(&self) -> bool {
        self.features.iter().any(|feature| feature.loses_claims())
    }
}
