//! Runs: steps that are remembered, sleeps, signals and joins.

mod branches;
mod calls;
mod cancellation;
mod checkpoints;
mod continuation;
mod copies;
mod deploys;
mod failures;
mod fairness;
mod group_retries;
mod handle;
mod keys;
mod life;
mod locks;
mod mailbox;
mod providers;
mod remembered;
mod repairs;
mod requests;
mod restart_risks;
mod sagas;
mod support;
mod time_limit;
mod tries;
mod waits;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::Queues as _;
use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Drained, Failure, StepRetry, Worker};
use alkstore::{
    CancelOutcome, DAY, Engine, HOUR, Job, JobState, MINUTE, OnConflict, Policy, QueueOpts, SECOND,
    SignalName, SignalOutcome, StepKind, Store, Tx, TypedQueue, Waited,
};
use futures::future::BoxFuture;
use tokio::sync::Notify;

use crate::Harness;
use crate::support::{block_on, count_rows, error_of, eventually, within};
use branches::*;
use calls::*;
use cancellation::*;
use checkpoints::*;
use continuation::*;
use copies::*;
use deploys::*;
use failures::*;
use fairness::*;
use group_retries::*;
use handle::*;
use keys::*;
use life::*;
use locks::*;
use mailbox::*;
use providers::*;
use remembered::*;
use repairs::*;
use requests::*;
use restart_risks::*;
use sagas::*;
use support::*;
use time_limit::*;
use tries::*;
use waits::*;

