//! Cancelling the attempts whose jobs expire.
//!
//! An expired job frees its place in a limit or a group, so its handler must end. A claim tells the engine's clock to a
//! second. The rest is read only if a job is still held in its last second, once for all such jobs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::engine::{Engine, Job, LONGEST_WAIT, Scope, locked};
use crate::error::Result;
use crate::stop::StopToken;
use crate::store::Store;
use crate::times::SECOND;
use crate::worker::caught;

/// Time limit for reading the clock, and the time before an expiry at which it is read again.
const READ_TIME: Duration = Duration::from_millis(500);

/// The claimed jobs of a worker that have an expiry.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The token of each attempt, and the time by which its job has expired even if the clock cannot be read.
    attempts: BTreeMap<Key, (StopToken, Instant)>,
    read_at: Option<Instant>,
}

/// The expiry of a job, its id, and the number of its claim.
type Key = (i64, i64, i64);

impl Expiries {
    /// Cancels a token when the job expires, unless the result is dropped before. The claim was sent and answered at
    /// the given times.
    pub(crate) fn watch(
        self: &Arc<Self>,
        job: &Job,
        (sent, answered): (Instant, impl FnOnce() -> Instant),
        cancel: &StopToken,
    ) -> Option<Expiry> {
        let key = (job.expires_at?, job.id, job.claims);
        let left = between(job.claimed_at?, key.0);
        let mut state = locked(&self.state);
        state
            .attempts
            .insert(key, (cancel.clone(), answered() + left));
        let earliest = sent + left.saturating_sub(SECOND);
        if state.read_at.is_none_or(|at| earliest < at) {
            state.read_at = Some(earliest);
            self.changed.notify_one();
        }
        Some(Expiry(Arc::clone(self), key))
    }

    /// Cancels the attempts whose jobs have expired in this second of the engine's clock.
    pub(crate) fn cancel_at(&self, now: i64) {
        let next = || {
            let mut state = locked(&self.state);
            let first = state.attempts.first_entry()?;
            (first.key().0 <= now).then(|| first.remove())
        };
        // All are taken first: the end of one attempt must not start another of them.
        for (cancel, _) in Vec::from_iter(std::iter::from_fn(next)) {
            cancel.cancel();
        }
    }

    /// Follows the clock on the background runtime until the result is dropped.
    pub(crate) fn start<E: Engine>(
        self: &Arc<Self>,
        store: &Store<E>,
    ) -> Result<impl Send + use<E>> {
        let (all, background, store) = (
            Arc::clone(self),
            store.background().spawner()?,
            store.clone(),
        );
        Ok(background.run(async move {
            loop {
                let next = locked(&all.state).read_at;
                tokio::select! {
                    () = all.changed.notified() => {}
                    () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => all.check(&store).await,
                }
            }
        }))
    }

    /// Cancels the attempts that expire up to the next second, and plans the next check.
    async fn check<E: Engine>(&self, store: &Store<E>) {
        locked(&self.state).read_at = None;
        if self.first().is_none() {
            return;
        }
        let read = caught(async { store.live()?.read_schedules(Scope::AutoCommit, 0).await });
        let pause = match timeout(READ_TIME, read).await {
            // Only a test moves this clock, and that wakes nobody.
            Ok(Ok(clock)) if store.engine().clock_is_stopped() => {
                self.cancel_at(clock.now);
                self.first().map(|_| READ_TIME)
            }
            Ok(Ok(clock)) => {
                let next_second = clock.now.saturating_add(1);
                let mut rest = SECOND.saturating_sub(clock.subsec);
                self.cancel_at(clock.now);
                if self.first() == Some(next_second) {
                    sleep(std::mem::take(&mut rest)).await;
                    self.cancel_at(next_second);
                }
                self.first()
                    .map(|first| (rest + between(next_second, first)).saturating_sub(READ_TIME))
            }
            _ => {
                let overdue = |(key, (_, latest)): (&Key, &(_, Instant))| {
                    (*latest <= Instant::now()).then_some(key.0)
                };
                let passed = locked(&self.state)
                    .attempts
                    .iter()
                    .filter_map(overdue)
                    .max();
                self.cancel_at(passed.unwrap_or(i64::MIN));
                Some(READ_TIME)
            }
        };
        let next = pause.map(|pause| Instant::now() + pause);
        let mut state = locked(&self.state);
        state.read_at = state.read_at.into_iter().chain(next).min();
    }

    /// Returns the next expiry.
    fn first(&self) -> Option<i64> {
        locked(&self.state).attempts.keys().next().map(|key| key.0)
    }
}

fn between(from: i64, to: i64) -> Duration {
    Duration::from_secs(to.saturating_sub(from).max(0).unsigned_abs()).min(LONGEST_WAIT)
}

/// The expiry of one claimed job.
#[derive(Debug)]
pub(crate) struct Expiry(Arc<Expiries>, Key);

impl Expiry {
    pub(crate) fn has_passed(&self) -> bool {
        !locked(&self.0.state).attempts.contains_key(&self.1)
    }
}

impl Drop for Expiry {
    fn drop(&mut self) {
        locked(&self.0.state).attempts.remove(&self.1);
    }
}
