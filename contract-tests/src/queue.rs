//! Queues.

mod backlog;
mod boundaries;
mod builder;
mod cancel;
mod claim;
mod clock;
mod dead;
mod enqueue;
mod expiry;
mod free_slots;
mod handle;
mod held;
mod large;
mod lease;
mod neighbours;
mod options;
mod race;
mod release;
mod retry;
mod stored;
mod times;
mod unique;
mod wake;

use std::time::Duration;

use crate::support::job_of;
use alkstore::{
    Engine, EnqueueOpts, Job, JobError, JobHandle, JobState, Queue, QueueOpts, Store, Swept,
};

use backlog::*;
use boundaries::*;
use builder::*;
use cancel::*;
use claim::*;
use clock::*;
use dead::*;
use enqueue::*;
use expiry::*;
use free_slots::*;
use handle::*;
use held::*;
use large::*;
use lease::*;
use neighbours::*;
use options::*;
use race::*;
use release::*;
use retry::*;
use stored::*;
use times::*;
use unique::*;
use wake::*;

alkstore_macros::cases! {
    queue in crate::run::sendable:
    #[cover] a_job_is_pending_then_processing_then_deleted,
    #[cover] ids_grow_and_are_never_reused,
    #[cover] a_batch_keeps_the_order_of_its_payloads,
    a_batch_is_enqueued_completely_or_not_at_all,
    an_empty_batch_enqueues_nothing,
    #[cover] delay_overrides_run_at,
    #[cover] enqueue_times_saturate,
    a_job_is_ready_from_run_at_on,
    #[cover] a_job_enqueued_by_a_clock_ahead_is_ready_after_the_clock_is_set_back,
    #[cover] #[needs(LeaseCorrection)] a_sweep_shortens_a_claim_of_a_clock_ahead,
    #[cover] jobs_survive_a_restart,
    enqueue_tx_uses_the_default_queue_options,
    #[cover] enqueue_tx_of_a_queue_uses_its_options,

    #[cover] claims_are_in_order_of_priority_run_at_and_id,
    a_claim_returns_at_most_its_limit,
    a_limit_below_one_returns_nothing,
    worker_names_are_local_names,
    a_priority_may_be_any_integer,
    jobs_that_are_not_ready_do_not_block_others,
    a_claim_returns_jobs_of_its_own_queue_only,
    jobs_claimed_together_end_independently,
    #[cover] an_engine_handles_many_requests_in_one_call,
    #[needs(BoundedClaims)] a_claim_stops_at_its_bytes,
    #[needs(BoundedClaims, Policies)] a_claim_stops_before_a_last_attempt_without_a_slot,
    #[needs(BoundedClaims)] a_final_retry_needs_a_free_slot,

    #[cover] a_job_goes_to_one_worker,
    a_lapsed_claim_goes_to_one_worker,
    #[cover] either_an_ack_or_a_new_claim_wins,
    a_claim_that_ends_during_a_wait_changes_nothing,
    an_open_ack_beats_a_cancel_and_a_sweep,
    claims_that_wait_together_do_not_share_a_job,
    an_enqueue_respects_an_open_transaction_on_its_key,

    a_claim_holds_through_its_deadline,
    a_claim_lapses_after_its_deadline,
    #[cover] a_lapsed_claim_stays_until_the_next_claim,
    each_new_claim_uses_an_attempt,
    a_claim_with_the_greatest_timeout_never_lapses,
    a_claim_ends_1000_lapsed_claims_most_overdue_first,
    a_claim_ends_1000_lapsed_claims_without_attempts_left,

    a_lapsed_claim_cannot_change_its_job,
    an_old_claim_cannot_change_a_job_claimed_again,
    an_old_claim_of_the_same_worker_name_cannot_change_its_job,
    a_claim_cannot_change_a_cancelled_job,
    a_claim_cannot_change_an_acked_job,
    a_claim_cannot_change_a_dead_job,
    #[cover] a_heartbeat_counts_from_now,
    a_heartbeat_below_one_second_is_refused,
    the_greatest_heartbeat_saturates,
    #[cover] ack_batch_handles_each_claim_separately,
    ack_batch_ignores_claims_of_other_queues,
    ack_batch_counts_a_claim_once,
    ack_batch_acks_all_claims_or_none,
    #[needs(StoppedClock, Policies)] every_write_refuses_a_claim_that_does_not_hold,
    #[needs(Runs)] every_write_refuses_the_claim_of_a_waiting_job,
    #[needs(StoppedClock, Policies)] every_write_accepts_a_claim_in_its_last_second,

    retry_delays_spread_over_the_whole_range,
    retry_delays_double_up_to_an_hour,
    a_backoff_base_of_zero_retries_at_once,
    #[cover] a_given_retry_delay_is_used_exactly,
    a_retry_stores_its_error_and_releases_the_job,
    a_job_retried_without_attempts_left_is_dead,
    any_error_text_is_stored,

    a_failed_job_is_dead_at_once,
    dead_jobs_without_retention_are_kept_unchanged,
    #[cover] a_dead_job_is_purged_after_its_retention,
    the_greatest_retention_saturates,
    a_retention_does_not_affect_live_jobs,
    an_expired_job_with_zero_retention_is_deleted_by_one_sweep,

    #[cover] a_job_expires_at_expires_at,
    a_claim_moves_expired_jobs_to_dead,
    #[cover] a_sweep_moves_expired_jobs_to_dead_and_counts_them,
    a_sweep_does_not_affect_other_queues,
    an_expired_job_can_be_acked_until_it_is_swept,
    a_lapsed_and_expired_job_dies_as_expired,
    a_claim_below_its_limit_ends_up_to_200_expired_jobs,
    a_claim_at_its_limit_ends_at_most_16_expired_jobs,
    a_claim_finds_ready_jobs_among_many_others,
    one_sweep_handles_all_jobs,
    a_sweep_commits_in_steps,

    #[cover] cancel_deletes_pending_and_claimed_jobs,
    cancel_ignores_dead_jobs_and_other_queues,
    #[cover] #[needs(CancelInTx)] a_cancel_commits_with_its_transaction,
    #[needs(CancelInTx)] a_cancel_by_key_deletes_the_job_and_its_next_run,
    get_job_returns_jobs_of_its_own_queue_only,

    a_job_keeps_the_options_of_its_enqueue,
    max_attempts_can_be_set_for_one_job,
    #[cover] each_enqueue_option_is_stored_or_refused,
    a_job_keeps_extreme_values_in_every_state,
    #[cover] invalid_queue_options_are_refused,
    invalid_job_options_are_refused,

    #[cover] a_release_gives_the_attempt_back,
    a_snoozed_job_is_ready_after_its_delay,
    an_old_claim_cannot_change_a_released_job,
    an_old_claim_cannot_release_its_job,
    a_release_wakes_its_queue,
    #[cover] heartbeats_of_many_claims_are_one_call,
    one_call_extends_over_a_thousand_leases,
    #[cover] the_time_of_the_next_ready_job_is_known,
    #[needs(Runs)] the_time_of_the_next_expiry_is_known,
    #[needs(Runs)] an_expired_job_is_not_cleared_while_it_is_leased,
    #[needs(Runs)] the_earliest_lease_of_an_expired_job_is_watched,

    a_key_has_one_live_job,
    the_end_of_a_job_frees_its_key,
    an_expired_job_does_not_block_its_key,
    #[cover] a_pending_job_can_be_replaced,
    #[cover] #[needs(Runs)] a_replaced_job_keeps_its_place_in_a_backlog,
    #[needs(Runs, SqlProducers)] a_job_replaced_from_sql_keeps_its_place_in_a_backlog,
    a_processing_job_runs_again,
    a_replaced_job_has_no_second_run,
    a_key_can_stay_taken_after_the_end,
    a_key_is_taken_in_a_transaction,
    a_batch_of_unique_jobs_is_in_order,
    #[cover] concurrent_enqueues_of_a_key_never_make_two_jobs,
    invalid_keys_and_their_options_are_refused,
    keys_and_next_runs_survive_a_restart,

    headers_are_stored_with_their_job,
    #[cover] a_retry_delay_can_have_another_maximum,

    #[cover] a_receiver_of_a_queue_ignores_other_topics,
    enqueue_tx_wakes_at_the_commit,
    #[cover] an_overtaken_transaction_still_wakes_at_its_commit,
    a_retry_wakes_its_queue,

    #[cover] a_built_job_has_the_options_of_its_handle,
    #[needs(Policies)] built_jobs_have_keys_and_groups_of_their_own,
    #[cover] a_built_job_is_never_early,
    the_builder_refuses_senseless_options,
    #[cover] #[needs(Debounce)] a_debounced_job_waits_for_quiet_but_not_for_ever,
    #[needs(CancelInTx)] a_handle_cancels_by_id_and_by_key,
    a_typed_stream_sends_events_as_a_queue_does_jobs,

    #[needs(StoppedClock, Policies)] every_ack_checks_the_queue_and_the_last_second,
    #[needs(StoppedClock)] counts_change_in_the_exact_second,
    #[needs(StoppedClock)] a_job_is_claimed_again_in_the_exact_second,
    #[needs(StoppedClock)] a_full_claim_counts_jobs_that_have_just_expired,
    #[needs(StoppedClock)] claims_keep_their_order_behind_expired_jobs,
    #[needs(Runs)] history_and_keys_are_overdue_in_the_exact_second,
    #[needs(Policies, SqlProducers)] sql_replaces_an_old_job_like_the_api,
    #[needs(StoppedClock, Policies, GroupRates)] reads_ignore_every_kind_of_job_in_other_queues,
    a_transaction_keeps_the_rerun_of_each_key,
    #[needs(SqlProducers, CancelInTx)] a_rerun_keeps_its_own_reservation,
    #[needs(Policies)] a_bulk_requeue_mixes_grouped_and_ungrouped_jobs,
    #[needs(Policies)] a_batch_that_repeats_keys_acts_like_single_sends,
    #[cover] a_batch_of_distinct_keys_acts_like_single_sends,
    overlapping_batches_store_one_job_for_each_key,
    a_large_batch_can_repeat_one_key,
    an_endless_batch_is_refused,
    a_worker_with_too_many_queues_is_refused,
    #[needs(Runs)] a_workflow_with_too_many_signals_takes_no_more,
}