alkstore_macros::cases! {
    steps in crate::run::sendable:
    #[cover] #[needs(Runs)] a_step_that_has_ended_is_not_run_again,
    #[cover] #[needs(Runs)] a_step_commits_with_its_effects,
    #[needs(Runs)] a_lost_claim_stores_no_step,
    #[needs(Runs)] steps_of_many_runs_stay_apart,
    #[needs(Runs)] a_late_attempt_does_not_start_an_ended_run_again,
    #[cover] #[needs(Runs)] steps_go_by_name,
    #[needs(Runs)] no_step_builds_on_a_failure,
    #[needs(Runs)] failed_steps_are_called_again_in_their_order,
    #[needs(Runs)] steps_outside_of_the_handlers_flow_do_no_harm,
    #[needs(Runs)] a_run_has_limits,
    #[needs(Runs)] a_step_whose_value_cannot_be_stored_is_not_retried,
    #[cover] steps_are_refused_where_they_cannot_work,
    #[cover] #[needs(Runs)] a_sleep_costs_no_attempt_and_has_one_deadline,
    #[cover] #[needs(Runs)] a_signal_is_consumed_once_whenever_it_comes,
    #[needs(Runs)] a_signal_wakes_another_instance,
    #[needs(Runs)] a_signal_shortens_no_backoff,
    #[needs(Runs)] a_signal_in_an_open_transaction_holds_up_nothing,
    #[cover] #[needs(Runs)] a_join_waits_for_its_children,
    #[cover] #[needs(Runs)] members_can_be_cancelled_while_any_is_live,
    #[needs(Runs)] a_signalled_workflow_counts_as_ready,
    #[cover] #[needs(Runs)] a_requeue_keeps_the_run,
    #[needs(Runs)] a_begun_run_keeps_its_payload,
    #[needs(Runs)] a_sleeper_keeps_its_group_and_frees_a_limit,
    #[needs(Runs)] a_run_goes_with_the_last_trace_of_its_job,
    #[cover] runs_are_copied_or_refused,
    #[cover] #[needs(Runs)] a_new_database_has_its_own_step_keys,
    #[needs(Runs)] every_kind_of_handler_gets_the_same_step_keys,
    #[cover] #[needs(Runs)] step_keys_survive_a_copy_and_an_export,
    #[needs(Runs)] a_running_worker_uses_the_step_keys_of_a_copy,
    #[cover] #[needs(Runs)] an_import_cannot_change_the_step_keys_of_a_used_database,
    #[needs(Runs)] a_job_that_overtakes_an_import_keeps_its_step_keys,
    #[needs(Runs)] only_the_start_of_an_import_sets_the_step_keys,

    #[cover] #[needs(Runs)] a_final_failure_is_stored_for_every_replay,
    #[needs(Runs)] only_errors_and_timeouts_use_tries,
    #[needs(Runs)] try_step_accepts_a_stored_step,
    #[cover] #[needs(Runs)] a_permanent_failure_is_not_retried,
    #[needs(Runs)] batches_and_consumers_do_not_retry_a_permanent_failure,
    #[needs(Runs)] skipping_a_failed_step_reports_its_cause,
    #[cover] #[needs(Runs)] the_original_id_survives_requeues,
    #[needs(Runs)] a_key_finds_the_live_or_latest_dead_workflow,
    #[needs(Runs)] a_workflow_handle_joins_a_transaction,
    #[cover] #[needs(Runs)] a_dead_workflow_keeps_what_it_is_sent,
    #[needs(Runs)] no_signal_is_dropped_silently,
    #[cover] #[needs(Runs)] unconsumed_signals_cause_no_warning_if_a_rerun_follows,
    #[needs(Runs)] invalid_workflow_input_stores_nothing,
    #[cover] workflow_control_is_refused_if_the_engine_lacks_it,
    #[needs(Runs)] a_cancellation_ends_exactly_one_wait,
    #[needs(Runs)] a_signal_named_cancel_cancels_nothing,
    #[cover] #[needs(Runs)] a_cancellation_interrupts_no_step_or_backoff,
    #[needs(Runs)] a_cancellation_reaches_all_descendants,
    #[cover] #[needs(Runs)] a_cancelled_workflow_is_neither_done_nor_dead,
    #[needs(Runs)] a_failed_clean_up_is_retried,
    #[needs(Runs)] changing_a_cancelled_wait_does_not_undo_the_cancellation,
    #[needs(Runs)] a_guarded_removal_does_not_block_the_clean_up,
    #[cover] #[needs(Runs)] only_an_unstarted_job_is_cancelled_at_once,
    #[cover] #[needs(Runs)] a_continuation_updates_its_job_in_place,
    #[needs(Runs)] a_continuation_keeps_its_fan_in_and_cancellation,
    #[needs(Runs)] a_continuation_is_refused_while_children_are_live,
    #[needs(Runs)] each_continuation_has_its_own_step_keys,
    #[cover] #[needs(Runs)] a_call_stores_how_its_child_ended,
    #[needs(Runs)] a_sleep_can_end_at_a_point_in_time,
    #[needs(Runs)] a_resumed_workflow_can_overtake_the_backlog,
    #[needs(Runs)] a_wait_can_free_its_place_in_the_group,
    #[needs(Runs)] a_workflow_outside_its_group_is_never_stranded,
    #[cover] #[needs(Runs)] with_both_options_a_workflow_overtakes_its_groups_backlog,
    #[needs(Runs)] with_both_options_a_requeued_job_keeps_its_place,
    #[needs(Runs)] backoffs_and_keyed_events_keep_their_place,
    #[cover] #[needs(Runs)] workflow_control_survives_a_copy,
    #[cover] a_plain_requeue_stays_plain_in_a_copy,
    an_import_refuses_workflow_state_that_it_cannot_keep,
    #[cover] #[needs(Runs)] a_wait_inside_a_lock_fails,

    #[needs(Runs)] run_now_ends_a_delay_or_backoff,
    #[needs(Runs)] run_now_leaves_other_jobs_unchanged,
    #[cover] #[needs(Runs)] run_now_ends_one_sleep,
    #[needs(Runs)] run_now_ends_an_endless_delay,
    #[needs(Runs)] run_now_does_not_fake_a_timeout,
    #[needs(Runs)] run_now_tells_a_backoff_from_a_wait,
    #[needs(Runs)] run_now_respects_pauses_limits_and_fan_ins,
    #[needs(Runs)] run_now_keeps_group_order,
    #[needs(Runs)] run_now_keeps_group_order_after_a_replacement,
    #[needs(Runs)] run_now_wakes_another_instance,
    #[cover] #[needs(Runs)] a_restart_repeats_a_step_and_all_later_ones,
    #[cover] #[needs(Runs)] a_restart_returns_or_discards_consumed_signals,
    #[cover] #[needs(Runs)] a_refused_restart_changes_nothing,
    #[needs(Runs)] a_restart_keeps_its_place_in_a_held_group,
    #[needs(Runs)] a_restart_revives_a_workflow_that_expired_in_a_wait,
    #[needs(Runs)] a_restart_waits_for_the_children_of_forgotten_joins,
    #[needs(Runs)] a_restart_preserves_a_cancellation,
    #[needs(Runs)] a_restart_does_not_silently_forget_a_compensation,
    #[needs(Runs)] a_restart_accounts_for_finished_children,
    #[needs(Runs)] a_restart_warns_of_compensations_for_waits,
    #[needs(Runs)] a_bulk_cancel_resumes_from_its_own_cursor,
    #[cover] #[needs(Runs)] a_bulk_cancel_deletes_all_live_jobs,
    #[needs(Runs)] a_bulk_cancel_takes_only_matching_jobs,
    #[needs(Runs)] a_bulk_cancel_reports_each_batch_and_stops_at_its_limit,
    #[cover] #[needs(Runs)] a_bulk_cancel_spares_new_jobs_and_reruns,
    #[needs(Runs)] a_bulk_cancel_asks_once_about_a_declined_job,
    #[needs(Runs)] a_bulk_cancel_counts_a_job_once_when_it_is_claimed,
    #[needs(Runs)] a_bulk_cancel_skips_jobs_that_have_changed,
    #[needs(Runs)] a_bulk_cancel_finds_a_job_that_moved_between_lists,
    #[needs(Runs)] a_bulk_cancel_does_not_wait_for_a_locked_job,
    #[needs(Runs)] a_bulk_cancel_interrupts_running_handlers,
    #[needs(Runs)] a_bulk_cancel_of_pending_jobs_spares_waiting_ones,
    #[cover] #[needs(Runs)] the_history_has_the_first_error_and_the_last_four,
    #[needs(Runs)] the_history_stores_any_text_up_to_its_limit,
    #[needs(Runs)] the_history_records_expired_leases,
    #[needs(Runs)] only_failures_add_to_the_history,
    #[cover] #[needs(Runs)] the_history_records_failed_tries,
    #[needs(Runs)] the_history_survives_requeues_and_completion,
    #[needs(Runs)] a_replacement_or_rerun_has_no_history,
    #[needs(Runs)] a_repeated_save_adds_one_error,
    #[cover] #[needs(Runs)] suspended_workflows_are_told_apart_from_delayed_jobs,
    #[needs(Runs)] suspended_workflows_are_filtered_and_paged,
    #[needs(Runs)] a_page_of_suspended_workflows_is_bounded_in_bytes,
    #[needs(Runs)] a_workflow_is_listed_only_while_it_is_suspended,
    #[needs(Runs)] a_workflow_is_listed_under_its_latest_wait,
    #[cover] #[needs(Runs)] unexpected_signals_are_reported_once_per_workflow,
    #[needs(Runs)] live_members_and_queues_are_found_by_id,
    #[cover] #[needs(Runs)] histories_and_suspensions_survive_a_copy,
    #[needs(Runs)] a_suspension_without_a_time_is_still_listed,
    an_import_refuses_only_an_invalid_history,
    #[cover] an_engine_without_repairs_refuses_them,

    #[cover] #[needs(Commands)] a_checkpoint_commits_with_its_effects,
    #[cover] #[needs(Commands)] a_checkpoint_that_commits_late_overrides_an_error,
    #[cover] #[needs(Commands)] only_one_checkpoint_of_a_repeated_call_commits,
    #[needs(Commands)] no_other_step_replaces_an_unfinished_checkpoint,
    #[needs(Commands)] a_checkpoint_of_another_claim_fails_its_transaction,
    #[needs(Commands)] a_checkpoint_fails_after_a_cancel_or_takeover,
    #[needs(Commands)] a_checkpoint_renews_an_expired_lease,
    #[needs(Commands)] returning_ok_without_the_checkpoint_kills_the_job,
    #[needs(Commands)] the_explorer_finds_writes_outside_a_checkpoint,
    #[needs(Commands)] a_checkpoint_replaces_a_failed_try,
    #[needs(Commands)] a_checkpoint_refuses_a_value_that_cannot_be_replayed,
    #[cover] an_engine_without_commands_refuses_them,

    #[cover] #[needs(Runs)] a_failing_step_shows_its_error_and_its_age,
    #[needs(Runs)] failed_tries_are_counted_but_polls_are_not,
    #[cover] #[needs(Runs)] only_unchanged_jobs_are_run_now,
    #[needs(Runs)] a_restart_needs_review_if_others_have_moved_on,
    #[cover] #[needs(Runs)] a_restart_knows_whether_it_only_retries,
    #[needs(Runs)] a_restart_needs_review_once_the_key_was_used_again,
    #[cover] #[needs(Runs)] a_saga_that_succeeds_runs_no_compensation,
    #[needs(Runs)] an_invalid_compensation_is_refused,
    #[cover] #[needs(Runs)] a_permanent_failure_rolls_back_once,
    #[needs(Runs)] a_request_rolls_back_whatever_the_handler_is,
    #[needs(Runs)] a_request_during_a_step_is_seen_by_the_next_call,
    #[needs(Runs)] only_its_own_refusal_rolls_back_a_pivot,
    #[needs(Runs)] a_pivot_whose_value_cannot_be_stored_stays_in_doubt,
    #[cover] #[needs(Runs)] compensations_run_last_to_first_past_a_dead_one,
    #[cover] #[needs(Runs)] a_death_releases_nothing,
    #[cover] #[needs(Runs)] no_ack_succeeds_while_a_workflow_owes,
    #[needs(Runs)] a_saga_can_continue_after_its_pivot,
    #[cover] #[needs(Runs)] a_request_ends_only_a_cancellable_delay,
    #[needs(Runs)] a_rolled_back_saga_takes_no_signal,
    #[needs(Runs)] a_payment_and_a_request_before_the_first_claim_are_refunded,
    #[needs(Runs)] a_new_compensation_is_skipped_once_the_pivot_has_succeeded,
    #[needs(Runs)] a_new_compensation_is_refused_while_the_pivot_is_in_doubt,
    #[needs(Runs)] a_request_during_the_last_attempt_rolls_back,
    #[needs(Runs)] a_key_finds_the_result_of_a_workflow_that_has_just_ended,
    #[needs(Runs)] deleting_a_live_saga_rolls_it_back,
    #[needs(Runs)] cancelling_members_rolls_back_their_sagas,
    #[cover] #[needs(Runs)] compensations_wait_for_the_lease_of_a_deleted_saga,
    #[needs(Runs)] cancels_spare_a_saga_in_doubt,
    #[cover] #[needs(Runs)] only_a_purge_rolls_back_a_dead_saga,
    #[needs(Runs)] bulk_cancels_spare_compensations,
    #[cover] #[needs(Runs)] a_bulk_purge_spares_sagas_that_may_have_shipped,
    #[needs(Runs)] a_bulk_purge_spares_a_dead_compensation,
    #[needs(Runs)] a_bulk_requeue_spares_a_rolled_back_sagas_child,
    #[cover] #[needs(Runs)] a_child_that_is_requeued_after_the_rollback_only_cleans_up,
    #[cover] #[needs(Runs)] children_and_compensations_inherit_headers,
    #[needs(Runs)] a_bulk_requeue_spares_sagas_that_must_not_run_again,
    #[needs(Runs)] a_bulk_requeue_spares_a_child_whose_caller_fell_back,
    #[needs(Runs)] a_bulk_cancel_names_the_jobs_that_it_spares,
    #[cover] #[needs(Runs)] an_output_inside_a_step_fails_the_workflow_at_once,
    #[needs(Runs)] a_request_during_the_last_step_is_never_accepted,
    #[needs(Runs)] a_step_that_has_died_cannot_be_renamed_by_mistake,
    #[needs(Runs)] a_step_that_has_expired_cannot_be_renamed_by_mistake,
    #[needs(Runs)] an_expiry_does_not_bring_back_an_error_from_before_a_restart,
    #[needs(Runs)] a_step_that_an_expiry_cut_off_cannot_be_renamed_by_mistake,
    #[needs(Runs)] a_restart_forgets_that_a_step_was_unfinished,
    #[needs(Runs)] an_export_lists_a_step_while_it_is_unfinished,
    #[needs(Runs)] inserted_branches_before_a_failed_step_can_be_withdrawn,
    #[needs(Runs)] only_a_steps_own_permanent_failure_frees_its_name,
    #[needs(Runs)] no_unfinished_branch_can_be_renamed_by_mistake,
    #[needs(Runs)] a_step_that_a_shutdown_cut_off_cannot_be_renamed_by_mistake,
    #[needs(Runs)] a_branch_sets_the_output_while_a_sibling_is_in_a_step,
    #[needs(Runs)] compensations_wait_for_running_children,
    #[needs(Runs)] compensations_wait_for_the_lease_of_a_deleted_child,
    #[needs(Runs)] compensations_wait_for_the_lease_of_a_requeued_child,
    #[cover] #[needs(Runs)] a_sagas_child_must_owe_before_it_delegates,
    #[needs(Runs)] a_pivot_outwaits_a_requeued_grandchilds_lease,
    #[needs(Runs)] the_death_handler_of_a_sagas_child_can_delegate,
    #[needs(Runs)] skipping_a_compensation_does_not_release_the_next_early,
    #[needs(Runs)] a_restart_waits_for_the_lease_of_a_deleted_child,
    #[needs(Runs)] a_replacement_never_takes_a_cancelled_jobs_signal,
    #[needs(Runs)] a_late_cancel_never_hits_a_replacement,
    #[needs(Runs)] a_rollback_reaches_dead_and_requeued_children,
    #[needs(Runs)] a_request_after_the_pivot_spares_the_children,
    #[cover] #[needs(Runs)] a_restart_keeps_the_compensations,
    #[needs(Runs)] a_restart_lists_a_signal_that_a_compensation_may_depend_on,
    #[needs(Runs)] retention_does_not_refund_what_a_reverted_handler_shipped,
    #[cover] #[needs(Runs, DeathNotices)] retention_spares_a_dead_compensation,
    #[needs(Runs)] spared_sagas_do_not_block_the_retention_of_others,
    #[cover] #[needs(Runs)] a_cancel_endpoint_can_tell_that_the_pivot_has_begun,
    #[needs(Runs)] a_saga_stays_past_its_pivot_after_a_requeue_and_when_done,
    #[needs(Runs)] no_pivot_begins_between_the_check_and_the_request,
    #[cover] #[needs(Runs)] a_sagas_handler_is_dropped_when_its_lost_lease_ends,
    #[needs(Runs)] a_sagas_short_lease_causes_one_warning_per_queue,
    #[cover] #[needs(Runs)] sagas_survive_a_copy,
    #[cover] an_engine_without_sagas_refuses_them,

    #[cover] #[needs(Runs)] a_plain_job_with_a_request_does_not_run_again,
    #[needs(Runs)] a_workflow_without_stored_steps_still_cleans_up,
    #[needs(Runs)] a_new_job_with_the_same_key_inherits_no_request,
    #[needs(Runs)] a_request_by_key_drops_the_rerun,
    #[needs(Runs)] a_job_with_signals_gets_to_clean_up,
    #[needs(Runs)] a_signal_just_after_the_claim_keeps_a_cancelled_job,
    #[needs(Runs)] a_request_reaches_a_dead_child,
    #[needs(Runs)] a_parent_with_a_dead_child_can_be_cancelled,
    #[needs(Runs)] a_request_reaches_the_child_that_a_dead_parent_gave_up_on,
    #[cover] #[needs(Runs)] a_request_reaches_awaited_children_at_once,
    #[needs(Runs)] a_cancellation_survives_another_error_type,
    #[needs(Runs)] a_kept_success_supersedes_a_dead_job_with_its_key,
    #[cover] #[needs(Runs)] a_restart_lists_steps_that_may_have_been_undone,
    #[needs(Runs)] a_restart_lists_a_child_that_was_requeued,
    #[needs(Runs)] a_restart_can_discard_the_unconsumed_signals_it_has_shown,

    #[cover] #[needs(Runs)] failing_jobs_do_not_hold_up_their_tenant,
    #[needs(Runs)] a_parked_job_rejoins_the_back_of_its_group,
    #[needs(Runs)] only_a_grouped_job_with_a_delay_is_parked,
    #[needs(Runs)] a_shutdown_or_an_expired_lease_parks_no_job,
    #[needs(Runs)] free_group_on_retry_does_not_apply_to_waits,
    #[needs(Runs, Policies)] free_group_on_retry_does_not_reorder_keyed_events,
    #[needs(Runs)] a_job_already_in_backoff_is_parked_at_its_next_failure,
    #[needs(Runs)] a_parked_job_retries_on_time_after_its_policy_is_removed,
    #[needs(Runs)] a_parked_unique_job_can_be_replaced,
    #[needs(Runs, GroupRates)] a_parked_job_obeys_its_groups_rate,
    #[needs(Runs)] a_parked_job_can_expire_or_be_cancelled,
    #[needs(Runs)] parked_jobs_and_their_policy_survive_a_copy,
    #[needs(Runs)] free_group_on_retry_is_refused_where_it_would_defeat_another_option,
    #[cover] an_engine_without_long_retries_refuses_the_policy,
    #[cover] #[needs(Runs)] a_request_refunds_a_failing_saga_at_once,
    #[needs(Runs)] a_request_ends_every_kind_of_retry_delay,
    #[needs(Runs)] a_request_ends_the_backoff_of_a_manual_claim,
    #[needs(Runs)] a_request_in_a_backoff_respects_pauses_and_limits,
    #[needs(Runs)] a_rollback_ends_the_backoff_of_a_child_that_owes,
    #[needs(Runs)] a_workflow_that_is_in_doubt_or_owes_nothing_keeps_its_backoff,
    #[needs(Runs)] only_a_committed_request_ends_a_sagas_backoff,
    #[cover] #[needs(Runs)] a_restart_repairs_a_workflow_that_replays_a_stored_failure,
    #[needs(Runs)] a_retrying_workflow_restarts_from_a_failed_wait,
    #[needs(Runs)] other_live_workflows_cannot_be_restarted,
    #[needs(Runs)] a_failed_wait_cannot_be_restarted_once_a_later_step_has_begun,
    #[needs(Runs)] a_live_restart_must_be_confirmed_if_a_later_step_may_have_run,
    #[needs(Runs)] a_claim_outdates_the_plan_for_a_retrying_workflow,
    #[needs(Runs)] a_live_restart_knows_whether_it_only_retries,
    #[needs(Runs)] a_live_child_needs_a_review_once_nothing_waits_for_it,

    #[cover] #[needs(Runs)] all_runs_its_branches_concurrently_and_stores_ordinary_steps,
    #[needs(Runs)] all_of_starts_its_branches_in_order_and_within_its_limit,
    #[cover] #[needs(Runs)] a_branch_refuses_everything_but_steps,
    #[needs(Runs)] steps_that_overlap_without_all_are_refused,
    #[cover] #[needs(Runs)] a_failure_stops_only_its_own_branch,
    #[needs(Runs)] every_replay_gets_the_first_error_by_position,
    #[cover] #[needs(Runs)] an_unfinished_step_fails_all,
    #[cover] #[needs(Runs)] each_branch_keeps_its_own_tries_and_deadline,
    #[cover] #[needs(Runs)] a_halt_lets_running_steps_finish_and_starts_no_other,
    #[needs(Runs)] a_rollback_waits_for_the_running_branches,
    #[needs(Runs)] no_step_follows_an_all_that_was_dropped,
    #[needs(Runs)] run_now_ends_the_delays_of_branches_during_a_backoff,
    #[needs(Runs)] branches_write_one_at_a_time,
    #[needs(Runs)] branches_cannot_exceed_the_limit_on_steps,
    #[cover] #[needs(Runs)] a_restart_knows_that_a_sibling_may_have_been_undone,
    #[needs(Runs)] one_restart_retries_all_the_branches_that_failed_last,
    #[cover] #[needs(Runs)] a_restart_repeats_no_branch_that_has_recovered,
    #[needs(Runs)] each_branch_keeps_its_order_when_failures_move,
    #[cover] #[needs(Runs)] a_throttled_branch_keeps_its_place,
    #[needs(Runs)] a_throttled_branch_keeps_its_place_on_replay,
    #[needs(Runs)] only_a_saga_starts_no_branch_after_a_refusal,
    #[needs(Runs)] a_boxed_failure_keeps_its_delay_and_not_yet,
    #[cover] #[needs(Runs)] the_explorer_names_each_branchs_step,
    #[cover] #[needs(Runs)] nothing_new_starts_until_all_steps_are_replayed,
    #[needs(Runs)] restarts_reordering_and_later_additions_are_accepted,
    #[needs(Runs)] a_step_that_was_renamed_in_a_branch_is_refused,
    #[cover] #[needs(Runs)] all_branches_are_checked_within_one_attempt,
    #[needs(Runs)] a_failed_branch_hides_no_rename,
    #[needs(Runs)] a_refusal_keeps_a_throttled_branchs_delay,
    #[needs(Runs)] a_compensation_may_gain_or_lose_empty_fields,
    #[cover] #[needs(Runs)] will_replay_keeps_each_workflow_on_its_stored_path,
    #[needs(Runs)] will_replay_finds_every_kind_of_step_until_it_is_reached,
    #[needs(Runs)] a_sibling_that_has_not_started_may_still_replay_a_step,
    #[cover] #[needs(Runs)] a_changed_compensation_is_refused_before_the_pivot,
    #[cover] #[needs(Runs)] a_refusal_uses_no_attempt_and_is_reported_once,
    #[needs(Runs)] a_refusal_is_retried_after_five_seconds_to_ten_minutes,
    #[needs(Runs)] middleware_cannot_override_a_refusal,
    #[needs(Runs)] a_request_rolls_back_a_refused_saga,
    #[needs(Runs)] a_handler_without_steps_is_never_refused,
    #[cover] #[needs(Runs)] a_changed_type_or_kind_is_refused,
    #[cover] #[needs(Runs)] one_release_inserts_removes_and_renames_steps,
    #[needs(Runs)] is_new_keeps_its_first_answer_and_is_asked_before_all,
    #[needs(Runs)] nothing_may_come_between_is_new_and_its_step,
    #[cover] #[needs(Runs)] a_step_that_is_being_retried_cannot_be_renamed_by_mistake,
    #[needs(Runs)] a_rename_is_refused_however_the_step_has_failed,
    #[needs(Runs)] an_inserted_block_can_be_withdrawn,
    #[needs(Runs)] a_childs_unfinished_step_is_not_its_parents,
    #[needs(Runs)] a_handler_that_has_lost_its_compensation_starts_nothing,
    #[needs(Runs)] guards_see_a_step_that_is_being_retried,
    #[needs(Runs)] a_workflow_runs_either_a_failed_step_or_its_replacement,
    #[needs(Runs)] is_new_does_not_excuse_renaming_a_step_that_is_being_retried,
    #[needs(Runs)] a_stored_sibling_does_not_excuse_a_rename,
    #[needs(Runs)] older_code_cannot_pass_an_inserted_compensation,
    #[needs(Runs)] a_try_steps_stored_failure_is_refused_as_a_plain_step,
    #[needs(Runs)] a_refusal_with_another_cause_is_stored_too,
    #[needs(Runs)] is_new_lets_a_compensation_precede_a_stored_one,
    #[needs(Runs)] the_check_does_not_wait_for_a_branch_without_stored_steps,
    #[needs(Runs)] a_stored_step_that_waits_for_a_new_one_is_refused,
    #[cover] #[needs(Runs)] several_waits_can_share_one_deadline,

    // These wait in real time. They come last because the mutant tests try the cases in order.
    #[needs(Runs)] a_late_attempt_asks_before_its_next_effect,
    #[needs(Runs)] a_step_waits_for_its_turn_as_a_transaction_does,
    #[needs(Runs)] a_blocked_thread_counts_as_the_wait_of_its_step,
    #[needs(Runs)] a_dropped_step_does_not_put_off_the_limit,
    #[needs(Runs)] a_step_that_is_not_polled_does_not_put_off_the_limit,
    #[needs(Runs)] a_branchs_failed_try_starts_the_run_limit_afresh,

    #[needs(Runs)] a_workflow_changes_nothing_of_its_neighbours,
    #[needs(Runs)] a_suspension_belongs_to_its_own_queue,
    #[needs(Runs)] a_saga_runs_under_the_greatest_lease,
    #[needs(Runs)] a_spared_member_has_no_final_state,
    #[needs(Runs)] a_childs_output_is_not_a_lease,
    #[needs(Runs)] compensations_wait_for_a_childs_greatest_lease,
    #[needs(Runs)] members_are_listed_and_end_under_the_greatest_lease,
    #[needs(Runs)] a_key_finds_a_kept_job_only_during_its_retention,
    #[needs(Runs)] only_the_given_workflows_waits_are_found,
}

