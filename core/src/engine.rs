//! The interface between the library and a database: the traits that an engine implements.
//!
//! An engine is a cheap handle on one database. It implements [`Backend`] and one trait for each
//! mechanism: [`Queues`], [`Streams`], [`Locks`], [`Notify`], [`Schedules`], and [`Batches`] for
//! writes that share a commit. [`Operate`] is for those who run the service, and [`Transfer`] moves a
//! database to another engine. Together they are an [`Engine`], the only bound that users name.
//! Names are validated, payloads encoded and options resolved
//! before they reach an engine.
//!
//! Rules for all methods:
//!
//! - An operation reads the engine's clock once. Sums of times saturate.
//! - With [`Scope::AutoCommit`] an operation commits before its future is ready and then wakes the
//!   topics that it changed. It is done wholly or not at all, also if its future is dropped. With
//!   [`Scope::InTx`] it runs in the connection's open transaction and wakes no receiver before the
//!   commit.
//! - A slice is processed in one commit, in order, with one result for each item. An empty slice
//!   gives an empty result.
//! - After [`Backend::close`] the store calls no other method.

mod activity;
mod adapter;
pub(crate) mod backend;
pub(crate) mod batch;
pub(crate) mod deaths;
mod deprecated;
pub(crate) mod fan_in;
mod job;
pub(crate) mod lock;
pub(crate) mod log;
pub(crate) mod migration;
pub(crate) mod notify;
pub(crate) mod operate;
pub(crate) mod policy;
pub(crate) mod queue;
pub(crate) mod run;
pub(crate) mod scheduler;
pub(crate) mod stream;
pub(crate) mod transfer;
pub(crate) mod unique;

pub use crate::background::{Background, Spawner};
pub use crate::backoff::Backoff;
pub use crate::lease_clock::LeaseClock;
pub use crate::options::JobSettings;
pub use crate::payload::check_payload;
pub use crate::permits::{NoPermit, Permit, Permits};
pub use crate::runtime::{LONGEST_WAIT, check_runtime, current_runtime, locked};
pub use crate::wake::{Topic, TopicKind, TopicSet, WakeHub};
pub use activity::{ActivityRow, AttemptCounts};
pub use adapter::{Adapter, Completion, NewGroup, NewJob, UniqueJob, Write};
pub(crate) use backend::only;
pub use backend::{
    Backend, EXPORT_PAGE_BYTES, MAX_PER_STEP, Open, Results, Scope, Transaction, scheme,
    without_login,
};
pub use batch::{Batch, BatchError, Batches, Batching, Sharing, Writes, Written};
pub(crate) use batch::{Calls, Change};
pub use deaths::{DeathNotices, notices_queue};
pub use deprecated::*;
pub use fan_in::{EndedMember, FanIn, MemberEnd, NewFanIn};
pub use job::{Job, JobState};
pub use lock::Locks;
pub use log::log_deaths;
pub use migration::{Migrate, Migration, not_migrated};
pub use notify::Notify;
pub use operate::{
    ConsumerInfo, JobCounts, JobList, JobPosition, LockInfo, Operate, ScheduleInfo, StreamInfo,
};
pub use policy::{HeldGroup, POLICY_REREAD, Pace, PolicyCounts, PolicyList, Progress};
pub use queue::{
    BoundedClaim, ClaimId, ClaimRequest, EXPIRED, Enqueue, LAPSED_AFTER, MAX_ATTEMPTS_EXCEEDED,
    MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM, MAX_LAPSED_PER_CLAIM, Outcome, Queues,
    RunAt, Settlement, SweepStep, Swept,
};
pub use run::{NewSignal, NewStep, RunPage, SavedStep, Signal, Step, StepKind};
pub use scheduler::{
    Advance, CatchUp, DueSchedule, NewSchedule, ScheduleOutlook, ScheduleSnapshot, Schedules,
};
pub use stream::{After, NewEvent, StreamEvent, Streams, TrimStep};
pub use transfer::{KeyInfo, LastIds, Record, Transfer};
pub use unique::{EnqueueOutcome, Enqueued, KeyedEnqueue, OnConflict};

/// A database with all mechanisms. Implemented for every type that implements the parts.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an engine of alkstore",
    label = "use `Sqlite`, `Postgres` or `BoxedEngine`",
    note = "an engine implements `Queues`, `Streams`, `Locks`, `Notify`, `Schedules`, `Batches`, \
            `Operate` and `Transfer`"
)]
pub trait Engine:
    Queues + Streams + Locks + Notify + Schedules + Batches + Operate + Transfer
{
}

impl<T: Queues + Streams + Locks + Notify + Schedules + Batches + Operate + Transfer> Engine for T {}