/// Returns the queue with the default options.
fn plain<E: Engine>(store: &Store<E>) -> Queue<E> {
    with_opts(store, QueueOpts::default())
}

/// Returns a handle of the same queue with other options.
fn with_opts<E: Engine>(store: &Store<E>, opts: QueueOpts) -> Queue<E> {
    store.queue("work", opts).unwrap()
}

/// Returns the default options with a change.
fn changed<O: Default>(change: impl FnOnce(&mut O)) -> O {
    let mut opts = O::default();
    change(&mut opts);
    opts
}

/// Returns options with this visibility timeout.
fn visible_after(seconds: u64) -> QueueOpts {
    QueueOpts::default().lease(Duration::from_secs(seconds))
}

/// Returns options of a job that expires after `seconds`.
fn expiring(seconds: i64) -> EnqueueOpts {
    changed(|opts: &mut EnqueueOpts| opts.expires = Some(seconds))
}

/// Enqueues a job.
async fn put<E: Engine>(queue: &Queue<E>, opts: EnqueueOpts) -> i64 {
    queue.enqueue(&"payload", opts).await.unwrap()
}

/// Enqueues `count` jobs and returns their ids.
async fn put_many<E: Engine>(queue: &Queue<E>, count: usize, opts: EnqueueOpts) -> Vec<i64> {
    queue
        .clone()
        .typed()
        .each(&vec![(); count])
        .__exact(opts)
        .send()
        .await
        .unwrap()
}

