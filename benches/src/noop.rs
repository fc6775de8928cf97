//! An engine that does no work, for benches of everything around an engine.

mod operate;

use std::any::Any;
use std::time::Duration;

use alkstore::engine::{
    Advance, After, Backend, Batch, BatchError, Batches, Batching, BoundedClaim, ClaimId, Enqueue,
    FanIns, KeyedEnqueue, Locks, NewEvent, NewSchedule, Notify, Policies, Queues, Results,
    ScheduleSnapshot, Schedules, Scope, Settlement, Sharing, Streams, SweepStep, Topic, TopicSet,
    Transaction, TrimStep, WakeHub, Workflows, Write, Written,
};
use alkstore::{EnqueueOutcome, Enqueued, Error, Job, Result, StreamEvent, WakeReceiver};

/// An engine that stores nothing. Every call succeeds at once.
#[derive(Debug, Clone, Default)]
pub struct NoopEngine {
    hub: WakeHub,
}

/// The connection and transaction of [`NoopEngine`].
#[derive(Debug, Default)]
pub struct NoopConnection;

impl Transaction for NoopConnection {
    type Conn = Self;

    fn conn(&mut self) -> &mut Self {
        self
    }

    async fn commit(self, _wakes: TopicSet) -> Result<()> {
        Ok(())
    }

    async fn rollback(self) -> Result<()> {
        Ok(())
    }
}

impl Backend for NoopEngine {
    type Conn = NoopConnection;
    type Tx = NoopConnection;

    async fn begin(&self) -> Result<NoopConnection> {
        Ok(NoopConnection)
    }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut NoopConnection> {
        connection.downcast_mut()
    }

    fn upcast(connection: &mut NoopConnection) -> &mut (dyn Any + Send) {
        connection
    }

    fn reread_interval(&self) -> Duration {
        Duration::MAX
    }

    async fn close(&self) {
        self.hub.close();
    }
}

impl Queues for NoopEngine {
    async fn enqueue_jobs(
        &self,
        _scope: Scope<'_, NoopConnection>,
        jobs: &[Enqueue<'_>],
    ) -> Result<Results<i64>> {
        Ok(Results::from_elem(1, jobs.len()))
    }

    async fn claim_bounded(&self, _claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        Ok(Vec::new())
    }

    async fn settle_claims(
        &self,
        _scope: Scope<'_, NoopConnection>,
        settlements: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        Ok(Results::from_elem(true, settlements.len()))
    }

    async fn enqueue_keyed(
        &self,
        _scope: Scope<'_, NoopConnection>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> Result<Results<Enqueued>> {
        let new = |_| Enqueued::new(1, EnqueueOutcome::New);
        Ok(jobs.iter().map(new).collect())
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], _extend: i64) -> Result<Results<bool>> {
        Ok(claims.iter().map(|_| true).collect())
    }

    async fn next_ready(&self, _queue: &str) -> Result<Option<Duration>> {
        Ok(None)
    }

    async fn read_jobs(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _queue: &str,
        _after: i64,
        _limit: i64,
    ) -> Result<Vec<Job>> {
        Ok(Vec::new())
    }

    async fn cancel_job(&self, _queue: &str, _id: i64) -> Result<bool> {
        Ok(true)
    }

    async fn find_job(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _queue: &str,
        _id: i64,
    ) -> Result<Option<Job>> {
        Ok(None)
    }

    async fn sweep_jobs(&self, _queue: &str) -> Result<SweepStep> {
        Ok(SweepStep::default())
    }
}

impl Policies for NoopEngine {}
impl FanIns for NoopEngine {}
impl Workflows for NoopEngine {}

impl Streams for NoopEngine {
    async fn append_events(
        &self,
        _scope: Scope<'_, NoopConnection>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        Ok(Results::from_elem(1, events.len()))
    }

    async fn read_events(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _stream: &str,
        _after: After<'_>,
        _limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        Ok(Vec::new())
    }

    async fn read_page(
        &self,
        _stream: &str,
        _offset: i64,
        _limit: i64,
        _bytes: i64,
    ) -> Result<Vec<StreamEvent>> {
        Ok(Vec::new())
    }

    async fn save_offset(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _stream: &str,
        _consumer: &str,
        _offset: i64,
    ) -> Result<bool> {
        Ok(true)
    }

    async fn find_offset(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _stream: &str,
        _consumer: &str,
    ) -> Result<i64> {
        Ok(0)
    }

    async fn trim_events(&self, _stream: &str, _after: i64, _up_to: i64) -> Result<TrimStep> {
        Ok(TrimStep::default())
    }
}

impl Locks for NoopEngine {
    async fn acquire_lock(&self, _name: &str, _owner: &str, _ttl: i64) -> Result<Option<i64>> {
        Ok(Some(1))
    }

    async fn renew_lock(&self, _name: &str, _token: i64, _ttl: i64) -> Result<bool> {
        Ok(true)
    }

    async fn resume_lock(&self, _name: &str, _token: i64, _ttl: i64) -> Result<bool> {
        Ok(true)
    }

    async fn release_lock(&self, _name: &str, _token: i64) -> Result<bool> {
        Ok(true)
    }

    async fn check_lock(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _name: &str,
        _token: i64,
    ) -> Result<bool> {
        Ok(true)
    }
}

impl Notify for NoopEngine {
    async fn send_notify(
        &self,
        _scope: Scope<'_, NoopConnection>,
        channel: &str,
        _payload: &[u8],
    ) -> Result<()> {
        self.hub.wake(Topic::channel(channel));
        Ok(())
    }

    async fn listen(&self, topic: Topic<'_>) -> Result<WakeReceiver> {
        Ok(self.hub.attach(topic))
    }

    fn notify_limit(&self) -> Option<usize> {
        None
    }
}

impl Schedules for NoopEngine {
    async fn upsert_schedule(&self, _schedule: &NewSchedule<'_>) -> Result<i64> {
        Ok(0)
    }

    async fn delete_schedule(&self, _name: &str) -> Result<bool> {
        Ok(true)
    }

    async fn read_schedules(
        &self,
        _scope: Scope<'_, NoopConnection>,
        _limit: i64,
    ) -> Result<ScheduleSnapshot> {
        Ok(ScheduleSnapshot::default())
    }

    async fn reset_boundaries(&self) -> Result<()> {
        Ok(())
    }

    async fn advance_schedules(
        &self,
        _scope: Scope<'_, NoopConnection>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        Ok(Results::from_elem(true, steps.len()))
    }
}

impl Batches for NoopEngine {
    fn batching(&self) -> Batching {
        Batching {
            inline: true,
            timeout: Duration::MAX,
        }
    }

    fn lane(&self, _write: &Write<'_>) -> u64 {
        0
    }

    fn timeout_error(&self, _write: &Write<'_>) -> Error {
        Error::transient("the write timed out", "the engine has no timeout")
    }

    async fn write_batch(&self, mut batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        let writes = batch.take(Sharing::AnyKinds);
        let jobs = writes.jobs.iter().map(|_| Written::Inserted(1));
        let events = writes.events.iter().map(|_| Written::Appended(1));
        let ends = writes.settlements.iter().map(|_| Written::Completed(true));
        let claims = writes.claims.iter().map(|_| Written::Claimed(Vec::new()));
        Ok(writes.results(jobs.chain(events).chain(ends).chain(claims)))
    }

    async fn release_claims(&self, _claims: &[ClaimId<'_>]) -> Result<()> {
        Ok(())
    }
}
