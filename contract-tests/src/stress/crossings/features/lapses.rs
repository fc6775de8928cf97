//! Claims that are abandoned, as by a process that has died.

use super::prelude::*;

#[derive(Debug)]
pub(super) struct Lapses;

impl Feature for Lapses {
    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 200).await {
                let claim = async || round.queue(QUEUE).claim_one("dying").await;
                if let Some(job) = round.patiently(claim).await? {
                    round.abandon(&job).await?;
                }
            }
            Ok(())
        })
    }
}
