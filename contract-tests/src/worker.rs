//! Workers.

mod attempts;
mod backlog;
mod blocked_batches;
mod cancellation;
mod causes;
mod cleanup;
mod consumer;
mod crashes;
mod definitions;
mod drain;
mod event_batch;
mod failing_events;
mod health;
mod idle;
mod job_batch;
mod job_data;
mod keyed;
mod kit;
mod last_attempts;
mod long_suspects;
mod maintenance;
mod offset_saves;
mod panics;
mod per_commit;
mod prefetch;
mod restart;
mod retry_after;
mod retry_for;
mod rules;
mod servers;
mod setup;
mod shared_slots;
mod sources;
mod start_at_end;
mod step_shutdown;
mod stop;
mod suspect_events;
mod transaction;
mod trim;
mod until_idle;
mod upkeep;
mod work_left;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use alkstore::worker::{Consumer, Done, Outcome, Summary, Worker};
use alkstore::{
    Engine, EnqueueOpts, Error, Job, JobState, QueueOpts, Result, StopToken, Store, TypedQueue,
};
use tokio::task::JoinHandle;

use crate::Harness;
use crate::support::{assert_invalid_argument, error_of, eventually, never, within};

use attempts::*;
use backlog::*;
use blocked_batches::*;
use cancellation::*;
use causes::*;
use cleanup::*;
use consumer::*;
use crashes::*;
use definitions::*;
use drain::*;
use event_batch::*;
use failing_events::*;
use health::*;
use idle::*;
use job_batch::*;
use job_data::*;
use keyed::*;
use kit::*;
use last_attempts::*;
use long_suspects::*;
use maintenance::*;
use offset_saves::*;
use panics::*;
use per_commit::*;
use prefetch::*;
use restart::*;
use retry_after::*;
use retry_for::*;
use rules::*;
use servers::*;
use setup::*;
use shared_slots::*;
use sources::*;
use start_at_end::*;
use step_shutdown::*;
use stop::*;
use suspect_events::*;
use transaction::*;
use trim::*;
use until_idle::*;
use upkeep::*;
use work_left::*;

