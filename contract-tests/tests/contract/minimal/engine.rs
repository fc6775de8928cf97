//! The reference engine, reduced to what every engine must have.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::*;
use alkstore::{Enqueued, Error, Job, Result, Store, StreamEvent, WakeReceiver};
use alkstore_contract_tests::reference::{Reference, ReferenceConn, ReferenceTx};
use futures::future::BoxFuture;

use super::network::Network;

/// With a [`Network`], claims take time and the engine watches its queues.
#[derive(Clone)]
pub(super) struct Minimal(pub(super) Store<Reference>, pub(super) Option<Arc<Network>>);

impl Minimal {
    async fn send<T>(&self, statement: impl Future<Output = T>) -> T {
        match &self.1 {
            Some(network) => network.send(statement).await,
            None => statement.await,
        }
    }
}

type In<'a> = Scope<'a, ReferenceConn>;

/// Forwards async methods. `=> strip` removes the optional fields from the result.
macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*) -> $output:ty $(=> $strip:ident)?;)*) => {$(
        async fn $method(&self, $($name: $type),*) -> Result<$output> {
            self.0.engine().$method($($name),*).await$(.map(Strip::$strip))?
        }
    )*};
}

trait Strip {
    fn strip(self) -> Self;
}

impl<T: Strip> Strip for Vec<T> {
    fn strip(self) -> Self {
        self.into_iter().map(T::strip).collect()
    }
}

impl<T: Strip> Strip for Option<T> {
    fn strip(self) -> Self {
        self.map(T::strip)
    }
}

/// Copies only the listed fields, so that any new field counts as optional.
macro_rules! required {
    ($type:ty = $empty:expr; $($field:ident $(.$strip:ident())?)*) => {
        impl Strip for $type {
            fn strip(self) -> Self {
                let mut kept = $empty;
                $(kept.$field = self.$field$(.$strip())?;)*
                kept
            }
        }
    };
}

required! {
    Job = Job::new(0, "", Vec::new());
    id queue state payload priority run_at claims attempts max_attempts worker_id claimed_at claim_expires_at created_at expires_at
    visibility_timeout_s backoff_base_s backoff_max_s dead_letter_retention_s headers unique_key last_error died_at
}
required! { KeyInfo = KeyInfo::default(); queue key job unique_for_s free_at next_run.strip() }
required! { ConsumerInfo = ConsumerInfo::default(); stream consumer offset }

impl Strip for ScheduleInfo {
    fn strip(mut self) -> Self {
        (self.zone, self.catch_up, self.planned_at) = (None, None, None);
        (self.is_paused, self.skips_while_live) = (false, false);
        self.settings.backoff_max_s = None;
        self
    }
}

impl Strip for Written {
    fn strip(self) -> Self {
        match self {
            Self::Claimed(jobs) => Self::Claimed(jobs.strip()),
            other => other,
        }
    }
}

impl Backend for Minimal {
    type Conn = ReferenceConn;
    type Tx = ReferenceTx;

    forward! { begin() -> ReferenceTx; }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut ReferenceConn> {
        Reference::downcast(connection)
    }

    fn upcast(connection: &mut ReferenceConn) -> &mut (dyn Any + Send) {
        connection
    }

