//! Workflows that meet signals in open transactions, children, keys, groups, limits, lapses,
//! cancels and requeues (RU1 to RU8).
//!
//! No wait times out, so a lost wake is a job that does not end.

use std::fmt;
use std::sync::Mutex;

use alkstore::engine::locked;
use alkstore::{DAY, EnqueueOutcome, SECOND, TypedQueue};

use super::prelude::*;

const RUNS: &str = "runs";
const CHILDREN: &str = "children";
/// The names of the effects of the first and the last step, and of the children.
const EFFECTS: [&str; 3] = [RUNS, "last steps", CHILDREN];

pub(super) struct Runs {
    policy: Policy,
    /// The runs that were sent, by their payloads.
    sent: Mutex<Vec<Sent>>,
}

#[derive(Clone, Copy)]
struct Sent {
    id: i64,
    /// Number of the signals that have committed.
    signals: usize,
    is_cancelled: bool,
}

impl fmt::Debug for Runs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Runs({:?})", self.policy)
    }
}

/// Number of the signals that a run waits for, and of its children.
fn parts(number: usize) -> usize {
    number % 3
}

fn queue(store: &BoxedStore, name: &str) -> Result<TypedQueue<BoxedEngine, usize>> {
    let opts = QueueOpts::default()
        .max_attempts(99)
        .backoff_base(Duration::ZERO);
    Ok(store.queue(name, opts)?.typed())
}

async fn handle(
    mut run: Attempt<Arc<Round>>,
    number: usize,
    children: TypedQueue<BoxedEngine, usize>,
) -> Result<Outcome, Failure> {
    let (round, run_id) = (Arc::clone(&run.state), run.run_id.unwrap_or(run.id));
    let mut rng = round.rng();
    check_last_error(&round, &run);
    let effect = async |run: &Attempt<_>, name, lingers| {
        run.step_tx(name, async |tx| {
            let effect = round.attempts.begin(name, number, run_id, None);
            round.linger(lingers).await;
            Ok(round.attempts.done(effect, Some(tx)).await?)
        })
        .await
    };
    effect(&run, EFFECTS[0], rng.u64(..10)).await?;
    if run.step("payload", async || Ok(number)).await? != number {
        round.report("a run has a new payload under old steps", (run_id, number));
    }
    for nth in 0..parts(number) {
        match rng.u8(..12) {
            0 if round.is_busy() => return Err(PLANNED.into()),
            1 if round.is_busy() => {
                return Ok(Outcome::Fail {
                    error: PLANNED.into(),
                });
            }
            _ => {}
        }
        let signal = run.signal::<usize>("next", DAY).await?;
        if signal != Some(nth) {
            round.report("a run gets another signal", (run_id, nth, signal));
        }
    }
    let joined = run
        .join("join", children.each(&vec![number; parts(number)]), DAY)
        .await?;
    if usize::try_from(joined.done) != Ok(parts(number)) {
        round.report("a join ends before its children", joined);
    }
    if number % 8 == 7 {
        run.sleep("sleep", SECOND / 2).await?;
    }
    effect(&run, EFFECTS[1], rng.u64(..10)).await?;
    Ok(Outcome::Done)
}