/// The record of what handlers have done.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    /// Returns the number of times that the log has this entry now.
    fn add(&self, entry: impl ToString) -> usize {
        let (entry, mut all) = (entry.to_string(), self.0.lock().unwrap());
        all.push(entry.clone());
        all.iter().filter(|other| **other == entry).count()
    }

    fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    /// Returns the entries and clears the log.
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    /// A step that logs its name, and remembers the times that it has run.
    async fn step(&self, run: &Attempt<()>, name: &str) -> Result<usize, Failure> {
        run.step(name, async || Ok(self.add(name))).await
    }
}

/// All cases share this handler type, so that the worker is compiled only once for each engine.
type Handler =
    dyn Fn(Attempt<()>, i64, Log) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync;

/// A store with a stopped clock and a queue of runs. These have three attempts, ten seconds apart.
struct Runs<E: Engine> {
    store: Store<E>,
    clock: Clock,
    queue: TypedQueue<E, i64>,
    log: Log,
}

impl<E: Engine> Runs<E> {
    fn of(store: Store<E>, clock: &Clock) -> Self {
        let opts = QueueOpts::default().max_attempts(3).lease(MINUTE);
        let opts = opts.backoff_base(10 * SECOND).backoff_max(10 * SECOND);
        Self {
            queue: store.queue("runs", opts).unwrap().typed(),
            store,
            clock: clock.clone(),
            log: Log::default(),
        }
    }

