//! The engine trait for administration: listings, statistics, dead jobs and pausing queues.

mod values;

use std::collections::BTreeMap;
use std::future::Future;

use alkstore_macros::facade;

use crate::engine::Stamp;
use crate::engine::activity::{ActivityRow, AttemptCounts};
use crate::engine::deaths::{DeathNotices, lacks_death_notices};
use crate::engine::job::Job;
use crate::engine::{Backend, Scope};
use crate::error::{Error, Result};
pub use values::*;

/// Administration and monitoring.
///
/// Listings by name are paginated. They return up to `limit` entries whose names are greater than
/// `after`, in ascending byte order.
#[facade]
pub trait Operate: Backend {
    /// Makes one round trip to the database.
    ///
    /// **Required.**
    fn ping(&self) -> impl Future<Output = Result<()>> + Send;

    /// Returns named health metrics for the database and the engine. Return at least one, such as `schema_version`.
    ///
    /// **Required.**
    fn facts(&self) -> impl Future<Output = Result<BTreeMap<&'static str, i64>>> + Send;

    /// Returns the names of up to `limit` queues that have jobs or a policy, or are paused, in any
    /// order.
    ///
    /// **Required.**
    fn list_queues(&self, limit: i64) -> impl Future<Output = Result<Vec<String>>> + Send;

