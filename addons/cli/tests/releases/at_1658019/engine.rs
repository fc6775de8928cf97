//! Frozen: the engine of the guide "Writing an engine".

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use alkstore::engine::{
    Advance, After, Backend, Batch, BatchError, Batches, Batching, ClaimId, ClaimRequest,
    Completion, ConsumerInfo, JobCounts, JobList, JobPosition, KeyInfo, LastIds, LockInfo, Locks,
    NewEvent, NewJob, NewSchedule, Notify, Operate, Queues, Record, Results, ScheduleInfo,
    ScheduleSnapshot, Schedules, Scope, StreamInfo, Streams, SweepStep, Topic, Transfer, TrimStep,
    UniqueJob, Write, Written,
};
use alkstore::{Engine, Enqueued, Error, Job, Result, StreamEvent, WakeReceiver};

/// An engine that counts the writes of `inner`.
#[derive(Clone)]
pub(crate) struct Counting<E> {
    pub(super) inner: E,
    pub(super) writes: Arc<AtomicU64>,
}

impl<E> Counting<E> {
    fn count(&self, n: usize) {
        self.writes.fetch_add(n as u64, Ordering::Relaxed);
    }
}

impl<E: Engine> Backend for Counting<E> {
    // The driver's connection, and a transaction of the engine. Here both are those of `inner`.
    type Conn = E::Conn;
    type Tx = E::Tx;

    async fn begin(&self) -> Result<E::Tx> {
        self.inner.begin().await
    }

    // A boxed store passes connections as `dyn Any`. Accept the driver's connection, and also the
    // driver's transaction and pooled connection, which contain one.
    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut E::Conn> {
        E::downcast(connection)
    }

    fn upcast(connection: &mut E::Conn) -> &mut (dyn Any + Send) {
        E::upcast(connection)
    }

    fn hears_all_wakes(&self) -> bool {
        self.inner.hears_all_wakes()
    }

