//! Reporting signals that a workflow never received, such as a payment that came too late.
//!
//! Finishing the job deletes its signals, so we count them just before and report them afterwards.
//! Jobs that are acked together share one query, and jobs that aren't workflows need none.

use std::iter::zip;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::claimed::ClaimedJob;
use crate::engine::{Engine, Scope};
use crate::telemetry;
use crate::worker::{Shared, catch_engine_panic};

pub(super) async fn count_unconsumed<E: Engine>(shared: &Shared<E>, jobs: &[Arc<ClaimedJob>]) {
    let workflows = Vec::from_iter(
        jobs.iter()
            .filter(|job| job.is_workflow.load(Ordering::Relaxed)),
    );
    if workflows.is_empty() {
        return;
    }
    let ids = Vec::from_iter(workflows.iter().map(|claimed| claimed.job.run_or_own_id()));
    let count = async {
        shared
            .store
            .engine_if_open()?
            .count_signals(Scope::AutoCommit, &ids)
            .await
    };
    // A missing report is no reason to hold back the ack.
    let counts = catch_engine_panic(count).await.unwrap_or_default();
    for (job, count) in zip(workflows, counts) {
        job.unconsumed_signals.store(count, Ordering::Relaxed);
    }
}

/// After an ack, notes whether a rerun has taken over from a workflow that missed signals. That is how a mailbox
/// works, so it deserves no warning.
pub(super) async fn look_for_rerun<E: Engine>(shared: &Shared<E>, claimed: &ClaimedJob) {
    let has_missed = claimed.unconsumed_signals.load(Ordering::Relaxed) > 0;
    let Some(key) = claimed.job.unique_key.as_deref().filter(|_| has_missed) else {
        return;
    };
    let queue = claimed.claim_id().queue;
    let find = async {
        shared
            .store
            .engine_if_open()?
            .find_unique(Scope::AutoCommit, queue, key)
            .await
    };
    let has_rerun = matches!(catch_engine_panic(find).await, Ok(Some(_)));
    claimed.has_rerun.store(has_rerun, Ordering::Relaxed);
}

pub(super) fn report_unconsumed<E: Engine>(shared: &Shared<E>, claimed: &ClaimedJob) {
    let signals = claimed.unconsumed_signals.load(Ordering::Relaxed);
    if signals > 0 {
        let report = if claimed.has_rerun.load(Ordering::Relaxed) {
            telemetry::signals_before_rerun
        } else {
            telemetry::unconsumed_signals
        };
        report(&claimed.job.queue, claimed.job.run_or_own_id(), signals);
        shared.counters.add_unconsumed_signals(signals);
    }
}
