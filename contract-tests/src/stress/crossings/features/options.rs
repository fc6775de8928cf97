//! Options of jobs, attempts and workers that need no check of their own.

use super::prelude::*;

#[derive(Debug)]
pub(super) struct Delays;

impl Feature for Delays {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        (request.jobs()).for_each(|job| job.delay_s = one_in(rng, 5).then_some(1));
    }
}

#[derive(Debug)]
pub(super) struct Priorities;

impl Feature for Priorities {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        request.jobs().for_each(|job| job.priority = rng.i64(-1..2));
    }
}

#[derive(Debug)]
pub(super) struct Expiry;

impl Feature for Expiry {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        (request.jobs()).for_each(|job| job.expires_s = one_in(rng, 4).then(|| rng.u32(1..3)));
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 1000).await {
                self.tidy(round).await?;
            }
            Ok(())
        })
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        let sweep = async || round.queue(QUEUE).sweep_expired().await.map(drop);
        Box::pin(round.patiently(sweep))
    }
}

#[derive(Debug)]
pub(super) struct Sql;

impl Feature for Sql {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        request.jobs().for_each(|job| job.in_sql = one_in(rng, 3));
    }
}

/// Retries and snoozes.
#[derive(Debug)]
pub(super) struct Retries;

impl Feature for Retries {
    fn attempt(&self, rng: &mut Rng, _: &Job, plan: &mut Plan) {
        let (after, error) = (Duration::from_secs(pick(rng, &[0, 0, 1])), PLANNED.into());
        match rng.u8(..10) {
            0 => plan.outcome = Outcome::Retry { after, error },
            1 => plan.outcome = Outcome::Snooze(after),
            _ => {}
        }
    }
}

/// Claims ahead by a number of jobs, or by the worker's own estimate.
#[derive(Debug)]
pub(super) struct Prefetch(Option<usize>);

impl Prefetch {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self(pick(rng, &[None, Some(2), Some(20)]))
    }
}

impl Feature for Prefetch {
    fn worker(&self, _: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        Ok(match self.0 {
            Some(jobs) => worker.prefetch(jobs),
            None => worker.prefetch_auto(),
        })
    }
}
