//! Jobs whose lease has lapsed run apart before they die of it.
//!
//! A job that kills its process takes the attempts beside it along. They lapse together, would be claimed
//! together, and would die together. One lapse is usual, for example after the loss of a host, so it costs
//! no concurrency. From its third attempt on, and in its last one, a job that has lapsed runs beside no other
//! such job of the store. The others are released first: a claim that waits would lose its attempt as well.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::attempt::Claimed;
use crate::engine::Engine;
use crate::engine::log::Report;
use crate::worker::Shared;

/// Time for which a queue claims nothing, so that the released jobs keep their position.
const PATIENCE: Duration = Duration::from_secs(2);

/// Seconds by which they are put off after that, so that the jobs behind them run.
const PUT_OFF_S: i64 = 2;

/// Time for the other queues of the process to release their lapsed jobs before one starts.
const HEAD_START: Duration = Duration::from_millis(100);

/// The turn of a lapsed job, which ends when it is dropped.
pub(crate) type Turn = Box<dyn Send + Sync>;

/// The lapsed jobs of one queue.
#[derive(Debug, Default)]
pub(crate) struct LapsedJobs {
    /// End of the patience with the jobs that have the turn.
    until: Option<Instant>,
    any_released: bool,
}

impl LapsedJobs {
    /// Releases the jobs that must not run now, and leaves the others in `jobs`.
    pub(crate) async fn admit<E: Engine>(
        &mut self,
        jobs: &mut Vec<Arc<Claimed<E>>>,
        shared: &Shared<E>,
    ) {
        let turns = &shared.store.turns().lapsed;
        let mut any_apart = false;
        let refused = jobs.extract_if(.., |claimed| {
            let job = &*claimed.job;
            if !job.has_lapsed() {
                return false;
            }
            let runs_apart = job.attempts >= job.max_attempts.min(3);
            let turn = match runs_apart {
                true => Arc::clone(turns)
                    .try_write_owned()
                    .map(|turn| Box::new(turn) as Turn),
                false => Arc::clone(turns)
                    .try_read_owned()
                    .map(|turn| Box::new(turn) as Turn),
            };
            let Ok(turn) = turn else { return true };
            shared
                .store
                .ends()
                .log(Report::Lapsed, job, job.attempts, "");
            claimed.keep(turn);
            any_apart |= runs_apart;
            self.until = None;
            false
        });
        let refused: Vec<_> = refused.collect();
        self.any_released = !refused.is_empty();
        if self.any_released {
            let until = *self.until.get_or_insert(Instant::now() + PATIENCE);
            let delay = if Instant::now() < until { 0 } else { PUT_OFF_S };
            join_all(refused.iter().map(|job| job.release(delay))).await;
        }
        if any_apart {
            sleep(HEAD_START).await;
        }
    }

    /// Waits a while for the turn of the released jobs.
    pub(crate) async fn wait<E: Engine>(&self, shared: &Shared<E>) {
        if let Some(until) = self.until.filter(|_| self.any_released) {
            timeout_at(until, shared.store.turns().lapsed.write())
                .await
                .ok();
        }
    }
}
