//! Frozen: the fields, variants and constructors that 0.1.3 added for engines.
//!
//! Nothing here runs. An incompatible change, such as a new field in a variant, fails to compile.

use alkstore::engine::{
    BoundedClaim, ClaimId, ClaimRequest, DueSchedule, Enqueue, JobSettings, KeyedEnqueue, NewFanIn,
    NewSignal, NewStep, Outcome, Pace, RunAt, RunPage, SavedStep, Settlement, Sharing,
    check_payload, log_deaths, notices_queue,
};
use alkstore::{
    ConsumerInfo, DeathNotices, EndedMember, Error, FanIn, Job, MemberEnd, OnConflict, Policy,
    Rate, Record, Result, ScheduleInfo, Signal, Step, StepKind,
};

/// Checks that each struct has at least these public fields.
macro_rules! assert_fields {
    ($($owner:ty { $($field:ident: $type:ty),* })*) => {
        $(const _: fn($owner) = |value| { $(let _: $type = value.$field;)* };)*
    };
}

assert_fields! {
    Enqueue<'_> {
        queue: &str, payload: &[u8], run_at: RunAt, priority: i64, expires: Option<i64>,
        settings: JobSettings, headers: Option<&str>, group: Option<&str>, requeued_to: Option<i64>
    }
    KeyedEnqueue<'_> {
        job: Enqueue<'_>, key: &str, on_conflict: OnConflict, unique_for_s: i64,
        longest_s: Option<i64>, gives_way: bool
    }
    BoundedClaim<'_> { request: ClaimRequest<'_>, max_bytes: Option<usize> }
    Settlement<'_> {
        claim: ClaimId<'_>, outcome: Outcome<'_>, output: Option<&[u8]>, has_effects: bool,
        gives_way: bool
    }
    NewFanIn<'_> {
        follow_up: Enqueue<'_>, member_queue: &str, members: &[Enqueue<'_>], requeued: Option<i64>,
        run_id: Option<i64>
    }
    NewStep<'_> {
        claim: ClaimId<'_>, run_id: i64, number: i64, name: &str, kind: StepKind,
        value: Option<&[u8]>, timeout_s: Option<i64>, fan_in: Option<i64>, changes_job: bool
    }
    NewSignal<'_> { queue: &str, id: i64, name: &str, value: &[u8] }
    RunPage { after: (i64, i64), last_run_id: i64, limit: i64 }
    Step {
        run_id: i64, number: i64, name: String, kind: StepKind, deadline: Option<i64>,
        ended_at: Option<i64>, value: Option<Vec<u8>>, fan_in: Option<i64>,
        suspended_by: Option<i64>
    }
    Signal { run_id: i64, number: i64, queue: String, name: String, sent_at: i64, value: Vec<u8> }
    FanIn {
        id: i64, job: i64, queue: String, member_queue: String, members: i64, done: i64, dead: i64,
        expired: i64, cancelled: i64, run_id: Option<i64>
    }
    EndedMember {
        fan_in: i64, id: i64, end: MemberEnd, error: Option<String>, output: Option<Vec<u8>>,
        payload: Option<Vec<u8>>
    }
    DeathNotices { queue: String, settings: JobSettings }
    Job { joined_at: Option<i64>, member_of: Option<i64>, fan_in: Option<i64>, run_id: Option<i64> }
    ConsumerInfo { by_key: bool }
    ScheduleInfo { skips_while_live: bool }
    Policy { group_rate: Option<Rate> }
}

const _: [Sharing; 2] = [Sharing::AnyKinds, Sharing::OneKind];
const _: [StepKind; 4] = [
    StepKind::Step,
    StepKind::Sleep,
    StepKind::Signal,
    StepKind::Join,
];
const _: [MemberEnd; 4] = [
    MemberEnd::Done,
    MemberEnd::Dead,
    MemberEnd::Expired,
    MemberEnd::Cancelled,
];
const _: [SavedStep; 2] = [SavedStep::ClaimLost, SavedStep::Joined];
const _: fn(Option<Vec<u8>>) -> SavedStep = SavedStep::Ended;
const _: fn(i64) -> SavedStep = SavedStep::Waits;
const _: fn(ScheduleInfo) -> Record = Record::ScheduleWithRules;
const _: fn(DeathNotices) -> Record = Record::DeathNotices;
const _: fn(EndedMember) -> Record = Record::EndedMember;
const _: fn(FanIn) -> Record = Record::FanIn;
const _: fn(Step) -> Record = Record::Step;
const _: fn(Signal) -> Record = Record::Signal;

const _: fn() -> (Step, Signal, FanIn) = Default::default;
const _: fn(i64, i64, MemberEnd) -> EndedMember = EndedMember::new;
const _: fn(&str, JobSettings) -> DeathNotices = DeathNotices::new;
const _: fn(&str) -> StepKind = StepKind::named;
const _: fn(&str) -> MemberEnd = MemberEnd::named;
const _: fn(ScheduleInfo) -> DueSchedule = DueSchedule::from;
const _: fn(ClaimId<'static>) -> Settlement<'static> = Settlement::release;
const _: fn(&Policy) -> Option<Pace> = Pace::of_groups;
const _: fn(String, std::io::Error) -> Error = Error::locked;
const _: fn(&str) -> String = notices_queue;
const _: fn(&str) -> Result<()> = check_payload;
const _: fn(i64, String) = |id, error| log_deaths("mail", &[(id, 1, error)]);
