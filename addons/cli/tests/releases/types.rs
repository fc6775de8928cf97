//! A literal of each released exhaustive struct and variant, and a match of each exhaustive enum.
//!
//! `.ci/public-api` accepts every addition, but a new field or variant of these types breaks users'
//! code. Here it is a compile error. Nothing in this file runs.

#![allow(
    dead_code,
    clippy::needless_match,
    reason = "the compiler checks these functions"
)]

use std::convert::identity;
use std::time::Duration;

use alkstore::engine::{
    Advance, After, BatchError, Batching, CancelTarget, ClaimId, ClaimRequest, DueSchedule,
    EnqueueOutcome, JobCounts, JobList, JobSettings, LastIds, Migrate, NewEvent, NewSchedule,
    NoPermit, OnConflict, Outcome, RunAddress, RunAt, RunEnd, RunFilter, RunIds, SavepointAction,
    ScheduleSnapshot, Scope, Stamp, SweepStep, Topic, TopicKind, TrimStep, TxOwner, Written,
};
use alkstore::worker::{CallError, Done, Unhealthy};
use alkstore::workflows_and_fan_ins::StepRef;
use alkstore::{
    Count, Error, ExportFileError, Job, Policy, Record, RestartRisk, StoreClosed, Swept,
};
use alkstore_contract_tests::postgres_server::{Mode, Stop};
use alkstore_contract_tests::reference::Connectivity;

fn unit_structs() -> (Done, StoreClosed) {
    (Done, StoreClosed)
}

