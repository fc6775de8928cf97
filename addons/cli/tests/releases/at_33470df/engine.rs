//! Frozen: a third-party engine that implements every trait method of 0.1.5 by wrapping another.
//!
//! Methods added later keep their default implementations here, as they would in a real engine.

use std::any::Any;
use std::collections::BTreeMap;
use std::time::Duration;

use alkstore::engine::{
    ActivityRow, Advance, After, AttemptCounts, Backend, Background, Batch, BatchError, Batches,
    Batching, BloatedIndex, BoundedClaim, CancelOutcome, CancelTarget, ClaimId, ClaimRequest,
    Completion, ConsumerInfo, DeathNotices, EndedMember, Enqueue, Enqueued, FanIn, ForgetSteps,
    HandedOver, HeldGroup, Job, JobCounts, JobList, JobPosition, KeyInfo, KeyedEnqueue, LastIds,
    LockInfo, Locks, NewEvent, NewFanIn, NewJob, NewSchedule, NewSignal, NewStep, Notify, Operate,
    PolicyCounts, PolicyList, Progress, Queues, Record, RequeuedJob, Results, Rollback, RunAddress,
    RunEnd, RunFilter, RunIds, RunNowOutcome, RunPage, SavedStep, SavepointAction, ScheduleInfo,
    ScheduleOutlook, ScheduleSnapshot, Schedules, Scope, Settlement, Signal, Step, StreamEvent,
    StreamInfo, Streams, SuspendedPage, SweepStep, Topic, TopicSet, Transaction, Transfer,
    TrimStep, TxOwner, UnexpectedSignal, UniqueJob, Write, Written,
};
use alkstore::{BoxedEngine, BoxedStore, BoxedTx, Error, Policy, Result, Store, WakeReceiver};

pub(super) type Conn = dyn Any + Send;
type AnyScope<'c> = Scope<'c, Conn>;

/// Implements `&self` methods by calling the inner engine.
macro_rules! forward {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty;)*) => {
        $(fn $name(&self, $($arg: $type),*) -> $output {
            self.0.$name($($arg),*)
        })*
    };
}

/// Like `forward!`, for async methods. Returning the inner future avoids compiling a new one.
macro_rules! forward_async {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty;)*) => {
        forward! { $(fn $name($($arg: $type),*) -> impl Future<Output = $output> + Send;)* }
    };
}

#[derive(Clone)]
pub(crate) struct Wrapper(BoxedEngine);

impl Wrapper {
    /// Box the result before using it, or the worker is compiled again for this engine.
    pub(super) fn around(store: &BoxedStore) -> Store<Self> {
        Store::new(Self(store.engine().clone()))
    }
}

pub(crate) struct WrapperTx(BoxedTx);

impl Transaction for WrapperTx {
    type Conn = Conn;

    fn conn(&mut self) -> &mut Conn {
        self.0.conn()
    }

    fn check_open(&self) -> Result<()> {
        self.0.check_open()
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.0.ack_with_commit(claim)
    }

    fn step_with_commit(&mut self, step: &NewStep<'_>) -> bool {
        self.0.step_with_commit(step)
    }

    fn keep_while(&mut self, is_leased: Box<dyn Fn() -> bool + Send + Sync>) {
        self.0.keep_while(is_leased);
    }

    async fn savepoint(&mut self, action: SavepointAction) -> Result<()> {
        self.0.savepoint(action).await
    }

    async fn hand_over(&mut self) -> Result<bool> {
        self.0.hand_over().await
    }

    async fn restore_role(&mut self) -> Result<()> {
        self.0.restore_role().await
    }

    async fn commit(self, wakes: TopicSet) -> Result<()> {
        self.0.commit(wakes).await
    }

    async fn rollback(self) -> Result<()> {
        self.0.rollback().await
    }
}

impl Backend for Wrapper {
    type Conn = Conn;
    type Tx = WrapperTx;

    async fn begin(&self) -> Result<WrapperTx> {
        self.0.begin().await.map(WrapperTx)
    }

    async fn begin_for(&self, owner: TxOwner) -> Result<WrapperTx> {
        self.0.begin_for(owner).await.map(WrapperTx)
    }

    fn downcast(connection: &mut Conn) -> Option<&mut Conn> {
        Some(connection)
    }

    fn upcast(connection: &mut Conn) -> &mut Conn {
        connection
    }

    forward! {
        fn hears_all_wakes() -> bool;
        fn background() -> Option<Background>;
        fn max_transactions() -> Option<usize>;
        fn leases_are_paused() -> bool;
        fn reread_interval() -> Duration;
    }
    forward_async! {
        fn close() -> ();
    }
}