alkstore_macros::cases! {
    worker in crate::run::sendable:
    #[cover] a_worker_runs_all_jobs,
    #[cover] a_handler_decides_about_its_job,
    a_failed_handler_does_not_affect_other_jobs,
    a_worker_uses_its_slots_and_no_more,
    prefetched_jobs_wait_for_a_slot,
    a_prefetched_job_that_is_cancelled_never_starts,
    jobs_claimed_ahead_go_back_when_handlers_become_slow,
    a_delayed_job_starts_when_it_is_ready,
    a_worker_delivers_the_messages_of_an_outbox,
    a_batch_has_a_result_for_each_job,
    a_worker_fires_schedules_and_sweeps,
    #[cover] a_worker_fires_schedules_once_one_sends_to_its_queue,
    short_lived_workers_fire_the_schedules_of_their_queues,
    #[needs(Cron)] a_paused_schedule_starts_no_scheduler,
    #[cover] workers_sweep_by_default_but_drains_only_on_request,
    each_attempt_can_be_wrapped,
    #[cover] a_second_wrapper_wraps_the_first,
    a_panic_fails_one_attempt,
    a_panic_of_a_payload_fails_one_job_of_a_batch,
    an_attempt_over_its_limit_fails,
    #[cover] a_cancelled_job_cancels_its_attempt,
    #[cover] invalid_workers_are_refused,
    #[cover] a_busy_worker_is_healthy_until_shutdown_begins,
    #[needs(StartAtEnd)] a_healthy_worker_has_registered_its_new_consumers,

    a_handles_headers_reach_another_stores_transaction,
    a_second_header_function_runs_after_the_first,
    a_long_error_is_logged_in_part,
    #[cover] debug_output_of_a_context_has_no_job_data,
    debug_output_of_a_store_has_no_job_data,

    an_expiry_cancels_its_attempt,
    #[needs(Policies)] a_rated_job_is_claimed_when_it_can_start,
    #[needs(Policies)] a_prefetch_wastes_no_burst,
    prefetched_jobs_follow_a_pause_and_a_new_rate,
    #[needs(Policies)] the_last_progress_outlasts_its_attempt,
    #[needs(Policies)] wait_answers_with_an_expiry,
    #[needs(Policies)] a_drain_follows_a_rate,
    #[needs(Policies)] a_drain_passes_expired_jobs,
    close_waits_for_a_dropped_lock,
    #[cover] close_waits_for_a_dropped_claim,
    close_waits_for_a_dropped_worker,
    #[cover] a_runtime_that_abandons_claims_causes_one_warning,

    #[cover] shared_slots_limit_the_sources_of_several_workers,
    shared_slots_return_however_a_handler_ends,
    shared_slots_limit_a_drain_and_transactions,
    #[cover] shared_slots_go_by_priority_and_then_in_turn,
    shared_slots_give_transactions_by_priority,
    #[needs(Policies)] shared_slots_stay_usable_while_a_source_awaits_a_transaction,
    #[cover] shared_slots_refuse_invalid_use,
    shared_slots_leave_a_waiting_source_healthy_and_active,

    an_outbox_outlasts_an_outage_of_a_day,
    #[needs(StoppedClock)] retries_last_for_the_given_time_and_then_end,
    a_short_retry_after_does_not_shorten_retry_for,
    #[cover] retry_after_delays_jobs_and_events,
    retry_after_delays_only_the_throttled_job_of_a_batch,
    #[needs(Runs)] retry_after_delays_every_kind_of_step,
    #[cover] an_error_keeps_each_cause_once,
    a_cause_is_kept_if_the_message_only_has_its_letters,
    #[cover] a_wrapped_failure_keeps_its_effect,
    a_failure_that_an_error_prints_keeps_its_effect,
    #[needs(Runs)] a_wrapped_failure_in_a_step_rolls_a_saga_back,
    #[cover] retry_for_is_stored_as_attempts,
    #[cover] retry_options_that_only_the_worker_has_cause_one_warning,
    #[cover] #[needs(Policies)] a_backlog_keeps_its_limit_and_order_across_instances,
    #[needs(ScheduleRules)] retry_for_applies_to_schedules,
    #[needs(Runs, DeathNotices)] retry_for_applies_to_compensations_and_death_notices,

    #[cover] a_stop_releases_running_jobs,
    a_stop_lets_running_jobs_end,
    a_dropped_run_releases_its_jobs,
    a_handler_that_ignores_its_token_is_dropped,
    a_worker_ends_with_its_store,

    #[cover] run_until_idle_follows_work_between_sources,
    run_until_idle_uses_other_slots_during_a_slow_job,
    run_until_idle_waits_for_no_delay,
    #[needs(Policies)] run_until_idle_leaves_blocked_jobs,
    #[needs(Policies)] run_until_idle_passes_expired_jobs,
    run_until_idle_takes_over_a_consumer,
    #[needs(Policies)] run_until_idle_forwards_more_than_one_backlog,
    #[needs(ConsumerState)] run_until_idle_tries_a_failing_event_once_per_call,
    run_until_idle_skips_a_consumer_that_runs_elsewhere,
    #[needs(ConsumerState)] run_until_idle_skips_an_event_that_poisons_its_transaction,
    run_until_idle_does_not_wait_for_an_open_publish,
    run_until_idle_does_maintenance_once,
    run_until_idle_shuts_down_as_usual,
    #[cover] #[needs(Policies)] run_until_idle_reports_or_waits_for_rate_limited_jobs,
    only_due_jobs_in_the_workers_queues_count_as_work_left,
    #[needs(Policies)] jobs_behind_a_full_limit_count_as_work_left,
    #[needs(Policies)] wait_for_rates_waits_for_no_delay_backoff_pause_or_shutdown,
    #[needs(Runs)] a_backoff_outside_its_group_is_work_left_only_when_due,
    #[needs(Policies)] wait_for_rates_ignores_a_group_that_a_backoff_fills,
    #[needs(Runs)] many_backoffs_in_an_unlimited_queue_are_not_work_left,

    a_drained_worker_has_nothing_left,
    #[cover] a_worker_is_drained_through_time,
    a_drain_tries_a_failing_event_once,
    a_drain_lists_its_failures,
    a_drain_returns_a_handlers_panic,
    a_drain_refuses_a_clock_of_another_store,
    a_drain_finds_each_kind_of_job_in_an_empty_queue,
    a_drain_keeps_its_claims,
    #[needs(StoppedClock)] a_drain_on_a_stopped_clock_is_exact,
    #[needs(StoppedClock)] a_drain_waits_for_the_outcome_of_a_consumer,
    #[needs(StoppedClock, Policies)] a_drain_on_a_stopped_clock_follows_a_rate,
    #[needs(StoppedClock)] a_drain_on_a_stopped_clock_loses_no_claim,
    an_assertion_finds_jobs_and_events,
    an_assertion_shows_what_is_there,

    effects_and_acks_commit_together,
    a_failed_transaction_leaves_nothing,
    #[cover] a_handler_that_ends_after_its_lease_commits_nothing,
    the_effects_of_a_lost_claim_are_rolled_back,
    #[needs(CancelInTx)] a_handler_that_cancels_its_own_job_commits_once,

    a_crash_can_be_told_from_a_failure,
    a_crash_uses_one_attempt_of_each_job_in_a_batch,
    a_crash_uses_one_attempt_of_each_job_in_a_transaction,
    #[needs(Upkeep)] a_job_shows_that_its_lease_has_lapsed,
    #[needs(Upkeep)] leases_are_kept_while_transactions_hold_all_connections,
    #[cover] #[needs(Upkeep)] transactions_longer_than_their_lease_run_once,
    #[needs(Upkeep)] a_request_waits_for_one_handler_at_most,
    #[cover] a_handler_that_blocks_its_thread_keeps_its_claim_up_to_its_limit,
    #[cover] a_cancelled_handler_that_ignores_its_token_frees_its_slot,
    #[cover] #[needs(Upkeep)] a_job_that_kills_its_process_dies_alone,
    #[needs(Runs)] a_long_job_does_not_delay_recovery_from_a_crash,
    #[needs(Runs)] a_long_job_survives_the_crash_of_a_job_that_waited_for_it,
    #[needs(Runs)] a_refund_reaches_a_job_behind_one_that_must_wait,

    #[cover] a_consumer_processes_each_event_once,
    an_event_is_tried_again_in_its_place,
    an_event_can_be_skipped,
    a_skipped_event_outlasts_a_trim,
    the_job_of_a_skipped_event_has_its_headers,
    #[needs(ConsumerState)] a_consumer_is_listed_from_its_start,
    #[cover] #[needs(Rewind)] a_consumer_that_is_deleted_while_it_runs_stops,
    #[needs(Rewind)] a_standby_stops_when_a_new_consumer_is_deleted,
    #[cover] #[needs(Rewind)] a_running_consumer_follows_a_rewind,
    a_consumer_that_stops_at_an_event_is_counted,
    a_skipped_event_has_the_queue_options_of_its_consumer,
    #[cover] #[needs(ConsumerState)] an_event_that_ends_the_process_is_skipped,
    #[needs(ConsumerState)] restarts_do_not_skip_a_healthy_event,
    #[needs(ConsumerState, Runs)] a_long_event_does_not_delay_recovery_from_a_crash,
    #[needs(ConsumerState, Runs)] the_last_attempt_at_an_event_runs_alone,
    #[needs(ConsumerState)] an_event_that_ends_the_process_in_a_batch_is_skipped_alone,
    a_batch_takes_the_events_that_are_there,
    a_batch_of_events_is_bounded_in_time,
    only_the_bad_event_of_a_batch_counts_an_attempt,
    #[cover] a_failed_set_of_events_is_split,
    #[cover] #[needs(ConsumerState)] a_failing_event_is_listed_with_its_attempts_and_error,
    #[needs(ConsumerState)] a_failing_event_is_listed_for_batches,
    #[needs(ConsumerState)] a_failing_event_is_not_listed_for_a_snooze,
    #[needs(ConsumerState, Rewind)] a_failing_event_is_listed_only_at_its_offset,
    #[needs(ConsumerState)] a_failing_event_is_recorded_while_its_offset_is_locked,
    #[needs(StartAtEnd, Policies)] every_kind_of_consumer_can_start_at_the_end,
    #[cover] #[needs(StartAtEnd)] instances_that_start_together_skip_the_history_once,
    #[needs(StartAtEnd, Rewind)] a_known_consumer_at_offset_zero_skips_nothing,
    #[needs(StartAtEnd)] an_unlisted_consumer_starts_after_trimmed_events,
    #[needs(StartAtEnd)] an_event_that_commits_after_the_start_is_delivered,
    #[needs(StartAtEnd)] a_drain_starts_a_consumer_before_its_jobs_publish,

    #[cover] #[needs(Policies, Rewind)] keyed_events_run_side_by_side_and_in_order,
    #[cover] #[needs(Policies)] keyed_jobs_have_the_values_of_their_events,
    #[needs(Policies)] keyed_consumers_hold_up_only_the_bad_key,
    #[needs(Policies)] keyed_consumers_pass_keys_that_wait,
    #[needs(Policies)] keyed_consumers_pass_keys_that_catch_up,
    #[cover] #[needs(Policies)] a_key_that_fills_the_backlog_blocks_no_other,
    #[cover] #[needs(Policies)] keyed_consumers_pause_at_their_backlog,
    #[needs(Policies)] keyed_consumers_pause_while_their_slots_are_busy,
    #[cover] #[needs(Policies)] keyed_order_outlasts_every_policy,
    #[needs(Policies)] keyed_order_is_stored_before_the_first_claim,
    #[needs(Policies)] a_keyed_consumer_that_is_deleted_while_it_runs_stops,
    #[cover] keyed_consumers_that_cannot_work_are_refused,
    #[cover] a_worker_trims_by_age_or_number,
    #[cover] a_worker_trims_up_to_its_slowest_consumer,
    a_worker_trims_at_its_interval,

    #[cover] #[needs(Policies)] each_source_has_its_effects_once_in_a_transaction,
    one_instance_handles_a_consumer_without_a_transaction,
    #[cover] a_time_limit_belongs_to_its_source,
    a_source_claims_ahead_unless_that_could_kill_a_job,
    #[needs(BoundedClaims)] large_jobs_after_small_ones_are_not_claimed_far_ahead,
    an_outcome_is_never_early,
    #[cover] a_batch_waits_until_it_is_full_or_its_time_is_up,
    #[needs(Policies)] a_batch_fills_under_a_rate,
    a_batch_has_no_job_twice,
    #[needs(Policies)] a_batch_has_only_jobs_that_may_run,
    no_batch_is_empty,
    a_batch_starts_beside_an_open_transaction,
    a_stuck_consumer_follows_its_saved_offset,
    an_idle_consumer_checks_its_offset_before_the_next_event,
    #[cover] a_consumer_notices_an_offset_that_moved_during_its_handler,
    #[needs(StoppedClock)] a_lost_reply_to_an_offset_save_repeats_no_event,
    #[needs(Policies)] a_consumer_by_key_refuses_an_outbox,
    one_bad_job_kills_no_other_of_its_batch,
    #[needs(CancelInTx)] a_batch_in_a_transaction_commits_only_what_is_done,
    #[needs(Policies)] a_batch_starts_at_the_queue_limit,
    #[needs(Policies)] a_batch_starts_at_a_limit_shared_with_other_workers,
    #[needs(Policies)] a_batch_starts_when_it_blocks_all_groups,
    a_prefetched_job_does_not_start_after_a_local_cancel,
    #[needs(Policies)] a_prefetched_job_does_not_start_long_after_a_remote_cancel,
    #[needs(Policies)] cancelling_pending_jobs_renews_no_lease,
    #[needs(BoundedClaims, Policies)] a_last_attempt_is_never_prefetched,
    a_last_attempt_does_not_wait_for_its_batch,
    isolating_last_attempts_takes_linear_work,
    #[needs(Policies)] a_batch_starts_behind_the_backlog_of_another_group,
    a_batch_timeout_kills_only_the_hanging_job,
    #[needs(Runs)] shutdown_releases_a_workflow_between_steps,

    #[cover] per_commit_shares_a_transaction_among_ready_jobs,
    only_equal_headers_share_a_commit,
    per_commit_charges_only_the_bad_job,
    per_commit_runs_retries_and_last_attempts_alone,
    per_commit_reruns_a_job_that_timed_out,
    #[needs(Policies, CancelInTx)] per_commit_drops_the_writes_of_a_cancelled_job,
    #[needs(Policies, FanIns)] per_commit_completes_every_kind_of_job,
    per_commit_does_not_block_jobs_that_wait_for_each_other,
    #[needs(Policies)] per_commit_frees_a_unique_key_before_the_next_call,
    per_commit_stops_sharing_if_it_always_fails,
    per_commit_starts_no_job_during_shutdown,
    #[needs(StoppedClock)] per_commit_survives_the_crash_explorer,
    per_commit_is_refused_where_it_cannot_work,

    #[cover] a_declared_queue_outlasts_a_mishap_of_a_day,
    a_declarations_last_retry_option_wins,
    declarations_share_the_data_of_named_handles,
    #[needs(DeathNotices)] death_notices_have_a_declared_queues_defaults,
    #[cover] #[needs(Runs)] a_job_that_keeps_lapsing_waits_for_its_backoff,
    #[needs(Runs)] a_failure_or_an_operator_ends_the_wait_after_lapses,
    #[cover] a_server_and_its_worker_stop_together,
    a_server_that_fails_lets_the_running_job_finish,
    a_worker_that_cannot_start_stops_its_server,
    #[cover] #[needs(StoppedClock)] advancing_the_clock_wakes_a_running_worker,

    #[cover] #[needs(Runs)] an_idle_worker_wakes_for_every_job_that_becomes_ready,
    #[needs(Runs)] an_idle_worker_wakes_for_every_expiry,
    #[needs(Runs)] an_idle_worker_clears_all_expired_jobs,
    #[needs(Runs)] a_busy_worker_clears_all_expired_jobs,
    #[needs(Runs)] a_worker_detects_the_expiry_of_a_crashed_workers_job,
}

