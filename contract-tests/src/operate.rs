//! Operating: lists, dead jobs, paused queues and statistics.

mod activity;
mod dead;
pub(crate) mod deaths;
mod erasure;
mod lists;
mod neighbours;
mod old_ids;
mod outages;
mod pause;
mod stats;

use alkstore::{Engine, EnqueueOpts, JobState, Queue, QueueOpts, Store};

use activity::*;
use dead::*;
use deaths::*;
use erasure::*;
use lists::*;
use neighbours::*;
use old_ids::*;
use outages::*;
use pause::*;
use stats::*;

alkstore_macros::cases! {
    operate in crate::run::sendable:
    #[needs(DeathNotices)] each_death_leaves_one_notice,
    #[needs(DeathNotices)] the_notice_of_the_deepest_payload_can_be_decoded,
    #[needs(DeathNotices)] notices_last_from_the_first_start_to_their_deletion,
    #[cover] #[needs(DeathNotices)] a_notice_shares_the_commit_of_its_death,
    #[needs(DeathNotices)] a_worker_handles_each_death_once,
    #[cover] #[needs(DeathNotices)] a_drain_handles_the_deaths_that_it_causes,
    #[cover] senseless_deaths_are_refused,
    #[cover] a_paused_queue_hands_out_nothing,
    a_paused_queue_has_no_next_job,
    a_resumed_queue_wakes_its_workers,

    #[cover] pending_jobs_are_listed_once_in_pages_of_any_size,
    claimed_and_dead_jobs_are_listed_by_state,
    dead_jobs_can_be_listed_from_the_newest,
    #[needs(Policies)] done_jobs_are_listed_once_in_pages,
    the_end_of_a_page_belongs_to_its_state,
    #[cover] streams_and_consumers_are_listed_in_pages,
    pages_of_consumers_continue_across_streams,
    locks_and_schedules_are_listed_in_pages,
    a_deleted_consumer_starts_at_the_first_event,

    #[cover] a_dead_job_runs_again_as_a_new_one,
    a_live_job_is_not_requeued,
    a_dead_job_is_taken_by_one_requeue_or_purge,
    a_requeued_job_keeps_its_key,
    jobs_that_satisfy_a_filter_are_requeued,
    a_bulk_requeue_keeps_the_order_of_jobs_with_and_without_keys,
    jobs_that_satisfy_a_filter_are_purged,
    a_purged_job_frees_no_key_of_a_later_one,
    freeing_a_key_frees_no_other,
    #[needs(Runs)] dropping_a_rerun_drops_no_other,
    dead_messages_of_an_outbox_are_requeued,
    #[cover] a_requeue_with_retries_outlasts_the_outage,
    a_requeue_with_retries_gives_the_attempts_of_retry_for,
    a_requeue_with_retries_checks_its_time_filter_and_limit,
    a_requeue_with_retries_extends_a_shorter_expiry,
    #[cover] repeated_bulk_requeues_deliver_a_keys_jobs_in_order,
    #[needs(Policies, Runs)] a_bulk_requeue_spares_a_job_whose_successor_is_done,
    #[needs(Runs)] a_bulk_requeue_spares_a_job_whose_key_was_used_again,
    #[needs(DeathNotices)] a_bulk_requeue_spares_a_job_that_a_death_handler_has_seen,
    #[needs(Policies, Runs, ScheduleRules)] a_later_tick_does_not_stand_in_for_a_dead_one,

    #[cover] statistics_count_the_jobs_of_each_state,
    every_ready_job_has_an_age,
    counts_end_at_their_limit,
    statistics_have_the_lag_of_consumers,
    a_closed_store_has_no_statistics,
    statistics_say_which_lists_are_cut,

    #[cover] #[needs(Runs)] history_is_purged_without_its_keys,
    #[needs(Runs)] only_a_finished_jobs_key_is_freed,
    #[needs(Runs)] a_dead_workflows_unreserved_key_is_not_freed,
    #[needs(Runs)] overdue_history_and_keys_are_found,
    #[cover] #[needs(Runs)] a_sweep_cleans_up_without_a_claim,
    #[needs(Activity, Runs)] a_sweep_cleans_up_after_a_recent_worker,
    #[needs(Runs)] a_sweep_strands_no_waiting_job,
    #[needs(Runs)] a_sweep_ends_beside_a_follow_up_that_is_never_due,

    #[cover] #[needs(Activity)] a_worker_records_its_activity_at_its_stop,
    #[needs(Activity, Runs)] a_worker_that_saves_steps_is_active,
    #[needs(Activity)] only_a_queues_recent_workers_are_active,
    #[cover] #[needs(Activity)] a_worker_that_stands_by_loses_no_wake,
    #[needs(Activity)] concurrent_records_of_activity_add_up,
    #[cover] #[needs(Activity)] activity_keeps_the_latest_workers,
    #[needs(Activity)] old_activity_is_deleted,
    #[cover] #[needs(Activity)] activity_is_not_copied_and_prevents_no_import,
    #[cover] #[needs(Runs, Policies)] an_id_finds_its_job_after_requeues,
    #[needs(Runs, CancelInTx)] an_id_cancels_its_job_after_requeues,
    #[needs(Runs)] an_old_id_purges_and_requeues_nothing,
}

fn queue<E: Engine>(store: &Store<E>) -> Queue<E> {
    store.queue("work", QueueOpts::default()).unwrap()
}

/// Enqueues a job, which then fails for good.
async fn kill<E: Engine>(queue: &Queue<E>, payload: &str, opts: EnqueueOpts, error: &str) -> i64 {
    let id = queue.enqueue(payload, opts).await.unwrap();
    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert_eq!(claim.id, id);
    assert!(claim.fail(Some(error)).await.unwrap());
    id
}

/// Returns the ids of all jobs in a state, read in pages of `limit`.
async fn list<E: Engine>(queue: &Queue<E>, state: JobState, limit: usize) -> Vec<i64> {
    let (mut ids, mut after) = (Vec::new(), None);
    loop {
        let page = queue.jobs(state, after, limit).await.unwrap();
        assert!(page.jobs.len() <= limit);
        assert!(page.jobs.iter().all(|job| job.state == state));
        ids.extend(page.jobs.iter().map(|job| job.id));
        match page.next {
            Some(next) => after = Some(next.to_string().parse().unwrap()),
            None => return ids,
        }
    }
}