/// Claims a job, which must be ready.
async fn take<E: Engine>(queue: &Queue<E>, worker: &str) -> JobHandle<E> {
    queue
        .claim_one(worker)
        .await
        .unwrap()
        .expect("a job is ready")
}

/// Claims exactly `count` jobs.
async fn take_many<E: Engine>(queue: &Queue<E>, worker: &str, count: usize) -> Vec<JobHandle<E>> {
    let claims = queue
        .claim_batch(worker, count.try_into().unwrap())
        .await
        .unwrap();
    assert_eq!(claims.len(), count, "{count} jobs are ready");
    claims
}

/// Asserts that no job is ready.
#[track_caller]
fn none_ready<E: Engine>(queue: &Queue<E>) -> impl Future<Output = ()> + Send + use<'_, E> {
    let caller = std::panic::Location::caller();
    async move {
        let claimed = queue.claim_one("nobody").await.unwrap();
        let id = claimed.map(|job| job.id);
        assert_eq!(id, None, "{caller}: no job is ready");
    }
}

/// Returns a job, which must exist.
async fn job<E: Engine>(queue: &Queue<E>, id: i64) -> Job {
    queue.get_job(id).await.unwrap().expect("the job exists")
}

/// Returns the jobs with these ids.
async fn jobs<E: Engine>(queue: &Queue<E>, ids: &[i64]) -> Vec<Option<Job>> {
    let mut jobs = Vec::with_capacity(ids.len());
    for id in ids {
        jobs.push(queue.get_job(*id).await.unwrap());
    }
    jobs
}