impl Batches for Wrapper {
    forward! {
        fn batching() -> Batching;
        fn lane(write: &Write<'_>) -> u64;
        fn step_lane() -> Option<u64>;
        fn timeout_error(write: &Write<'_>) -> Error;
    }
    forward_async! {
        fn write_batch(batch: Batch<'_>) -> Result<Vec<Written>, BatchError>;
        fn release_claims(claims: &[ClaimId<'_>]) -> Result<()>;
    }
}

impl Queues for Wrapper {
    forward! {
        fn has_policies() -> bool;
        fn has_group_rates() -> bool;
        fn has_fan_ins() -> bool;
        fn has_runs() -> bool;
        fn has_run_control() -> bool;
        fn has_sagas() -> bool;
        fn can_ack_and_claim() -> bool;
        fn idle_time(queue: &str) -> Duration;
        fn apply_statement() -> Option<String>;
    }
    forward_async! {
        fn insert_jobs(scope: AnyScope<'_>, jobs: &[NewJob<'_>]) -> Result<Results<i64>>;
        fn insert_unique(scope: AnyScope<'_>, jobs: &[UniqueJob<'_>]) -> Result<Results<Enqueued>>;
        fn claim_jobs(requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>>;
        fn complete_claims(scope: AnyScope<'_>, ends: &[Completion<'_>]) -> Result<Results<bool>>;
        fn ack_with_outputs(scope: AnyScope<'_>, acks: &[Completion<'_>], outputs: &[Option<&[u8]>])
            -> Result<Results<bool>>;
        fn enqueue_jobs(scope: AnyScope<'_>, jobs: &[Enqueue<'_>]) -> Result<Results<i64>>;
        fn enqueue_keyed(scope: AnyScope<'_>, jobs: &[KeyedEnqueue<'_>])
            -> Result<Results<Enqueued>>;
        fn settle_claims(scope: AnyScope<'_>, settlements: &[Settlement<'_>])
            -> Result<Results<bool>>;
        fn try_settle_claims(settlements: &[Settlement<'_>]) -> Result<Results<Option<bool>>>;
        fn try_extend_claims(claims: &[ClaimId<'_>], extend: i64) -> Result<Results<Option<bool>>>;
        fn claim_bounded(claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>>;
        fn extend_claims(claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>>;
        fn next_ready(queue: &str) -> Result<Option<Duration>>;
        fn empty_queues(queues: &[&str]) -> Result<Vec<String>>;
        fn cancel_job(queue: &str, id: i64) -> Result<bool>;
        fn cancel_job_in(scope: AnyScope<'_>, queue: &str, id: i64) -> Result<bool>;
        fn find_unique(scope: AnyScope<'_>, queue: &str, key: &str) -> Result<Option<i64>>;
        fn find_job(scope: AnyScope<'_>, queue: &str, id: i64) -> Result<Option<Job>>;
        fn read_jobs(scope: AnyScope<'_>, queue: &str, after: i64, limit: i64) -> Result<Vec<Job>>;
        fn sweep_jobs(queue: &str) -> Result<SweepStep>;
        fn expire_job(queue: &str, id: i64) -> Result<()>;
        fn set_policy(queue: &str, policy: Policy) -> Result<()>;
        fn read_policy(queue: &str) -> Result<Policy>;
        fn shift_rate(queue: &str, by_us: i64) -> Result<()>;
        fn save_progress(reports: &[Progress<'_>]) -> Result<Results<bool>>;
        fn ended_jobs(queue: &str, ids: &[i64]) -> Result<Vec<i64>>;
        fn enqueue_fan_in(scope: AnyScope<'_>, fan_in: &NewFanIn<'_>) -> Result<Vec<i64>>;
        fn find_fan_in(scope: AnyScope<'_>, id: i64) -> Result<Option<FanIn>>;
        fn list_fan_ins(after: i64, limit: i64) -> Result<Vec<FanIn>>;
        fn list_ended_members(scope: AnyScope<'_>, id: i64, after: i64, limit: i64)
            -> Result<Vec<EndedMember>>;
        fn cancel_members(scope: AnyScope<'_>, fan_in: &FanIn) -> Result<Vec<i64>>;
        fn begin_run(claim: &ClaimId<'_>) -> Result<bool>;
        fn save_step(scope: AnyScope<'_>, step: &NewStep<'_>) -> Result<SavedStep>;
        fn suspend_run(claim: &ClaimId<'_>, number: i64) -> Result<bool>;
        fn send_signal(scope: AnyScope<'_>, signal: &NewSignal<'_>) -> Result<bool>;
        fn requeue_run(scope: AnyScope<'_>, run_id: i64, job: i64) -> Result<()>;
        fn list_steps(page: RunPage) -> Result<Vec<Step>>;
        fn list_signals(page: RunPage) -> Result<Vec<Signal>>;
        fn clear_expired(queue: &str) -> Result<Option<Duration>>;
        fn locate_run(scope: AnyScope<'_>, queue: &str, address: RunAddress<'_>)
            -> Result<Option<RunIds>>;
        fn record_requeues(scope: AnyScope<'_>, jobs: &[RequeuedJob<'_>]) -> Result<()>;
        fn request_cancel(scope: AnyScope<'_>, target: CancelTarget<'_>) -> Result<CancelOutcome>;
        fn end_run(claim: &ClaimId<'_>, end: RunEnd<'_>) -> Result<bool>;
        fn count_signals(run_ids: &[i64]) -> Result<Vec<u64>>;
        fn ack_and_claim(acks: &[Settlement<'_>], claim: BoundedClaim<'_>)
            -> Result<Option<HandedOver>>;
        fn refund_attempt(claim: &ClaimId<'_>) -> Result<bool>;
        fn outline_run(scope: AnyScope<'_>, run_id: i64) -> Result<Vec<Step>>;
        fn find_runs(scope: AnyScope<'_>, filter: RunFilter<'_>) -> Result<Vec<i64>>;
        fn lock_run(scope: AnyScope<'_>, queue: &str, id: i64) -> Result<()>;
        fn roll_back_run(scope: AnyScope<'_>, rollback: &Rollback<'_>) -> Result<()>;
        fn drop_rerun(scope: AnyScope<'_>, queue: &str, key: &str) -> Result<()>;
    }
}

impl Streams for Wrapper {
    forward! {
        fn advances_offsets_atomically() -> bool;
    }
    forward_async! {
        fn append_events(scope: AnyScope<'_>, events: &[NewEvent<'_>]) -> Result<Results<i64>>;
        fn stage_event(scope: AnyScope<'_>, event: &NewEvent<'_>) -> Result<()>;
        fn publish_staged(stream: &str) -> Result<()>;
        fn read_events(scope: AnyScope<'_>, stream: &str, after: After<'_>, limit: i64)
            -> Result<Vec<StreamEvent>>;
        fn read_page(stream: &str, offset: i64, limit: i64, bytes: i64) -> Result<Vec<StreamEvent>>;
        fn save_offset(scope: AnyScope<'_>, stream: &str, consumer: &str, offset: i64)
            -> Result<bool>;
        fn find_offset(scope: AnyScope<'_>, stream: &str, consumer: &str) -> Result<i64>;
        fn advance_offset(scope: AnyScope<'_>, stream: &str, consumer: &str, from: i64, to: i64)
            -> Result<bool>;
        fn rewind_offset(scope: AnyScope<'_>, stream: &str, consumer: &str, offset: i64)
            -> Result<bool>;
        fn register_consumer(stream: &str, consumer: &str) -> Result<()>;
        fn register_consumer_by_key(stream: &str, consumer: &str) -> Result<bool>;
        fn find_attempts(scope: AnyScope<'_>, stream: &str, consumer: &str) -> Result<Option<i64>>;
        fn save_attempts(scope: AnyScope<'_>, stream: &str, consumer: &str, attempts: i64)
            -> Result<()>;
        fn trim_events(stream: &str, after: i64, up_to: i64) -> Result<TrimStep>;
        fn register_consumer_at_end(stream: &str, consumer: &str) -> Result<()>;
        fn record_consumer_failure(
            stream: &str, consumer: &str, after: i64, event: i64, error: &str
        ) -> Result<()>;
    }
}

impl Notify for Wrapper {
    forward! {
        fn notify_limit() -> Option<usize>;
    }
    forward_async! {
        fn send_notify(scope: AnyScope<'_>, channel: &str, payload: &[u8]) -> Result<()>;
        fn listen(topic: Topic<'_>) -> Result<WakeReceiver>;
    }
}

impl Locks for Wrapper {
    forward_async! {
        fn acquire_lock(name: &str, owner: &str, ttl: i64) -> Result<Option<i64>>;
        fn renew_lock(name: &str, token: i64, ttl: i64) -> Result<bool>;
        fn resume_lock(name: &str, token: i64, ttl: i64) -> Result<bool>;
        fn release_lock(name: &str, token: i64) -> Result<bool>;
        fn check_lock(scope: AnyScope<'_>, name: &str, token: i64) -> Result<bool>;
    }
}

impl Schedules for Wrapper {
    forward! {
        fn schedules_keep_backoff_max() -> bool;
        fn schedules_keep_rules() -> bool;
        fn clock_subsec() -> Option<Duration>;
        fn clock_is_stopped() -> bool;
    }
    forward_async! {
        fn upsert_schedule(schedule: &NewSchedule<'_>) -> Result<i64>;
        fn delete_schedule(name: &str) -> Result<bool>;
        fn read_schedules(scope: AnyScope<'_>, limit: i64) -> Result<ScheduleSnapshot>;
        fn lock_due_intervals(scope: AnyScope<'_>, limit: i64) -> Result<(i64, Vec<ScheduleInfo>)>;
        fn read_clock(scope: AnyScope<'_>) -> Result<i64>;
        fn reset_boundaries() -> Result<()>;
        fn advance_schedules(scope: AnyScope<'_>, steps: &[Advance<'_>]) -> Result<Results<bool>>;
        fn schedule_outlook() -> Result<ScheduleOutlook>;
        fn lock_schedule(scope: AnyScope<'_>, name: &str) -> Result<Option<ScheduleInfo>>;
        fn lock_cron_schedules(scope: AnyScope<'_>, due_by: i64, planned_after: i64, limit: i64)
            -> Result<Vec<ScheduleInfo>>;
        fn put_schedule(scope: AnyScope<'_>, schedule: &ScheduleInfo, replace: bool)
            -> Result<bool>;
    }
}

impl Operate for Wrapper {
    forward! {
        fn has_death_notices() -> bool;
        fn has_repairs() -> bool;
    }
    forward_async! {
        fn ping() -> Result<()>;
        fn facts() -> Result<BTreeMap<&'static str, i64>>;
        fn list_queues(limit: i64) -> Result<Vec<String>>;
        fn count_jobs(queues: &[&str], limit: i64) -> Result<Vec<JobCounts>>;
        fn list_jobs(queue: &str, list: JobList, after: JobPosition, limit: i64)
            -> Result<Vec<Job>>;
        fn list_jobs_within(queue: &str, list: JobList, after: JobPosition, limit: i64, bytes: i64)
            -> Result<Vec<Job>>;
        fn take_dead(scope: AnyScope<'_>, queue: &str, ids: &[i64]) -> Result<Vec<Job>>;
        fn pause_queue(queue: &str, paused: bool) -> Result<bool>;
        fn put_death_notices(notices: &DeathNotices) -> Result<()>;
        fn delete_death_notices(queue: &str) -> Result<bool>;
        fn list_death_notices() -> Result<Vec<DeathNotices>>;
        fn may_start_in(scope: AnyScope<'_>, queue: &str, has_passed_limit: bool) -> Result<bool>;
        fn shorten_claims(queue: &str) -> Result<()>;
        fn list_streams(after: &str, limit: i64) -> Result<Vec<StreamInfo>>;
        fn list_consumers(stream: &str, consumer: &str, limit: i64) -> Result<Vec<ConsumerInfo>>;
        fn delete_consumer(stream: &str, consumer: &str) -> Result<bool>;
        fn list_locks(after: &str, limit: i64) -> Result<Vec<LockInfo>>;
        fn list_schedules(after: &str, limit: i64) -> Result<Vec<ScheduleInfo>>;
        fn count_policy_jobs(queues: &[&str], limit: i64) -> Result<Vec<PolicyCounts>>;
        fn list_policy_jobs(
            queue: &str, list: PolicyList, after: JobPosition, limit: i64, bytes: i64
        ) -> Result<Vec<Job>>;
        fn held_groups(queue: &str, limit: i64) -> Result<Vec<HeldGroup>>;
        fn record_activity(worker: &str, queues: &[(&str, AttemptCounts)]) -> Result<()>;
        fn list_activity(limit: i64) -> Result<Vec<ActivityRow>>;
        fn run_job_now(queue: &str, id: i64) -> Result<RunNowOutcome>;
        fn run_unchanged_now(queue: &str, jobs: &[Job]) -> Result<Vec<i64>>;
        fn cancel_unchanged(queue: &str, jobs: &[Job]) -> Result<Vec<i64>>;
        fn forget_steps(scope: AnyScope<'_>, steps: ForgetSteps<'_>) -> Result<()>;
        fn list_suspended(page: SuspendedPage<'_>) -> Result<Vec<(Job, i64)>>;
        fn find_waits(run_ids: &[i64]) -> Result<Vec<Step>>;
        fn list_unexpected_signals(min_age_s: i64, limit: i64) -> Result<Vec<UnexpectedSignal>>;
        fn list_live_members(fan_in: i64, limit: i64) -> Result<Vec<i64>>;
        fn find_queue_of(id: i64) -> Result<Option<String>>;
        fn list_bloated_indexes() -> Result<Vec<BloatedIndex>>;
    }
}

impl Transfer for Wrapper {
    forward! {
        fn imports(record: &Record) -> bool;
    }
    forward_async! {
        fn last_ids() -> Result<LastIds>;
        fn export_jobs(dead: bool, after: i64, limit: i64, bytes: i64) -> Result<Vec<Job>>;
        fn export_keys(queue: &str, key: &str, limit: i64) -> Result<Vec<KeyInfo>>;
        fn clear(paused: &str) -> Result<()>;
        fn import(scope: AnyScope<'_>, records: &[Record]) -> Result<()>;
    }
}