impl Runs {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut policy = Policy::default();
        policy.limit = one_in(rng, 3).then_some(2);
        policy.group_limit = one_in(rng, 3).then_some(2);
        Self {
            policy,
            sent: Mutex::default(),
        }
    }

    async fn start(&self, round: &Round, rng: &mut Rng) -> Result<()> {
        let (queue, number) = (queue(round.store(), RUNS)?, locked(&self.sent).len());
        let (key, group) = (number.to_string(), rng.bool().then(|| pick(rng, &GROUPS)));
        let send = async || {
            let job = queue.job(&number).unique(&key, OnConflict::Keep);
            group
                .into_iter()
                .fold(job, |job, group| job.group(group))
                .send()
                .await
        };
        let id = round.patiently(send).await?.id;
        locked(&self.sent).push(Sent {
            id,
            signals: 0,
            is_cancelled: false,
        });
        Ok(())
    }

    /// Sends the next signal of a run, which may be one that it does not wait for.
    async fn signal(&self, round: &Round, rng: &mut Rng, number: usize) -> Result<()> {
        let (store, Sent { id, signals, .. }) = (round.store(), locked(&self.sent)[number]);
        let (queue, mut tx) = (
            queue(store, RUNS)?,
            round.patiently(async || store.begin_tx().await).await?,
        );
        let workflow = match rng.bool() {
            true => queue.workflow(id),
            false => queue.workflow_by_key(&number.to_string()),
        };
        let outcome = workflow
            .signal_untyped_tx(&mut tx, "next", &signals)
            .await?;
        let is_sent = outcome != alkstore::SignalOutcome::NotFound;
        round.linger(rng.u64(..30)).await;
        if one_in(rng, 6) {
            return tx.rollback().await;
        }
        tx.commit().await?;
        locked(&self.sent)[number].signals += usize::from(is_sent);
        Ok(())
    }

    /// Tries to give a run that has begun a new payload.
    async fn replace(&self, round: &Round, number: usize) -> Result<()> {
        let (store, key) = (round.store(), number.to_string());
        let (queue, mut tx) = (
            queue(store, RUNS)?,
            round.patiently(async || store.begin_tx().await).await?,
        );
        let sent = queue
            .job(&usize::MAX)
            .unique(&key, OnConflict::Replace)
            .send_tx(&mut tx)
            .await?;
        let job = tx.get_job_tx(RUNS, sent.id).await?;
        tx.rollback().await?;
        if sent.outcome == EnqueueOutcome::Replaced
            && job.is_some_and(|job| job.run_id.is_some_and(|id| id != job.id))
        {
            round.report("a requeued run is replaced", sent);
        }
        Ok(())
    }

    async fn requeue(round: &Round) -> Result<()> {
        let queue = round.queue(RUNS);
        round
            .patiently(async || queue.requeue_where(|_| true, 99).await)
            .await
            .map(drop)
    }
}

impl Feature for Runs {
    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let children = queue(store, CHILDREN)?;
        let worker = worker.handle_tx(children.slots(2), async |tx, child, number| {
            let attempts = &child.state.attempts;
            Ok(attempts
                .done(attempts.begin(CHILDREN, number, child.id, None), Some(tx))
                .await?)
        });
        Ok(
            worker.handle(queue(store, RUNS)?.slots(3), move |run, number| {
                handle(run, number, children)
            }),
        )
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            let queue = round.queue(RUNS);
            round
                .patiently(async || queue.set_policy(self.policy).await)
                .await?;
            self.start(round, &mut rng).await?;
            while round.goes_on(&mut rng, 40).await {
                let sent = locked(&self.sent).len();
                let number = rng.usize(sent.saturating_sub(4)..sent);
                match rng.u8(..20) {
                    0..5 => self.start(round, &mut rng).await?,
                    5..7 => Self::requeue(round).await?,
                    7..9 => self.replace(round, number).await?,
                    9 => {
                        let cancel = async || queue.cancel_unique(&number.to_string()).await;
                        let is_cancelled = round.patiently(cancel).await?;
                        locked(&self.sent)[number].is_cancelled |= is_cancelled;
                    }
                    10 => {
                        if let Some(job) = round
                            .patiently(async || queue.claim_one("dying").await)
                            .await?
                        {
                            round.abandon(&job).await?;
                        }
                    }
                    _ => self.signal(round, &mut rng, number).await?,
                }
            }
            Ok(())
        })
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        Box::pin(async move {
            Self::requeue(round).await?;
            let sent = locked(&self.sent).clone();
            for (number, sent) in sent.into_iter().enumerate() {
                if sent.signals < parts(number) && !sent.is_cancelled {
                    self.signal(round, &mut round.rng(), number).await?;
                }
            }
            Ok(())
        })
    }

    fn audit(&self, round: &Round) {
        let effects = EFFECTS.map(|name| round.attempts.of(name));
        for (number, sent) in locked(&self.sent).iter().enumerate() {
            let counts = effects.iter().map(|all| {
                all.iter()
                    .filter(|run| run.number == number && run.has_effect)
                    .count()
            });
            let (counts, expected) = (Vec::from_iter(counts), [1, 1, parts(number)]);
            let is_right = |(count, expected): (&usize, usize)| {
                *count == expected || sent.is_cancelled && *count == 0
            };
            if !std::iter::zip(&counts, expected).all(is_right) {
                round.report(
                    "the steps of a run have other effects",
                    (sent.id, counts, expected),
                );
            }
        }
    }
}
