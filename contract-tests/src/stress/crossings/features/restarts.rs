//! Workers that are replaced, and a further process that comes and goes.

use super::super::process::Processes;
use super::prelude::*;

#[derive(Debug)]
pub(super) struct Restarts {
    /// A stop drops the running attempts at once.
    abrupt: bool,
}

impl Restarts {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let abrupt = one_in(rng, 3);
        Self { abrupt }
    }
}

impl Feature for Restarts {
    fn worker(&self, _: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        Ok(match self.abrupt {
            true => worker.grace(Duration::ZERO).abort_after(Duration::ZERO),
            false => worker,
        })
    }

    fn loses_claims(&self) -> bool {
        self.abrupt
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 400).await {
                round.restart_worker(rng.usize(..Processes::COUNT))?;
                let (store, stop) = (round.database.open().await, StopToken::new());
                let worker = round.start_worker(&store, stop.clone())?;
                round.goes_on(&mut rng, 600).await;
                stop.cancel();
                if let Err(error) = worker.await {
                    round.report("a worker panics", error);
                }
                store.close().await;
            }
            Ok(())
        })
    }
}
