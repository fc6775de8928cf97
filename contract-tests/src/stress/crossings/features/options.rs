//! Options of jobs and attempts that need no check of their own.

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

/// Debounces of keyed jobs. For the audits they are further runs with a delay.
#[derive(Debug)]
pub(super) struct Debounces;

impl Feature for Debounces {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        let has_key = request.key.is_some();
        for job in request.jobs().filter(|_| has_key && one_in(rng, 3)) {
            *job = NewJob {
                on_conflict: OnConflict::RunAgain,
                group: job.group,
                delay_s: Some(2),
                is_debounced: true,
                ..NewJob::default()
            };
        }
    }
}
