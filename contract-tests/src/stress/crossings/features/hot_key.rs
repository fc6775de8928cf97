//! A key that overlapping transactions ask for without a gap: its job starts again and again.

use futures::future::try_join_all;

use super::super::request::with_key;
use super::prelude::*;
use crate::sql::SqlCall;

const HOT: &str = "hot";
const CLIENTS: usize = 4;
const RUNS: usize = 4;

#[derive(Debug)]
pub(super) struct HotKey {
    on_conflict: OnConflict,
    in_sql: bool,
    handler_in_tx: bool,
}

impl HotKey {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            on_conflict: pick(rng, &RULES),
            in_sql: rng.bool(),
            handler_in_tx: rng.bool(),
        }
    }

    async fn ask(&self, round: &Round, stop: &StopToken) -> Result<()> {
        let (store, mut rng) = (round.store(), round.rng());
        let (queue, rule) = (store.queue(HOT, QueueOpts::default())?, self.on_conflict);
        while !stop.is_cancelled() {
            let mut tx = round.patiently(async || store.begin_tx().await).await?;
            if self.in_sql {
                let call = with_key(SqlCall::enqueue(HOT, "0"), HOT, rule);
                round.database.call_sql(tx.connection(), &call).await?;
            } else {
                (queue
                    .clone()
                    .typed()
                    .job(&0)
                    .unique(HOT, rule)
                    .send_tx(&mut tx))
                .await?;
            }
            round.linger(rng.u64(20..50)).await;
            tx.commit().await?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

async fn handle(attempt: Attempt<Arc<Round>>, number: usize) -> Result<Done, Failure> {
    check_last_error(&attempt.state, &attempt);
    attempt.state.attempts.begin(HOT, number, attempt.id, None);
    Ok(Done)
}

impl Feature for HotKey {
    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let queue = store.queue(HOT, QueueOpts::default())?.typed();
        Ok(match self.handler_in_tx {
            true => worker.handle_tx(queue.slots(1), async |_, job, n| handle(job, n).await),
            false => worker.handle(queue.slots(1), handle),
        })
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, _: Rng) -> Task<'a> {
        Box::pin(async move {
            let stop = StopToken::new();
            let watch = async {
                for run in 1..=RUNS {
                    // Attempts that give way do not count as runs.
                    let has_run = async || {
                        let mut runs = round.attempts.of(HOT);
                        runs.dedup_by_key(|run| run.id);
                        Ok(runs.len() >= run)
                    };
                    if !round.expect("a key in demand starves", has_run).await? {
                        break;
                    }
                }
                stop.cancel();
                Ok(())
            };
            let clients = try_join_all((0..CLIENTS).map(|_| self.ask(round, &stop)));
            tokio::try_join!(watch, clients).map(drop)
        })
    }
}