    fn reread_interval(&self) -> Duration {
        self.inner.reread_interval()
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

impl<E: Engine> Queues for Counting<E> {
    async fn insert_jobs(
        &self,
        scope: Scope<'_, E::Conn>,
        jobs: &[NewJob<'_>],
    ) -> Result<Results<i64>> {
        self.count(jobs.len());
        self.inner.insert_jobs(scope, jobs).await
    }

    async fn insert_unique(
        &self,
        scope: Scope<'_, E::Conn>,
        jobs: &[UniqueJob<'_>],
    ) -> Result<Results<Enqueued>> {
        self.count(jobs.len());
        self.inner.insert_unique(scope, jobs).await
    }

    async fn claim_jobs(&self, requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>> {
        self.count(requests.len());
        self.inner.claim_jobs(requests).await
    }

    async fn complete_claims(
        &self,
        scope: Scope<'_, E::Conn>,
        ends: &[Completion<'_>],
    ) -> Result<Results<bool>> {
        self.count(ends.len());
        self.inner.complete_claims(scope, ends).await
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        self.count(claims.len());
        self.inner.extend_claims(claims, extend).await
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.count(1);
        self.inner.cancel_job(queue, id).await
    }

    async fn find_job(
        &self,
        scope: Scope<'_, E::Conn>,
        queue: &str,
        id: i64,
    ) -> Result<Option<Job>> {
        self.inner.find_job(scope, queue, id).await
    }

    async fn read_jobs(
        &self,
        scope: Scope<'_, E::Conn>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.inner.read_jobs(scope, queue, after, limit).await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        self.inner.next_ready(queue).await
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        self.count(1);
        self.inner.sweep_jobs(queue).await
    }
}

impl<E: Engine> Streams for Counting<E> {
    async fn append_events(
        &self,
        scope: Scope<'_, E::Conn>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        self.count(events.len());
        self.inner.append_events(scope, events).await
    }

    async fn read_events(
        &self,
        scope: Scope<'_, E::Conn>,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.inner.read_events(scope, stream, after, limit).await
    }

    async fn read_page(
        &self,
        stream: &str,
        offset: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.inner.read_page(stream, offset, limit, bytes).await
    }

    async fn save_offset(
        &self,
        scope: Scope<'_, E::Conn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        self.count(1);
        self.inner
            .save_offset(scope, stream, consumer, offset)
            .await
    }

    async fn find_offset(
        &self,
        scope: Scope<'_, E::Conn>,
        stream: &str,
        consumer: &str,
    ) -> Result<i64> {
        self.inner.find_offset(scope, stream, consumer).await
    }

    async fn trim_events(&self, stream: &str, after: i64, up_to: i64) -> Result<TrimStep> {
        self.count(1);
        self.inner.trim_events(stream, after, up_to).await
    }
}

impl<E: Engine> Locks for Counting<E> {
    async fn acquire_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<i64>> {
        self.count(1);
        self.inner.acquire_lock(name, owner, ttl).await
    }

    async fn renew_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        self.count(1);
        self.inner.renew_lock(name, token, ttl).await
    }

    async fn resume_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        self.count(1);
        self.inner.resume_lock(name, token, ttl).await
    }

    async fn release_lock(&self, name: &str, token: i64) -> Result<bool> {
        self.count(1);
        self.inner.release_lock(name, token).await
    }

    async fn check_lock(&self, scope: Scope<'_, E::Conn>, name: &str, token: i64) -> Result<bool> {
        self.inner.check_lock(scope, name, token).await
    }
}

impl<E: Engine> Notify for Counting<E> {
    async fn send_notify(
        &self,
        scope: Scope<'_, E::Conn>,
        channel: &str,
        payload: &[u8],
    ) -> Result<()> {
        self.count(1);
        self.inner.send_notify(scope, channel, payload).await
    }

    async fn listen(&self, topic: Topic<'_>) -> Result<WakeReceiver> {
        self.inner.listen(topic).await
    }

    fn notify_limit(&self) -> Option<usize> {
        self.inner.notify_limit()
    }
}

impl<E: Engine> Schedules for Counting<E> {
    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        self.count(1);
        self.inner.upsert_schedule(schedule).await
    }

    async fn delete_schedule(&self, name: &str) -> Result<bool> {
        self.count(1);
        self.inner.delete_schedule(name).await
    }

    async fn read_schedules(
        &self,
        scope: Scope<'_, E::Conn>,
        limit: i64,
    ) -> Result<ScheduleSnapshot> {
        self.inner.read_schedules(scope, limit).await
    }

    async fn advance_schedules(
        &self,
        scope: Scope<'_, E::Conn>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        self.count(steps.len());
        self.inner.advance_schedules(scope, steps).await
    }

    async fn reset_boundaries(&self) -> Result<()> {
        self.count(1);
        self.inner.reset_boundaries().await
    }
}

impl<E: Engine> Batches for Counting<E> {
    fn batching(&self) -> Batching {
        self.inner.batching()
    }

    fn lane(&self, write: &Write<'_>) -> u64 {
        self.inner.lane(write)
    }

    fn timeout_error(&self, write: &Write<'_>) -> Error {
        self.inner.timeout_error(write)
    }

    async fn write_batch(&self, batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        let written = self.inner.write_batch(batch).await?;
        self.count(written.len());
        Ok(written)
    }

    async fn release_claims(&self, claims: &[ClaimId<'_>]) -> Result<()> {
        self.count(claims.len());
        self.inner.release_claims(claims).await
    }
}

impl<E: Engine> Operate for Counting<E> {
    async fn ping(&self) -> Result<()> {
        self.inner.ping().await
    }

    async fn facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        self.inner.facts().await
    }

    async fn list_queues(&self, limit: i64) -> Result<Vec<String>> {
        self.inner.list_queues(limit).await
    }

    async fn count_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        self.inner.count_jobs(queues, limit).await
    }

    async fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.inner.list_jobs(queue, list, after, limit).await
    }

    async fn take_dead(
        &self,
        scope: Scope<'_, E::Conn>,
        queue: &str,
        ids: &[i64],
    ) -> Result<Vec<Job>> {
        self.count(1);
        self.inner.take_dead(scope, queue, ids).await
    }

    async fn pause_queue(&self, queue: &str, paused: bool) -> Result<bool> {
        self.count(1);
        self.inner.pause_queue(queue, paused).await
    }

    async fn list_streams(&self, after: &str, limit: i64) -> Result<Vec<StreamInfo>> {
        self.inner.list_streams(after, limit).await
    }

    async fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> Result<Vec<ConsumerInfo>> {
        self.inner.list_consumers(stream, consumer, limit).await
    }

    async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<bool> {
        self.count(1);
        self.inner.delete_consumer(stream, consumer).await
    }

    async fn list_locks(&self, after: &str, limit: i64) -> Result<Vec<LockInfo>> {
        self.inner.list_locks(after, limit).await
    }

    async fn list_schedules(&self, after: &str, limit: i64) -> Result<Vec<ScheduleInfo>> {
        self.inner.list_schedules(after, limit).await
    }
}

impl<E: Engine> Transfer for Counting<E> {
    async fn last_ids(&self) -> Result<LastIds> {
        self.inner.last_ids().await
    }

    async fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        self.inner.export_jobs(dead, after, limit, bytes).await
    }

    async fn export_keys(&self, queue: &str, key: &str, limit: i64) -> Result<Vec<KeyInfo>> {
        self.inner.export_keys(queue, key, limit).await
    }

    async fn clear(&self, paused: &str) -> Result<()> {
        self.count(1);
        self.inner.clear(paused).await
    }

    async fn import(&self, scope: Scope<'_, E::Conn>, records: &[Record]) -> Result<()> {
        self.count(1);
        self.inner.import(scope, records).await
    }
}