    /// Counts each queue's jobs, capping every count at `limit`.
    ///
    /// **Required.**
    fn count_jobs(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> impl Future<Output = Result<Vec<JobCounts>>> + Send;

    /// Returns up to `limit` jobs of a list after a position.
    ///
    /// **Required.**
    fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Like [`Operate::list_jobs`], but stops after the job that brings the total
    /// [`Job::page_bytes`] to `bytes` or more. `bytes` is at least 1.
    ///
    /// **Optional** (limits memory use). The default ignores `bytes`.
    fn list_jobs_within(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send {
        let _ = bytes;
        self.list_jobs(queue, list, after, limit)
    }

    /// Returns up to `limit` dead jobs with ids below `before`, from the highest id down. `bytes` is as for
    /// [`Operate::list_jobs_within`].
    ///
    /// **Optional** (a quick dashboard). The default reads all earlier dead jobs, and ignores `bytes`.
    fn list_newest_dead(
        &self,
        queue: &str,
        before: i64,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send {
        let _ = bytes;
        async move {
            let (mut newest, mut after) = (Vec::new(), JobList::START);
            loop {
                let mut page = self.list_jobs(queue, JobList::Dead, after, limit).await?;
                page.retain(|job| job.id < before);
                let Some(last) = page.last() else {
                    return Ok(newest);
                };
                after = JobList::Dead.position(last);
                newest.splice(..0, page.into_iter().rev());
                newest.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
            }
        }
    }

    /// Deletes and returns the dead jobs among `ids`.
    ///
    /// **Required.**
    ///
    /// Free any unique keys that these jobs still reserve, and wake the queue if any of them had a
    /// group. In a transaction, keep their fan-ins and workflows, because the store is about to
    /// requeue the jobs.
    fn take_dead(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Pauses or resumes a queue. Returns `false` if it was already in that state.
    ///
    /// **Required.**
    ///
    /// Claims on a paused queue must return no jobs. Resuming wakes the queue.
    fn pause_queue(&self, queue: &str, paused: bool) -> impl Future<Output = Result<bool>> + Send;

    /// Returns `true` if the engine can enqueue a [notice](super::notices_queue) when a job dies.
    ///
    /// **Optional** (death notices). The default returns `false`.
    fn has_death_notices(&self) -> bool {
        false
    }

    /// Returns the stamp that a claim would get now. When it changes, workers check that their
    /// death notices are still enabled.
    ///
    /// **Optional** (lost commits). The default returns no stamp.
    fn server_stamp(&self) -> impl Future<Output = Result<Stamp>> + Send {
        async { Ok(Stamp::default()) }
    }

    /// Enables death notices for a queue, or changes the settings for future notices.
    ///
    /// **Optional** (death notices). The default returns an error.
    ///
    /// Once this commits, any process that moves one of the queue's jobs to dead storage must
    /// enqueue a notice in the same commit and wake the notice queue. Imports don't create notices.
    ///
    /// A notice is a job that is ready immediately. It has the dead job's headers and the payload
    /// `{"id":7,"attempts":3,"error":"…","payload":…}`.
    fn put_death_notices(&self, notices: &DeathNotices) -> impl Future<Output = Result<()>> + Send {
        let _ = notices;
        async { Err(lacks_death_notices()) }
    }

    /// Disables death notices for a queue. Returns `false` if they weren't enabled.
    ///
    /// **Optional** (death notices). The default returns `false`.
    fn delete_death_notices(&self, queue: &str) -> impl Future<Output = Result<bool>> + Send {
        let _ = queue;
        async { Ok(false) }
    }

    /// Returns all queues with death notices enabled, in ascending byte order of their names.
    ///
    /// **Optional** (death notices). The default returns an empty list.
    fn list_death_notices(&self) -> impl Future<Output = Result<Vec<DeathNotices>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Checks whether a handler that had to wait for its transaction may still start.
    ///
    /// **Optional** (applies new pauses and limits to waiting handlers). The default returns
    /// `true`.
    ///
    /// Return `false` if the queue is paused, or if it has a concurrency or rate limit that the
    /// claim wasn't subject to (`has_passed_limit` is `false`). Leave the transaction as if it had
    /// just begun, so that the handler's first statement can still set the isolation level.
    fn may_start_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        has_passed_limit: bool,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, queue, has_passed_limit);
        async { Ok(true) }
    }

    /// Shortens leases that were granted before the clock was set back. Sweeps call this.
    ///
    /// **Optional** (lease correction after clock changes). The default does nothing.
    ///
    /// If a job's `claimed_at` is in the future and its deadline is still one lease duration after
    /// that, move the deadline to one lease duration from now. Wake the queue if any lease changed.
    fn shorten_claims(&self, queue: &str) -> impl Future<Output = Result<()>> + Send {
        let _ = queue;
        async { Ok(()) }
    }

    /// Returns a page of streams.
    ///
    /// **Required.**
    fn list_streams(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<StreamInfo>>> + Send;

    /// Returns up to `limit` consumers after the cursor `(stream, consumer)`, ordered by stream and
    /// then consumer.
    ///
    /// **Required.**
    fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ConsumerInfo>>> + Send;

    /// Deletes the saved offset of a consumer. Returns `false` if there is none.
    ///
    /// **Required.**
    fn delete_consumer(
        &self,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Returns a page of locks that haven't been released, including expired ones.
    ///
    /// **Required.**
    fn list_locks(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<LockInfo>>> + Send;

    /// Returns a page of schedules.
    ///
    /// **Required.**
    fn list_schedules(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ScheduleInfo>>> + Send;

    /// Adds attempt counts to two rows per queue: the current minute's and this worker's. No queue
    /// appears twice in `queues`.
    ///
    /// **Optional** (activity statistics). The default does nothing.
    ///
    /// Afterwards, possibly in a separate commit, delete rows that exceed the limits on
    /// [`ActivityRow`]. If a queue has too many workers, keep this one and the most recent others.
    fn record_activity(
        &self,
        worker: &str,
        queues: &[(&str, AttemptCounts)],
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (worker, queues);
        async { Ok(()) }
    }

    /// Returns the latest `limit` per-minute rows and the latest `limit` per-worker rows, in any
    /// order and regardless of age.
    ///
    /// **Optional** (activity statistics). The default returns an empty list.
    fn list_activity(&self, limit: i64) -> impl Future<Output = Result<Vec<ActivityRow>>> + Send {
        let _ = limit;
        async { Ok(Vec::new()) }
    }

    /// Returns the workers that have [recorded activity](Operate::record_activity) in this queue
    /// within the last `max_age_s` seconds, in any order.
    ///
    /// **Optional** (activity statistics). The default returns an empty list.
    ///
    /// Idle workers use this to decide whether to back off. Without it, every enqueue makes each of
    /// them attempt a claim.
    fn active_workers(
        &self,
        queue: &str,
        max_age_s: i64,
    ) -> impl Future<Output = Result<Vec<String>>> + Send {
        let _ = (queue, max_age_s);
        async { Ok(Vec::new()) }
    }

    /// Returns `true` if the engine implements the next three methods, and
    /// [`Queues::sweep_jobs`](super::Queues::sweep_jobs) deletes whatever a deleted job has left
    /// behind, even if its queue is never claimed from again.
    ///
    /// **Optional** (erasure). The default returns `false`.
    fn has_erasure(&self) -> bool {
        false
    }

    /// Deletes the done and cancelled jobs among `ids`, with their steps and signals, and returns
    /// their ids. Their unique keys stay reserved.
    ///
    /// **Optional** (erasure). The default returns an error.
    fn delete_history(
        &self,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, ids);
        async { Err(lacks_erasure()) }
    }

    /// Deletes a unique key whose job has finished. Returns `false` if there is none, or if a live job has the key.
    ///
    /// **Optional** (erasure). The default returns an error.
    fn delete_reserved_key(
        &self,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (queue, key);
        async { Err(lacks_erasure()) }
    }

    /// Returns the queues with a done job, a cancelled job or a reserved key that a sweep could have
    /// deleted `min_age_s` seconds ago, in any order. The cost must not depend on the number of jobs.
    ///
    /// **Optional** (erasure). The default returns an empty list.
    fn list_unswept_queues(
        &self,
        min_age_s: i64,
    ) -> impl Future<Output = Result<Vec<String>>> + Send {
        let _ = min_age_s;
        async { Ok(Vec::new()) }
    }

    /// Returns the large indexes that a rebuild would shrink to a small fraction of their size,
    /// largest first. This may be an estimate, and must be cheap even on large tables.
    ///
    /// **Optional** (index bloat). The default returns an empty list.
    fn list_bloated_indexes(&self) -> impl Future<Output = Result<Vec<BloatedIndex>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns the tables that the database doesn't vacuum often or fast enough, those with the most
    /// dead rows first. A table that is merely busy must not be listed.
    ///
    /// **Optional** (lagging vacuums). The default returns an empty list.
    fn list_lagging_vacuums(&self) -> impl Future<Output = Result<Vec<LaggingVacuum>>> + Send {
        async { Ok(Vec::new()) }
    }
}

pub(crate) fn lacks_erasure() -> Error {
    Error::unsupported(
        "deleting history failed",
        "the engine lacks erasure, see `Operate::has_erasure`",
    )
}
