//! Polling many idle queues with one statement.
//!
//! Without `LISTEN`, a timer wakes all workers at once, and each of their queues makes a claim.
//! Claims on queues that were empty last time wait briefly for each other, and one statement checks
//! them all. Only the queues that may have work go on to claim.
//!
//! The statement starts after every claim that it answers, so no claim misses an earlier commit.

use std::collections::HashSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use alkstore::engine::{Scope, locked};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::statements::CLAIMING;
use crate::Postgres;
use crate::sql::{NOW, get};
use crate::statement::Statement;

/// Claims this soon after the timer were probably prompted by it. Other claims usually follow a
/// local enqueue, and would only be delayed by a poll.
const AFTER_TIMER: Duration = Duration::from_millis(50);

/// The poll starts once no claim has joined it for this long.
const GATHER_TIME: Duration = Duration::from_millis(2);

/// If the poll takes longer than this, its claims go ahead separately.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The claims that are waiting for the next poll.
#[derive(Debug, Default)]
pub(crate) struct SharedPoll(Mutex<Vec<Waiter>>);

#[derive(Debug)]
struct Waiter {
    queue: String,
    /// Dropped without a message if the queue needs a claim of its own.
    is_idle: oneshot::Sender<()>,
}

/// Selects those of the queues `$2` that are quiet and empty.
pub(super) fn statement(schema: &str) -> Statement {
    let text = format!(
        "SELECT name FROM unnest($2::text[]) AS name
        WHERE NOT EXISTS (SELECT FROM {schema}.claim_quiet({NOW}, name, NULL, 0, 0, false, NULL, NULL))"
    );
    Statement::new(CLAIMING, text).allow_reserved()
}

impl Postgres {
    /// Returns `true` if a shared poll has shown that a claim would find nothing.
    pub(super) async fn is_idle_by_shared_poll(&self, queue: &str) -> bool {
        let inner = self.inner();
        // The poll has no watermarks, so an old snapshot would slow it down for every queue.
        if !inner.listener.timer_fired_within(AFTER_TIMER) || self.saw_old_snapshot(queue) {
            return false;
        }
        let Ok(background) = inner.pool.background.spawner() else {
            return false;
        };
        let (is_idle, reply) = oneshot::channel();
        let is_first = {
            let mut waiters = locked(&inner.features.shared_poll.0);
            let queue = queue.to_owned();
            waiters.push(Waiter { queue, is_idle });
            waiters.len() == 1
        };
        if is_first {
            background.spawn(self.clone().run_shared_poll());
        }
        matches!(timeout(MAX_WAIT, reply).await, Ok(Ok(())))
    }

    async fn run_shared_poll(self) {
        let inner = self.inner();
        let waiters = inner.features.shared_poll.gather().await;
        if waiters.len() == 1 {
            return;
        }
        let queues = Vec::from_iter(waiters.iter().map(|waiter| waiter.queue.as_str()));
        let statement = &self.sql().claims.shared_poll;
        let arguments = || inner.arguments().add(&queues);
        let started = Instant::now();
        let idle = inner.read(Scope::AutoCommit, statement, arguments, |row| {
            get(row, "name")
        });
        // After an error, each queue's own claim reports the problem.
        let idle = HashSet::<String>::from_iter(idle.await.unwrap_or_default());
        let time_per_queue = started.elapsed() / u32::try_from(waiters.len()).unwrap_or(u32::MAX);
        for waiter in waiters {
            if idle.contains(&waiter.queue) {
                inner
                    .features
                    .watermarks
                    .record_poll(&waiter.queue, time_per_queue);
                waiter.is_idle.send(()).ok();
            }
        }
    }
}

impl SharedPoll {
    async fn gather(&self) -> Vec<Waiter> {
        let started = Instant::now();
        loop {
            let before = locked(&self.0).len();
            sleep(GATHER_TIME).await;
            let mut waiters = locked(&self.0);
            if waiters.len() == before || started.elapsed() > AFTER_TIMER {
                return std::mem::take(&mut waiters);
            }
        }
    }
}
