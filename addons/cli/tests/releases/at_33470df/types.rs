//! Frozen: the exhaustive enums and variants that 0.1.5 added.
//!
//! Nothing here runs. A new variant or field, which the API listing accepts, fails to compile.

use alkstore::RestartRisk;
use alkstore::engine::{RunFilter, SavepointAction, TxOwner};

const _: fn(SavepointAction) -> bool = |action| match action {
    SavepointAction::Create | SavepointAction::Release => false,
    SavepointAction::RollBack | SavepointAction::QueueRollBack => true,
};
const _: fn(RunFilter<'_>) -> bool = |filter| match filter {
    RunFilter::BegunMembers { fan_in } | RunFilter::CutOffMembers { fan_in } => fan_in == 0,
    RunFilter::OwingPastRetention { queue } => queue.is_empty(),
    RunFilter::Requested { run_id } => run_id == 0,
    RunFilter::LastWithKey { queue, ids } => queue.is_empty() || ids.is_empty(),
    RunFilter::LatestKept { queue, key } => queue == key,
};

const _: fn(std::time::Duration) -> TxOwner = |lease| TxOwner::Handler { lease };
const _: fn(String) -> RestartRisk = |step| RestartRisk::ReusedKeys { step };
const _: fn(String) -> RestartRisk = |step| RestartRisk::UnsavedStep { step };
const _: fn(String) -> RestartRisk = |step| RestartRisk::KeptCompensations { step };
const _: fn(String, i64) -> RestartRisk = |step, job| RestartRisk::RequeuedChild { step, job };
