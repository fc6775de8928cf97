//! Noticing when a claimed job expires.
//!
//! An expired job no longer counts against its queue's limit or its group, so its handler has to
//! stop promptly. Expiry follows the database's clock, which a claim reports only to the second.
//! We read that clock precisely only if a job is still held shortly before it expires.

use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::Leases;
use crate::engine::{Engine, Scope};
use crate::times::SECOND;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::seconds;
use crate::worker::jobs::tracker::State;

/// The time allowed for reading the clock, and so also how long before an expiry it is read.
const READ_TIME: Duration = Duration::from_millis(500);

impl<E: Engine> Leases<E> {
    /// Revokes the jobs that expire by the next full second, and returns when to look again.
    pub(super) async fn expire_jobs(&self) -> Option<Instant> {
        self.earliest(State::next_expiry)?;
        let store = &self.shared.store;
        // Reading zero schedules returns just the clock, and every engine supports it.
        let read = catch_engine_panic(async {
            store
                .engine_if_open()?
                .read_schedules(Scope::AutoCommit, 0)
                .await
        });
        let Ok(Ok(clock)) = timeout(READ_TIME, read).await else {
            let now = self.shared.now();
            for tracker in self.trackers() {
                tracker.update(|state| state.database_time_unknown(now));
            }
            return Some(now + READ_TIME);
        };
        self.database_time_reached(clock.now);
        if store.engine().clock_is_stopped() {
            // A test moves this clock without telling us, so we have to poll.
            return Some(self.shared.now() + READ_TIME);
        }

        let next_second = clock.now.saturating_add(1);
        let until_next_second = SECOND.saturating_sub(clock.subsec);
        let next_second_at = self.shared.now() + until_next_second;
        if self.earliest(State::next_expiry)? == next_second {
            sleep(until_next_second).await;
            self.database_time_reached(next_second);
        }
        let next_expiry = self.earliest(State::next_expiry)?;
        let remaining = seconds(next_expiry.saturating_sub(next_second));
        Some(next_second_at + remaining.saturating_sub(READ_TIME))
    }

    fn database_time_reached(&self, second: i64) {
        for tracker in self.trackers() {
            tracker.update(|state| state.database_time_reached(second));
        }
    }
}
