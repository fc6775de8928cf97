//! A transaction that touches a running job and stays open: the other jobs of its queue start and end.

use super::prelude::*;

const HELD: &str = "held";

#[derive(Debug)]
pub(super) struct OpenTx(TxAction);

impl OpenTx {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let enqueue = TxAction::Enqueue(NewJob {
            on_conflict: pick(rng, &RULES),
            ..NewJob::default()
        });
        Self(
            rng.choice([TxAction::Cancel(0), TxAction::CancelKey, enqueue])
                .unwrap(),
        )
    }

    async fn hold(&self, round: &Round, touched: &StopToken, commits: bool) -> Result<()> {
        let (queue, job) = (round.queue(HELD), NewJob::default());
        // Jobs without a key share their acks.
        let key = (self.0 != TxAction::Cancel(0)).then_some(HELD);
        let id = job.enqueue(&queue, None, key, 0).await?.id;
        let has_started = async || Ok(round.attempts.count(HELD, 0) > 0);
        round.expect("a job does not start", has_started).await?;
        let mut tx = round.store().begin_tx().await?;
        match &self.0 {
            TxAction::Enqueue(job) => {
                job.enqueue(&queue, Some(&mut tx), Some(HELD), 0).await?;
            }
            TxAction::CancelKey => drop(round.queue(HELD).cancel_unique_tx(&mut tx, HELD).await?),
            _ => drop(round.queue(HELD).cancel_tx(&mut tx, id).await?),
        }
        touched.cancel();
        for _ in 0..3 {
            let other = job.enqueue(&queue, None, None, 1).await?.id;
            let has_ended = async || Ok(queue.get_job(other).await?.is_none());
            if !(round.expect("an open transaction holds up another job", has_ended)).await? {
                break;
            }
        }
        match commits {
            true => tx.commit().await?,
            false => tx.rollback().await?,
        }
        let has_ended = async || Ok(queue.get_job(id).await?.is_none());
        round
            .expect("a touched job does not end", has_ended)
            .await?;
        // It may have a further run.
        let mut tx = round.store().begin_tx().await?;
        round.queue(HELD).cancel_unique_tx(&mut tx, HELD).await?;
        tx.commit().await
    }
}

impl Feature for OpenTx {
    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            if !round.database.concurrent_writers() {
                return Ok(());
            }
            // The queue has one worker, because a second would hide that the first stands still.
            let (store, touched, stop) = (round.store(), StopToken::new(), StopToken::new());
            let queue = store.queue(HELD, QueueOpts::default())?.typed::<usize>();
            let worker = store.worker("holder", (Arc::clone(round), touched.clone()));
            let worker = worker.handle(queue.slots(8), async |attempt, number| {
                let (round, touched) = &attempt.state;
                round.attempts.begin(HELD, number, attempt.id, None);
                touched.cancelled().await;
                Ok(Done)
            });
            let hold = async {
                let held = self.hold(round, &touched, rng.bool()).await;
                touched.cancel();
                stop.cancel();
                held
            };
            let (held, summary) = tokio::join!(hold, worker.run(stop.clone()));
            summary.and(held)
        })
    }
}