fn scope(value: Scope<'_, u8>) -> Scope<'_, u8> {
    match value {
        Scope::AutoCommit => Scope::AutoCommit,
        Scope::InTx(inner) => Scope::InTx(identity::<&mut u8>(inner)),
    }
}

fn written(value: Written) -> Written {
    match value {
        Written::Inserted(inner) => Written::Inserted(identity::<i64>(inner)),
        Written::Appended(inner) => Written::Appended(identity::<i64>(inner)),
        Written::Completed(inner) => Written::Completed(identity::<bool>(inner)),
        Written::Claimed(inner) => Written::Claimed(identity::<Vec<Job>>(inner)),
    }
}

fn batch_error(value: BatchError) -> BatchError {
    match value {
        BatchError::Refused(inner) => BatchError::Refused(identity::<Error>(inner)),
        BatchError::Contended(inner) => BatchError::Contended(identity::<Error>(inner)),
        BatchError::Blocked(inner) => BatchError::Blocked(identity::<Error>(inner)),
        BatchError::Failed(inner) => BatchError::Failed(identity::<Error>(inner)),
    }
}

fn batching(value: Batching) -> Batching {
    Batching {
        inline: identity::<bool>(value.inline),
        timeout: identity::<Duration>(value.timeout),
    }
}

fn migrate(value: Migrate) -> Migrate {
    match value {
        Migrate::Apply => Migrate::Apply,
        Migrate::Check => Migrate::Check,
    }
}

fn job_list(value: JobList) -> JobList {
    match value {
        JobList::Ready => JobList::Ready,
        JobList::Delayed => JobList::Delayed,
        JobList::Expiring => JobList::Expiring,
        JobList::Processing => JobList::Processing,
        JobList::Dead => JobList::Dead,
    }
}

fn job_counts(value: JobCounts) -> JobCounts {
    JobCounts {
        ready: identity::<i64>(value.ready),
        delayed: identity::<i64>(value.delayed),
        processing: identity::<i64>(value.processing),
        lapsed: identity::<i64>(value.lapsed),
        dead: identity::<i64>(value.dead),
        oldest_ready_s: identity::<Option<i64>>(value.oldest_ready_s),
        is_paused: identity::<bool>(value.is_paused),
    }
}

fn run_at(value: RunAt) -> RunAt {
    match value {
        RunAt::Now => RunAt::Now,
        RunAt::After(inner) => RunAt::After(identity::<i64>(inner)),
        RunAt::At(inner) => RunAt::At(identity::<i64>(inner)),
    }
}

fn claim_request(value: ClaimRequest<'_>) -> ClaimRequest<'_> {
    ClaimRequest {
        queue: identity::<&str>(value.queue),
        worker: identity::<&str>(value.worker),
        limit: identity::<i64>(value.limit),
    }
}

fn claim_id(value: ClaimId<'_>) -> ClaimId<'_> {
    ClaimId {
        queue: identity::<&str>(value.queue),
        id: identity::<i64>(value.id),
        claims: identity::<i64>(value.claims),
    }
}

fn outcome(value: Outcome<'_>) -> Outcome<'_> {
    match value {
        Outcome::Done => Outcome::Done,
        Outcome::Retry { delay, error } => Outcome::Retry {
            delay: identity::<i64>(delay),
            error: identity::<&str>(error),
        },
        Outcome::Release { delay } => Outcome::Release {
            delay: identity::<i64>(delay),
        },
        Outcome::Dead { error } => Outcome::Dead {
            error: identity::<&str>(error),
        },
    }
}

fn sweep_step(value: SweepStep) -> SweepStep {
    SweepStep {
        swept: identity::<Swept>(value.swept),
        more: identity::<bool>(value.more),
    }
}

fn new_schedule(value: NewSchedule<'_>) -> NewSchedule<'_> {
    NewSchedule {
        name: identity::<&str>(value.name),
        spec: identity::<&str>(value.spec),
        interval_s: identity::<i64>(value.interval_s),
        queue: identity::<&str>(value.queue),
        payload: identity::<&[u8]>(value.payload),
        priority: identity::<i64>(value.priority),
        expires: identity::<Option<i64>>(value.expires),
        settings: identity::<JobSettings>(value.settings),
    }
}

fn due_schedule(value: DueSchedule) -> DueSchedule {
    DueSchedule {
        name: identity::<String>(value.name),
        interval_s: identity::<i64>(value.interval_s),
        next_at: identity::<i64>(value.next_at),
        queue: identity::<String>(value.queue),
        payload: identity::<Vec<u8>>(value.payload),
        priority: identity::<i64>(value.priority),
        expires: identity::<Option<i64>>(value.expires),
        settings: identity::<JobSettings>(value.settings),
    }
}

fn schedule_snapshot(value: ScheduleSnapshot) -> ScheduleSnapshot {
    ScheduleSnapshot {
        now: identity::<i64>(value.now),
        subsec: identity::<Duration>(value.subsec),
        next_at: identity::<Option<i64>>(value.next_at),
        due: identity::<Vec<DueSchedule>>(value.due),
    }
}

fn advance(value: Advance<'_>) -> Advance<'_> {
    Advance {
        name: identity::<&str>(value.name),
        from: identity::<i64>(value.from),
        to: identity::<i64>(value.to),
    }
}

fn new_event(value: NewEvent<'_>) -> NewEvent<'_> {
    NewEvent {
        stream: identity::<&str>(value.stream),
        key: identity::<Option<&str>>(value.key),
        payload: identity::<&[u8]>(value.payload),
        headers: identity::<Option<&str>>(value.headers),
    }
}

fn after(value: After<'_>) -> After<'_> {
    match value {
        After::Offset(inner) => After::Offset(identity::<i64>(inner)),
        After::SavedBy(inner) => After::SavedBy(identity::<&str>(inner)),
    }
}

fn trim_step(value: TrimStep) -> TrimStep {
    TrimStep {
        trimmed: identity::<u64>(value.trimmed),
        next: identity::<Option<i64>>(value.next),
    }
}

fn last_ids(value: LastIds) -> LastIds {
    LastIds {
        job: identity::<i64>(value.job),
        lock_token: identity::<i64>(value.lock_token),
    }
}

fn on_conflict(value: OnConflict) -> OnConflict {
    match value {
        OnConflict::Keep => OnConflict::Keep,
        OnConflict::Replace => OnConflict::Replace,
        OnConflict::RunAgain => OnConflict::RunAgain,
    }
}

fn enqueue_outcome(value: EnqueueOutcome) -> EnqueueOutcome {
    match value {
        EnqueueOutcome::New => EnqueueOutcome::New,
        EnqueueOutcome::Kept => EnqueueOutcome::Kept,
        EnqueueOutcome::Replaced => EnqueueOutcome::Replaced,
        EnqueueOutcome::WillRunAgain => EnqueueOutcome::WillRunAgain,
    }
}

fn count(value: Count) -> Count {
    Count {
        at_least: identity::<u64>(value.at_least),
        is_more: identity::<bool>(value.is_more),
    }
}

fn job_settings(value: JobSettings) -> JobSettings {
    JobSettings {
        visibility_timeout_s: identity::<i64>(value.visibility_timeout_s),
        max_attempts: identity::<i64>(value.max_attempts),
        backoff_base_s: identity::<i64>(value.backoff_base_s),
        backoff_max_s: identity::<Option<i64>>(value.backoff_max_s),
        dead_letter_retention_s: identity::<Option<i64>>(value.dead_letter_retention_s),
    }
}

fn no_permit(value: NoPermit) -> NoPermit {
    match value {
        NoPermit::AllInUse => NoPermit::AllInUse,
        NoPermit::Closed => NoPermit::Closed,
    }
}

fn topic(value: Topic<'_>) -> Topic<'_> {
    Topic {
        kind: identity::<TopicKind>(value.kind),
        name: identity::<&str>(value.name),
    }
}

fn topic_kind(value: TopicKind) -> TopicKind {
    match value {
        TopicKind::Channel => TopicKind::Channel,
        TopicKind::Stream => TopicKind::Stream,
        TopicKind::Queue => TopicKind::Queue,
        TopicKind::Schedules => TopicKind::Schedules,
    }
}

fn stop(value: Stop) -> Stop {
    match value {
        Stop::Fast => Stop::Fast,
        Stop::Immediate => Stop::Immediate,
        Stop::Kill => Stop::Kill,
    }
}

fn mode(value: Mode) -> Mode {
    match value {
        Mode::Pass => Mode::Pass,
        Mode::Refuse => Mode::Refuse,
        Mode::Silent => Mode::Silent,
        Mode::Cut => Mode::Cut,
    }
}

fn connectivity(value: Connectivity) -> Connectivity {
    match value {
        Connectivity::Up => Connectivity::Up,
        Connectivity::Failing { transient } => Connectivity::Failing {
            transient: identity::<bool>(transient),
        },
        Connectivity::Silent => Connectivity::Silent,
        Connectivity::Deaf => Connectivity::Deaf,
    }
}

fn error(value: Error) -> Error {
    match value {
        Error::PayloadTooLarge { limit } => Error::PayloadTooLarge { limit },
        Error::ReservedName { name } => Error::ReservedName { name },
        Error::InvalidName { name, reason } => Error::InvalidName { name, reason },
        Error::InvalidSpec { spec, reason } => Error::InvalidSpec { spec, reason },
        Error::InvalidArgument {
            argument,
            value,
            reason,
        } => Error::InvalidArgument {
            argument,
            value,
            reason,
        },
        other => other,
    }
}

fn handler_outcomes(after: Duration, error: String) -> [alkstore::worker::Outcome; 4] {
    use alkstore::worker::Outcome;
    [
        Outcome::Done,
        Outcome::Snooze(after),
        Outcome::Fail {
            error: error.clone(),
        },
        Outcome::Retry { after, error },
    ]
}

fn record(value: Record) -> Record {
    match value {
        Record::Paused { queue } => Record::Paused {
            queue: identity::<String>(queue),
        },
        Record::Policy { queue, policy } => Record::Policy {
            queue: identity::<String>(queue),
            policy: identity::<Policy>(policy),
        },
        other => other,
    }
}

fn export_file_error(value: ExportFileError) -> ExportFileError {
    match value {
        ExportFileError::CutOff { records } => ExportFileError::CutOff {
            records: identity::<u64>(records),
        },
        ExportFileError::WrongCount { records, expected } => ExportFileError::WrongCount {
            records: identity::<u64>(records),
            expected: identity::<u64>(expected),
        },
        ExportFileError::InvalidLine { line, reason } => ExportFileError::InvalidLine {
            line: identity::<u64>(line),
            reason: identity::<String>(reason),
        },
        ExportFileError::LineTooLong { line, limit } => ExportFileError::LineTooLong {
            line: identity::<u64>(line),
            limit: identity::<usize>(limit),
        },
        ExportFileError::Io(inner) => ExportFileError::Io(identity::<std::io::Error>(inner)),
        other => other,
    }
}

const _: RunIds = RunIds { run_id: 1, job: 2 };
const _: fn(RunAddress<'_>) -> (i64, &str) = |address| match address {
    RunAddress::Id(id) => (id, ""),
    RunAddress::Key(key) => (0, key),
};
const _: fn(CancelTarget<'_>) -> (&str, i64) = |target| match target {
    CancelTarget::Run { queue, id } => (queue, id),
    CancelTarget::Members { queue, fan_in } => (queue, fan_in),
};
#[allow(clippy::type_complexity, reason = "it spells out the fields")]
const _: fn(RunEnd<'_>) -> Option<(&[u8], &str)> = |end| match end {
    RunEnd::Cancelled => None,
    RunEnd::Continue { payload, headers } => Some((payload, headers)),
};
const _: fn(StepRef<'_>) -> (&str, i64) = |step| match step {
    StepRef::Name(name) => (name, 0),
    StepRef::Number(number) => ("", number),
};

const _: fn(SavepointAction) -> bool = |action| match action {
    SavepointAction::Create | SavepointAction::Release => false,
    SavepointAction::RollBack | SavepointAction::QueueRollBack => true,
};
const _: fn(RunFilter<'_>) -> bool = |filter| match filter {
    RunFilter::BegunMembers { fan_in } | RunFilter::CutOffMembers { fan_in } => fan_in == 0,
    RunFilter::Requested { run_id } => run_id == 0,
    RunFilter::LastWithKey { queue, ids } => queue.is_empty() || ids.is_empty(),
    RunFilter::LatestKept { queue, key } => queue == key,
};

const _: fn(Duration) -> TxOwner = |lease| TxOwner::Handler { lease };
const _: fn(String) -> RestartRisk = |step| RestartRisk::ReusedKeys { step };
const _: fn(String) -> RestartRisk = |step| RestartRisk::UnsavedStep { step };
const _: fn(String) -> RestartRisk = |step| RestartRisk::KeptCompensations { step };
const _: fn(String, i64) -> RestartRisk = |step, job| RestartRisk::RequeuedChild { step, job };
const _: fn(i64) -> CallError = |fan_in| CallError::TimedOut { fan_in };
const _: fn(String) -> RestartRisk = |step| RestartRisk::Compensation { step };
const _: fn(String, i64) -> RestartRisk = |step, job| RestartRisk::DeadChild { step, job };
const _: fn(String, String) -> Unhealthy = |queue, error| Unhealthy::Claims { queue, error };
const _: fn(String) -> RestartRisk = |step| RestartRisk::ReplacedSignal { step };
const _: fn(i64) -> Stamp = Stamp;

// A new required method of these traits is a compile error too.

struct OwnTx(u8);

impl alkstore::engine::Transaction for OwnTx {
    type Conn = u8;

    fn conn(&mut self) -> &mut u8 {
        &mut self.0
    }

    async fn commit(self, _: alkstore::engine::TopicSet) -> alkstore::Result<()> {
        Ok(())
    }

    async fn rollback(self) -> alkstore::Result<()> {
        Ok(())
    }
}

struct OwnConnection(u8);

impl alkstore::HasConnection<u8> for OwnConnection {
    fn connection(&mut self) -> &mut u8 {
        &mut self.0
    }
}
