//! A consumer by key, some of whose events die and are requeued (KC1, KC3).

use super::prelude::*;

const KEYED: &str = "keyed";

#[derive(Debug)]
pub(super) struct ByKey {
    backlog: u32,
    /// The service sets a policy of its own on the consumer's queue.
    sets_policy: bool,
}

impl ByKey {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            backlog: pick(rng, &[4, 10_000]),
            sets_policy: rng.bool(),
        }
    }
}

async fn handle(
    tx: &mut Tx<BoxedEngine>,
    attempt: Attempt<Arc<Round>>,
    number: usize,
) -> Result<Outcome, Failure> {
    let (round, offset) = (&attempt.state, attempt.event_offset().unwrap_or(0));
    let run = (round.attempts).begin(KEYED, number, offset, attempt.event_key());
    check_last_error(round, &attempt);
    round.linger(round.rng().u64(..20)).await;
    round.attempts.done(run, Some(tx)).await?;
    let (is_first, error) = (round.attempts.count(KEYED, number) == 1, PLANNED.into());
    Ok(match number % 12 {
        2 if is_first => Outcome::Fail { error },
        7 if is_first && round.is_busy() => Outcome::Snooze(Duration::from_secs(1)),
        _ => Outcome::Done,
    })
}

impl Feature for ByKey {
    fn consumer(&self) -> Option<&'static str> {
        Some(KEYED)
    }

    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let queue = store.queue(KEYED, QueueOpts::default())?.typed();
        let source = store.stream(STREAM)?.typed().by_key(queue.slots(2));
        Ok(worker.handle_tx(source.max_backlog(self.backlog), handle))
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 600).await {
                if self.sets_policy {
                    let policy = Policy::default().keep_done(Duration::from_secs(rng.u64(1..9)));
                    let set = async || round.queue(KEYED).set_policy(policy).await;
                    round.patiently(set).await?;
                }
                self.tidy(round).await?;
            }
            Ok(())
        })
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        let requeue = async || {
            round
                .queue(KEYED)
                .requeue_where(|_| true, 99)
                .await
                .map(drop)
        };
        Box::pin(round.patiently(requeue))
    }

    fn audit(&self, round: &Round) {
        for key in events::KEYS {
            events::audit(round, KEYED, |_, event| event.key == key);
        }
    }
}