    async fn send(&self, payload: i64) -> i64 {
        self.queue.job(&payload).send().await.unwrap()
    }

    async fn job(&self, id: i64) -> Job {
        self.queue.get_job(id).await.unwrap().unwrap()
    }

    /// Sends a signal, and returns whether the workflow was live.
    async fn signal(&self, id: i64, name: &str, value: i64) -> bool {
        let workflow = self.queue.workflow(id);
        workflow.signal_untyped(name, &value).await.unwrap() == SignalOutcome::Live
    }

    async fn names(&self, id: i64) -> Vec<String> {
        let steps = self.store.steps(&self.job(id).await).await.unwrap();
        steps.into_iter().map(|step| step.name).collect()
    }

    fn worker<F, Fut>(&self, handler: F) -> Worker<E, ()>
    where
        F: FnOnce(Attempt<()>, i64, Log) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.boxed_worker(Arc::new(move |run, payload, log| {
            Box::pin(handler.clone()(run, payload, log))
        }))
    }

    fn boxed_worker(&self, handler: Arc<Handler>) -> Worker<E, ()> {
        let log = self.log.clone();
        let handler = move |run, payload| handler(run, payload, log);
        let worker = self.store.worker("w", ());
        worker.handle(self.queue.slots(1), handler)
    }

    async fn drain(&self, worker: &Worker<E, ()>, time: Duration) -> Drained {
        Box::pin(worker.drain_for(&self.clock, time)).await.unwrap()
    }

    /// Drains, and returns the number of jobs that are done. No attempt may fail.
    async fn done(&self, worker: &Worker<E, ()>, time: Duration) -> u64 {
        let drained = self.drain(worker, time).await;
        assert_eq!(drained.failures, []);
        drained.done
    }

    /// Asserts that nothing is left of any run after a further claim.
    async fn assert_tidy(&self, h: &impl Harness) {
        for _ in 0..2 {
            assert!(self.queue.claim_one("w").await.unwrap().is_none());
        }
        let mut export = self.store.export();
        while let Some(records) = export.next().await.unwrap() {
            use alkstore::Record::{FanIn, Signal, Step};
            let is_of_run = |record: &_| matches!(record, Step(_) | Signal(_) | FanIn(_));
            assert!(!records.iter().any(is_of_run), "{records:?}");
        }
        let mut rows = h.bookkeeping().await;
        rows.retain(|(_, count)| *count > 0);
        assert_eq!(rows, []);
    }
}

const NOW: Duration = Duration::ZERO;

async fn open<H: Harness>(h: &H) -> Runs<H::Engine> {
    let clock = Clock::stopped();
    Runs::of(h.open_with_stopped_clock(&clock).await, &clock)
}

/// A step that inserts a business row with its name.
async fn insert<H: Harness>(run: &Attempt<()>, name: &'static str) -> Result<(), Failure> {
    let insert = async |tx: &mut Tx<H::Engine>| Ok(H::insert_row(tx.connection(), name).await?);
    run.step_tx(name, insert).await
}

fn errors(drained: &Drained) -> Vec<&str> {
    let failures = drained.failures.iter();
    failures.map(|failure| &*failure.error).collect()
}
