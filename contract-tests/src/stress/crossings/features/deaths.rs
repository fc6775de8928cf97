//! Jobs that die, and an operator who requeues or purges them.

use super::prelude::*;

/// Part of every round, because other features let jobs die too.
#[derive(Debug)]
pub(super) struct Deaths {
    handlers_fail: bool,
}

impl Deaths {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let handlers_fail = rng.bool();
        Self { handlers_fail }
    }
}

impl Feature for Deaths {
    fn attempt(&self, rng: &mut Rng, _: &Job, plan: &mut Plan) {
        if self.handlers_fail && one_in(rng, 12) {
            let error = PLANNED.into();
            plan.outcome = Outcome::Fail { error };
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
        let number = job.payload_as()?;
        if !requeues {
            let purge = async || queue.purge_dead(|dead| dead.id == job.id, 1).await;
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
