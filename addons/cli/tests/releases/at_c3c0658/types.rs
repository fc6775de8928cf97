//! Frozen: the fields, variants and constants that 0.1.4 added.
//!
//! Nothing here runs. An incompatible change, such as a new field in a variant, fails to compile.

use alkstore::engine::{
    BloatedIndex, BoundedClaim, CancelTarget, ForgetSteps, NewSignal, NewStep, PolicyCounts,
    PolicyList, RequeuedJob, RunAddress, RunEnd, RunIds, SavedStep, Settlement, SuspendedPage,
};
use alkstore::queues_and_jobs::{CancelCounts, CancelCursor, JobError, RunNowOutcome};
use alkstore::stats_and_listings::{Count, QueueStats};
use alkstore::worker::{CallError, Summary, Unhealthy};
use alkstore::workflows_and_fan_ins::{
    CancelOutcome, RestartError, RestartRisk, SignalOutcome, StepRef, UnexpectedSignal,
};
use alkstore::{Job, JobState, Policy, Result, Step, StepKind, Waited};
use alkstore_postgres::PostgresOptions;

/// Checks that each struct has at least these public fields.
macro_rules! assert_fields {
    ($($owner:ty { $($field:ident: $type:ty),* })*) => {
        $(const _: fn($owner) = |value| { $(let _: $type = value.$field;)* };)*
    };
}

/// Checks that each enum has at least these unit variants.
macro_rules! assert_variants {
    ($($owner:ident { $($variant:ident),* })*) => {
        $($(const _: $owner = $owner::$variant;)*)*
    };
}

// These types are exhaustive, so they can't gain a field or a variant.
const _: RunIds = RunIds { run_id: 1, job: 2 };
const _: fn(RunAddress<'_>) -> (i64, &str) = |address| match address {
    RunAddress::Id(id) => (id, ""),
    RunAddress::Key(key) => (0, key),
};
const _: fn(CancelTarget<'_>) -> (&str, i64) = |target| match target {
    CancelTarget::Run { queue, id } => (queue, id),
    CancelTarget::Members { queue, fan_in } => (queue, fan_in),
};
#[allow(clippy::type_complexity, reason = "it spells out the released fields")]
const _: fn(RunEnd<'_>) -> Option<(&[u8], &str)> = |end| match end {
    RunEnd::Cancelled => None,
    RunEnd::Continue { payload, headers } => Some((payload, headers)),
};
const _: fn(StepRef<'_>) -> (&str, i64) = |step| match step {
    StepRef::Name(name) => (name, 0),
    StepRef::Number(number) => ("", number),
};

assert_fields! {
    BoundedClaim<'_> { free_slots: Option<i64>, can_recover: bool }
    Settlement<'_> { is_only_grouped: bool }
    NewStep<'_> { error: Option<&str> }
    NewSignal<'_> { reaches_dead: bool }
    SuspendedPage<'_> {
        queue: &str, name: Option<&str>, min_age_s: Option<i64>, after: (i64, i64), limit: i64,
        bytes: i64
    }
    ForgetSteps<'_> { queue: &str, run_id: i64, from: i64, returns_signals: bool }
    RequeuedJob<'_> { run_id: i64, job: i64, is_plain: bool, errors: &[JobError] }
    BloatedIndex { name: String, bytes: i64, rebuild_sql: String }
    JobError { attempt: i64, at: i64, worker: Option<String>, message: String }
    UnexpectedSignal { queue: String, job: i64, name: String, sent_at: i64, awaited: String }
    CancelCounts { cancelled: u64, skipped: u64, next: Option<CancelCursor> }
    Job { errors: Vec<JobError>, is_plain_requeue: bool }
    Step { suspended_at: Option<i64> }
    Policy { resume_priority: Option<i64>, free_group_on_wait: bool }
    PolicyCounts { cancelled: i64, suspended: i64 }
    QueueStats { suspended: Count }
    Summary { cancelled: u64, unconsumed_signals: u64 }
}

assert_variants! {
    JobState { Cancelled }
    PolicyList { Cancelled }
    StepKind { Retry, Failed, Cancelled }
    SavedStep { CancelRequested }
    SignalOutcome { Live, Dead, NotFound }
    CancelOutcome { Cancelled, Requested, Dead, NotFound }
    RunNowOutcome { Ready, NotDelayed, Waiting, NotFound }
    CallError { Expired, Cancelled }
    RestartError { NotDead, UnknownStep, AmbiguousStep, KeyIsTaken }
    Unhealthy { Starting, Stopped }
}

const _: fn(Job) -> Waited = Waited::Cancelled;
const _: fn(String) -> CallError = CallError::Dead;
const _: fn(i64) -> CallError = |fan_in| CallError::TimedOut { fan_in };
const _: fn(String) -> RestartError = RestartError::LiveChildren;
const _: fn(String) -> RestartError = RestartError::Cancelling;
const _: fn(RestartRisk) -> RestartError = RestartError::Unconfirmed;
const _: fn(String) -> RestartRisk = |step| RestartRisk::Compensation { step };
const _: fn(String, i64) -> RestartRisk = |step, job| RestartRisk::DeadChild { step, job };
const _: fn(String, String) -> Unhealthy = |queue, error| Unhealthy::Claims { queue, error };
const _: fn(String) -> Unhealthy = Unhealthy::Database;

const _: fn() -> (JobError, UnexpectedSignal, BloatedIndex, CancelCounts) = Default::default;
const _: fn(CancelCursor) -> Option<CancelCursor> = |cursor| cursor.to_string().parse().ok();
const _: fn(&PostgresOptions) -> Result<String> = PostgresOptions::install_sql;
const _: [usize; 2] = [JobError::MAX_ENTRIES, JobError::MAX_CHARS];
const _: &str = JobError::LEASE_EXPIRED;
