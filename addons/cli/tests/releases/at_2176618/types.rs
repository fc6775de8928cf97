//! Frozen: a literal and a full pattern of each new variant, and the values that an engine builds.
//!
//! The release adds no exhaustive struct or enum, but a new field of a variant is a compile error here.

#![allow(
    dead_code,
    clippy::needless_match,
    reason = "the compiler checks these functions"
)]

use std::convert::identity;
use std::time::Duration;

use alkstore::engine::{
    ActivityRow, Background, Backoff, ClaimId, LeaseClock, Pace, PolicyCounts, PolicyList,
    Progress, ScheduleOutlook, ScheduleSnapshot,
};
use alkstore::{
    AttemptCounts, CatchUp, ExportFileError, HeldGroup, Job, JobState, Migration, Policy, Rate,
    Record, Result, ScheduleInfo, Waited,
};
use alkstore_contract_tests::sql::SqlValue;

const _: [JobState; 2] = [JobState::Waiting, JobState::Done];
const _: [CatchUp; 3] = [CatchUp::Latest, CatchUp::All, CatchUp::Skip];
const _: [PolicyList; 3] = [PolicyList::Opened, PolicyList::Waiting, PolicyList::Done];
const _: fn(String, i64, i64) -> HeldGroup = HeldGroup::new;
const _: fn(i64, String) -> Migration = Migration::additive;

fn waited(value: Waited) -> Waited {
    match value {
        Waited::Done(inner) => Waited::Done(identity::<Job>(inner)),
        Waited::Dead(inner) => Waited::Dead(identity::<Job>(inner)),
        Waited::Live(inner) => Waited::Live(identity::<Job>(inner)),
        Waited::Unknown => Waited::Unknown,
        other => other,
    }
}

fn record(value: Record) -> Record {
    match value {
        Record::ExtendedSchedule(inner) => {
            Record::ExtendedSchedule(identity::<ScheduleInfo>(inner))
        }
        Record::ExtendedJob(inner) => Record::ExtendedJob(identity::<Box<Job>>(inner)),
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

fn sql_value(value: SqlValue) -> SqlValue {
    match value {
        SqlValue::Text(inner) => SqlValue::Text(identity::<String>(inner)),
        SqlValue::Integer(inner) => SqlValue::Integer(identity::<i64>(inner)),
        SqlValue::Boolean(inner) => SqlValue::Boolean(identity::<bool>(inner)),
        other => other,
    }
}

fn job(group: Option<String>, number: Option<i64>, bytes: Option<Vec<u8>>) -> Record {
    let mut job = Job::new(1, "mail", Vec::new());
    (job.group, job.progress, job.output) = (group, bytes.clone(), bytes);
    [job.place, job.done_at, job.kept_until] = [number; 3];
    [job.has_policy, job.is_limited] = [true; 2];
    job.into()
}

fn schedule(mut schedule: ScheduleInfo, zone: Option<String>, time: Option<i64>) -> Record {
    (schedule.zone, schedule.catch_up) = (zone, CatchUp::from_name("all"));
    (schedule.planned_at, schedule.is_paused) = (time, true);
    schedule.into()
}

fn schedule_outlook(intervals: ScheduleSnapshot, time: Option<i64>) -> ScheduleOutlook {
    let mut outlook = ScheduleOutlook::default();
    (
        outlook.intervals,
        outlook.cron_next_at,
        outlook.cron_planned_at,
    ) = (intervals, time, time);
    outlook
}

fn policy_counts(n: i64) -> PolicyCounts {
    let (mut policy, mut counts) = (Policy::default(), PolicyCounts::default());
    [
        policy.keep_done_s,
        policy.limit,
        policy.burst,
        policy.group_limit,
    ] = [Some(n); 4];
    (policy.rate, policy.hold_on_dead) = (Some(Rate::new(n, n)), true);
    [counts.opened, counts.waiting, counts.done] = [n; 3];
    (counts.policy, counts.unclaimed_s) = (policy, Some(n));
    counts
}

fn activity_row(queue: String, worker: Option<String>, n: i64) -> ActivityRow {
    let mut row = ActivityRow::default();
    (row.queue, row.worker, row.age_s) = (queue, worker, n);
    row.attempts += AttemptCounts::new(n, n, n);
    row
}

fn progress(Progress { claim, value, .. }: Progress<'_>) -> (ClaimId<'_>, &[u8]) {
    (claim, value)
}

fn pace(policy: &Policy, next: i64, now: i64) -> Option<i64> {
    Pace::of(policy).map(|pace| pace.after(next, now, pace.allowed(next, now)))
}

async fn upkeep(background: Background, pause: Duration, now: i64) -> Result<i64> {
    background.spawn(tokio::time::sleep(Backoff::new(pause, pause).pause()));
    let time = async move { LeaseClock::new(now).time(now) };
    background.spawner()?.run(time).await
}