/// Returns the number of these jobs that are dead with this error.
async fn count_dead<E: Engine>(queue: &Queue<E>, ids: &[i64], error: &str) -> usize {
    let jobs = jobs(queue, ids).await.into_iter().flatten();
    let dead = jobs.filter(|job| job.state == JobState::Dead);
    dead.filter(|job| job.last_error.as_deref() == Some(error))
        .count()
}

/// Returns the ids of the claims in their order.
fn ids<E: Engine>(claims: &[JobHandle<E>]) -> Vec<i64> {
    claims.iter().map(|claim| claim.id).collect()
}

/// Returns a job's error history, after checking that it has one entry per attempt and ends with
/// the failure of `claim`. Engines without workflows needn't keep a history.
#[track_caller]
fn checked_history(
    h: &impl crate::Harness,
    job: &Job,
    claim: &Job,
    message: &str,
) -> Vec<JobError> {
    if h.has(crate::Extension::Runs) {
        let attempts = job.errors.iter().map(|error| error.attempt);
        assert!(
            attempts.eq(1..=claim.attempts),
            "the error history must have one entry per attempt: {job:?}"
        );
        let last = job.errors.last().unwrap();
        assert_eq!((&last.worker, &*last.message), (&claim.worker_id, message));
    }
    job.errors.clone()
}

/// Asserts that a job is dead with this error, and otherwise unchanged.
#[track_caller]
fn assert_died(h: &impl crate::Harness, dead: &Job, before: &Job, error: &str) {
    let errors = match error {
        alkstore::engine::EXPIRED => before.errors.clone(),
        alkstore::engine::MAX_ATTEMPTS_EXCEEDED => {
            checked_history(h, dead, before, JobError::LEASE_EXPIRED)
        }
        _ => checked_history(h, dead, before, error),
    };
    let expected = job_of! {
        errors,
        state: JobState::Dead,
        last_error: Some(error.to_owned()),
        died_at: dead.died_at,
        // A dead job has no claim, and therefore no deadline.
        claim_expires_at: None,
        ..before.clone()
    };
    assert_eq!(*dead, expected);
    assert!(dead.died_at.is_some(), "a dead job has a time of death");
}