    fn reread_interval(&self) -> Duration {
        self.0.engine().reread_interval()
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

impl Queues for Minimal {
    forward! {
        enqueue_jobs(scope: In<'_>, jobs: &[Enqueue<'_>]) -> Results<i64>;
        settle_claims(scope: In<'_>, ends: &[Settlement<'_>]) -> Results<bool>;
        extend_claims(claims: &[ClaimId<'_>], extend: i64) -> Results<bool>;
        cancel_job(queue: &str, id: i64) -> bool;
        find_job(scope: In<'_>, queue: &str, id: i64) -> Option<Job> => strip;
        read_jobs(scope: In<'_>, queue: &str, after: i64, limit: i64) -> Vec<Job> => strip;
        sweep_jobs(queue: &str) -> SweepStep;
    }

    async fn enqueue_keyed(
        &self,
        scope: In<'_>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> Result<Results<Enqueued>> {
        if jobs.iter().any(|job| job.longest_s.is_some()) {
            let lack = "the engine lacks debouncing";
            return Err(Error::unsupported("enqueueing failed", lack));
        }
        self.0.engine().enqueue_keyed(scope, jobs).await
    }

    async fn claim_bounded(&self, claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        let unbounded = Vec::from_iter(claims.iter().map(|claim| claim.request.into()));
        Ok(self.0.engine().claim_bounded(&unbounded).await?.strip())
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        self.send(self.0.engine().next_ready(queue)).await
    }

    fn watch_queue(&self, queue: &str, is_starting: bool) -> Option<BoxFuture<'static, ()>> {
        Some(self.1.as_ref()?.watch(queue, is_starting))
    }
}

impl Policies for Minimal {}
impl FanIns for Minimal {}
impl Workflows for Minimal {}

impl Streams for Minimal {
    forward! {
        append_events(scope: In<'_>, events: &[NewEvent<'_>]) -> Results<i64>;
        read_events(scope: In<'_>, stream: &str, after: After<'_>, limit: i64) -> Vec<StreamEvent>;
        read_page(stream: &str, offset: i64, limit: i64, bytes: i64) -> Vec<StreamEvent>;
        save_offset(scope: In<'_>, stream: &str, consumer: &str, offset: i64) -> bool;
        find_offset(scope: In<'_>, stream: &str, consumer: &str) -> i64;
        trim_events(stream: &str, after: i64, up_to: i64) -> TrimStep;
    }
}

impl Locks for Minimal {
    forward! {
        acquire_lock(name: &str, owner: &str, ttl: i64) -> Option<i64>;
        renew_lock(name: &str, token: i64, ttl: i64) -> bool;
        resume_lock(name: &str, token: i64, ttl: i64) -> bool;
        release_lock(name: &str, token: i64) -> bool;
        check_lock(scope: In<'_>, name: &str, token: i64) -> bool;
    }
}

impl Notify for Minimal {
    forward! {
        send_notify(scope: In<'_>, channel: &str, payload: &[u8]) -> ();
        listen(topic: Topic<'_>) -> WakeReceiver;
    }

    fn notify_limit(&self) -> Option<usize> {
        self.0.engine().notify_limit()
    }
}

impl Schedules for Minimal {
    forward! {
        upsert_schedule(schedule: &NewSchedule<'_>) -> i64;
        delete_schedule(name: &str) -> bool;
        read_schedules(scope: In<'_>, limit: i64) -> ScheduleSnapshot;
        advance_schedules(scope: In<'_>, steps: &[Advance<'_>]) -> Results<bool>;
        reset_boundaries() -> ();
    }
}

impl Batches for Minimal {
    forward! {
        release_claims(claims: &[ClaimId<'_>]) -> ();
    }

    fn batching(&self) -> Batching {
        self.0.engine().batching()
    }

    fn lane(&self, write: &Write<'_>) -> u64 {
        match write {
            // Over a network, the claims of different queues run concurrently.
            Write::Claim(claim) if self.1.is_some() => claim.request.queue.parse().unwrap_or(0),
            _ => self.0.engine().lane(write),
        }
    }

    fn timeout_error(&self, write: &Write<'_>) -> Error {
        self.0.engine().timeout_error(write)
    }

    async fn write_batch(&self, batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        let written = self.send(self.0.engine().write_batch(batch));
        written.await.map(Strip::strip)
    }
}

impl Operate for Minimal {
    forward! {
        ping() -> ();
        facts() -> BTreeMap<&'static str, i64>;
        list_queues(limit: i64) -> Vec<String>;
        count_jobs(queues: &[&str], limit: i64) -> Vec<JobCounts>;
        list_jobs(queue: &str, list: JobList, after: JobPosition, limit: i64) -> Vec<Job> => strip;
        take_dead(scope: In<'_>, queue: &str, ids: &[i64]) -> Vec<Job> => strip;
        pause_queue(queue: &str, paused: bool) -> bool;
        list_streams(after: &str, limit: i64) -> Vec<StreamInfo>;
        list_consumers(stream: &str, consumer: &str, limit: i64) -> Vec<ConsumerInfo> => strip;
        delete_consumer(stream: &str, consumer: &str) -> bool;
        list_locks(after: &str, limit: i64) -> Vec<LockInfo>;
        list_schedules(after: &str, limit: i64) -> Vec<ScheduleInfo> => strip;
    }
}

impl Transfer for Minimal {
    forward! {
        last_ids() -> LastIds;
        export_jobs(dead: bool, after: i64, limit: i64, bytes: i64) -> Vec<Job> => strip;
        export_keys(queue: &str, key: &str, limit: i64) -> Vec<KeyInfo> => strip;
        clear(paused: &str) -> ();
        import(scope: In<'_>, records: &[Record]) -> ();
    }
}
