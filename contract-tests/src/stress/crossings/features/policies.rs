//! Limits, rates, kept jobs and pauses that change while jobs run (Y1, Y6).

use super::prelude::*;

#[derive(Debug)]
pub(super) struct Policies {
    /// The greatest limit that a policy of the round has, if all have one.
    limit: Option<i64>,
}

impl Policies {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let limit = rng.bool().then(|| rng.i64(1..4));
        Self { limit }
    }
}

impl Feature for Policies {
    fn policy(&self, rng: &mut Rng, mut policy: Policy) -> Policy {
        if let Some(limit) = self.limit.or(one_in(rng, 3).then_some(4)) {
            policy = policy.limit(rng.i64(1..=limit));
        }
        if one_in(rng, 3) {
            let rated = policy.rate(rng.i64(50..200), Duration::from_secs(1));
            policy = rated.burst(rng.i64(1..5));
        }
        match rng.bool() {
            true => policy.keep_done(Duration::from_secs(rng.u64(1..4))),
            false => policy,
        }
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 600).await {
                round.set_policy(&mut rng).await?;
                if one_in(&mut rng, 4) {
                    let queue = round.queue(QUEUE);
                    round.patiently(async || queue.pause().await).await?;
                    round.goes_on(&mut rng, 300).await;
                    round.patiently(async || queue.resume().await).await?;
                }
            }
            Ok(())
        })
    }

    fn audit(&self, round: &Round) {
        let most = most_at_once(History::of(round).held.iter());
        if self.limit.is_some_and(|limit| most > limit) {
            round.report("a queue exceeds its limit", most);
        }
    }
}