/// Returns the queue of the tests.
fn jobs<E: Engine>(store: &Store<E>) -> TypedQueue<E, i64> {
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    queue.typed()
}

/// Like [`jobs`], but a job that fails isn't retried while the case runs.
fn jobs_with_long_backoff<E: Engine>(store: &Store<E>) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default().constant_backoff(alkstore::HOUR);
    store.queue("work", opts).unwrap().typed()
}

/// Returns the consumer `billing` of the stream that `filled` creates.
fn billing<E: Engine, T>(store: &Store<E>) -> Consumer<E, T> {
    store.stream("stream").unwrap().typed().consumer("billing")
}

/// Returns `billing`, set to move an event to the queue `skipped` after `attempts` failures.
fn skipping<E: Engine>(store: &Store<E>, attempts: u32) -> Consumer<E, i64> {
    let skipped = store.queue("skipped", QueueOpts::default()).unwrap();
    billing(store).skip_after(attempts, &skipped.typed())
}

/// Enqueues a job for each number.
pub(crate) async fn put<E: Engine>(
    queue: &TypedQueue<E, i64>,
    numbers: impl IntoIterator<Item = i64>,
) -> Vec<i64> {
    let numbers: Vec<_> = numbers.into_iter().collect();
    let ids = queue.each(&numbers).send().await;
    ids.unwrap()
}

/// A worker on a task.
struct Running {
    stop: StopToken,
    task: JoinHandle<Result<Summary>>,
}

impl Running {
    fn start<E: Engine, S: Clone + Send + Sync + 'static>(worker: Worker<E, S>) -> Self {
        let stop = StopToken::new();
        let task = tokio::spawn(worker.run(stop.clone()));
        Self { stop, task }
    }

    async fn stop<H: Harness>(self, h: &H) -> Summary {
        self.stop.cancel();
        within(h, self.task).await.unwrap().unwrap()
    }
}

/// Waits until a queue has no live job.
async fn all_ended<H: Harness>(h: &H, queue: &TypedQueue<H::Engine, i64>, ids: &[i64]) {
    for id in ids {
        eventually(h, async || match queue.get_job(*id).await.unwrap() {
            Some(job) if job.state != JobState::Dead => None,
            _ => Some(()),
        })
        .await;
    }
}

async fn job<E: Engine>(queue: &TypedQueue<E, i64>, id: i64) -> Job {
    queue.get_job(id).await.unwrap().expect("the job exists")
}
