//! Jobs that die, their notices, and an operator who requeues or purges them.

use alkstore::engine::locked;

use super::prelude::*;

const NOTICES: &str = "work:deaths";

/// Part of every round, because other features let jobs die too.
#[derive(Debug)]
pub(super) struct Deaths {
    handlers_fail: bool,
    has_notices: bool,
}

impl Deaths {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            handlers_fail: rng.bool(),
            has_notices: rng.bool(),
        }
    }
}

impl Feature for Deaths {
    fn attempt(&self, rng: &mut Rng, _: &Job, plan: &mut Plan) {
        if self.handlers_fail && one_in(rng, 12) {
            let error = PLANNED.into();
            plan.outcome = Outcome::Fail { error };
        }
    }

    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        if !self.has_notices {
            return Ok(worker);
        }
        let queue = store.queue(QUEUE, QueueOpts::default())?.typed::<usize>();
        Ok(
            worker.handle_tx(queue.deaths().slots(2), async |tx, notice, dead| {
                let attempts = &notice.state.attempts;
                let run = attempts.begin(NOTICES, dead.payload, dead.id, None);
                Ok(attempts.done(run, Some(tx)).await?)
            }),
        )
    }

    fn audit(&self, round: &Round) {
        let mut noticed = round.attempts.of(NOTICES);
        noticed.retain(|run| run.has_effect);
        let mut noticed = Vec::from_iter(noticed.iter().map(|run| run.id));
        noticed.sort_unstable();
        let dead = Vec::from_iter(locked(&round.work.dead).iter().copied());
        if self.has_notices && noticed != dead {
            round.report(
                "the notices are not those of the dead jobs",
                (noticed, dead),
            );
        }
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 300).await {
                end_dead_jobs(round, !one_in(&mut rng, 4)).await?;
            }
            Ok(())
        })
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        Box::pin(end_dead_jobs(round, false))
    }
}

async fn end_dead_jobs(round: &Round, requeues: bool) -> Result<()> {
    let queue = round.queue(QUEUE);
    for job in queue.jobs(JobState::Dead, None, 100).await?.jobs {
        check_last_error(round, &job);
        locked(&round.work.dead).insert(job.id);
        let number = job.payload_as()?;
        if !requeues {
            let purge = async || queue.purge(job.id).await;
            round.patiently(purge).await?;
            round.work.update(number, |call| call.has_died = true);
        } else if (round
            .patiently(async || queue.requeue(job.id).await)
            .await?)
            .is_some()
        {
            round.work.update(number, |call| call.was_requeued = true);
        }
    }
    Ok(())
}
