//! Schedules and their runners.

mod builder;
mod clock;
mod control;
mod cron;
mod cron_fire;
mod fire;
mod lead;
mod register;
mod stop;
mod wall_clock;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use alkstore::{Engine, Job, Queue, QueueOpts, Result, Schedule, ScheduleOpts, StopToken, Store};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::Harness;
use crate::support::within;

use builder::*;
use clock::*;
use control::*;
use cron::*;
use cron_fire::*;
use fire::*;
use lead::*;
use register::*;
use stop::*;

alkstore_macros::cases! {
    scheduler in crate::run::sendable:
    valid_specs_are_accepted,
    #[cover] invalid_specs_are_refused,
    schedule_names_and_queues_are_shared_names,
    invalid_schedule_options_are_refused,
    schedule_options_may_be_any_integer,
    a_schedule_keeps_extreme_values,
    a_payload_that_cannot_be_encoded_is_refused,
    #[cover] the_first_boundary_is_one_interval_away,
    #[cover] the_same_spec_keeps_the_boundary,
    a_changed_spec_sets_a_new_boundary,
    an_overdue_boundary_survives_a_restart,
    unschedule_returns_whether_the_schedule_existed,

    nothing_fires_without_a_runner,
    a_schedule_fires_in_the_second_of_its_boundary,
    #[cover] each_elapsed_boundary_fires_once,
    at_most_64_boundaries_are_caught_up_and_the_phase_stays,
    exactly_64_boundaries_are_all_caught_up,
    schedules_fire_independently,
    a_fired_job_has_the_default_settings,
    a_fired_job_has_the_options_of_its_schedule,
    #[cover] #[needs(ScheduleBackoff)] a_fired_job_has_the_queue_options_of_its_schedule,
    #[cover] a_replaced_schedule_fires_with_its_new_values,
    a_deleted_schedule_does_not_fire,
    a_fired_job_wakes_its_queue,
    #[cover] a_new_schedule_is_noticed_at_once,
    a_changed_schedule_is_noticed_at_once,

    a_fired_job_is_ready_from_its_boundary,
    #[cover] registering_again_resets_a_boundary_too_far_ahead,
    a_leader_resets_a_boundary_too_far_ahead,
    a_schedule_continues_after_a_clock_jumps_ahead_and_back,
    a_reset_keeps_boundaries_within_one_interval,
    a_standby_takes_over_a_lease_that_a_clock_ahead_has_set,
    a_schedule_snapshot_has_parts_of_a_second,

    several_runners_fire_each_boundary_once,
    a_runner_stands_by_while_another_leads,
    a_stopped_leader_releases_the_lead_at_once,
    a_standby_takes_over_from_a_stopped_leader,
    #[cover] a_standby_takes_over_when_the_lease_of_a_dead_leader_lapses,
    a_replaced_leader_ends_with_leadership_lost,
    a_leader_replaced_for_a_while_ends_with_leadership_lost,
    a_lapsed_lock_can_be_resumed_unless_it_was_acquired_since,
    a_schedule_advances_from_its_current_boundary_only,
    overlapping_leaders_cannot_advance_the_same_tick,
    a_schedule_snapshot_starts_with_the_most_overdue,

    #[cover] #[needs(Cron)] cron_specs_have_their_boundaries_in_their_zone,
    #[cover] #[needs(Cron)] invalid_cron_specs_are_refused_with_their_cause,
    #[cover] #[needs(Cron)] a_spec_with_seconds_is_stored_without_them_or_refused,
    #[needs(Cron)] advice_on_another_dialects_spec_keeps_its_times,
    #[cover] #[needs(Cron)] a_spec_with_two_meanings_is_refused_but_fires_if_stored,
    #[cover] #[needs(Cron)] cron_boundaries_follow_clock_changes,
    #[cover] #[needs(Cron)] the_same_cron_spec_and_zone_keep_the_boundary,
    #[cover] #[needs(Cron)] both_kinds_of_schedules_share_their_names,

    #[cover] #[needs(Cron)] a_cron_job_has_the_options_of_its_queue,
    #[cover] #[needs(Cron)] a_handler_reads_its_boundary_in_each_attempt,
    #[needs(Cron)] two_runners_fire_each_cron_boundary_of_a_year_once,
    #[needs(Cron)] two_leaders_fire_a_cron_boundary_once,
    #[cover] #[needs(Cron)] a_stalled_runner_repeats_no_cron_tick,
    #[cover] #[needs(Cron)] missed_cron_boundaries_fire_by_the_rule_of_their_schedule,
    #[needs(Cron)] a_stored_cron_boundary_fires_as_stored,
    #[cover] #[needs(Cron)] a_cron_schedule_outlasts_a_clock_that_goes_back,
    #[cover] #[needs(Cron)] a_standby_fires_cron_schedules_that_the_leader_leaves,

    #[cover] #[needs(ScheduleRules)] built_schedules_have_the_options_of_their_job,
    #[cover] options_that_a_schedule_cannot_store_are_refused,
    #[cover] #[needs(ScheduleRules)] an_interval_never_starts_early,
    #[cover] #[needs(Cron, ScheduleRules)] a_changed_timing_keeps_a_due_tick,
    #[needs(Cron, ScheduleRules)] a_changed_timing_neither_loses_nor_invents_ticks,
    #[cover] #[needs(ScheduleRules)] missed_intervals_fire_by_the_rule_of_their_schedule,
    #[needs(ScheduleRules)] a_replaced_schedule_loses_its_rules,
    #[cover] #[needs(ScheduleRules)] a_boundary_is_skipped_while_the_last_job_is_live,
    #[needs(ScheduleRules)] only_a_live_job_of_its_own_holds_up_a_schedule,
    #[needs(ScheduleRules)] a_held_job_stops_only_its_own_schedule,

    #[cover] #[needs(Cron)] a_paused_schedule_fires_nothing_until_it_is_resumed,
    #[needs(Cron)] a_replaced_schedule_stays_paused,
    #[cover] #[needs(Cron)] a_cron_schedule_and_a_resume_wake_the_runners,
    #[cover] #[needs(Cron)] running_a_schedule_now_changes_no_boundary,
    #[cover] #[needs(Cron)] a_runner_of_intervals_leaves_other_schedules_alone,

    a_runner_ends_when_its_token_is_cancelled,
    a_runner_with_a_cancelled_token_ends_at_once,
    #[cover] any_clone_of_a_token_stops_all_its_runners,
    a_stopped_runner_fires_nothing_more,
    a_closed_store_ends_its_runner,
}

/// A runner in its own task.
struct Runner {
    stop: StopToken,
    task: JoinHandle<Result<()>>,
}

impl Runner {
    fn start<E: Engine>(store: &Store<E>) -> Self {
        Self::start_with(store, StopToken::new())
    }

    fn start_with<E: Engine>(store: &Store<E>, stop: StopToken) -> Self {
        let (store, token) = (store.clone(), stop.clone());
        let task = tokio::spawn(async move { store.run_schedules(token).await });
        Self { stop, task }
    }

    /// Stops the runner and waits for its end.
    async fn stop<H: Harness>(self, h: &H) {
        self.stop.cancel();
        self.end(h)
            .await
            .expect("a stopped runner returns no error");
    }

    /// Waits for the end of the runner.
    async fn end<H: Harness>(self, h: &H) -> Result<()> {
        within(h, self.task).await.expect("a runner does not panic")
    }

    /// Aborts the runner like a killed process, which releases nothing.
    async fn kill(self) {
        self.task.abort();
        self.task.await.ok();
    }
}

/// Registers a schedule with default options. Its queue and payload are its name.
async fn schedule<E: Engine>(store: &Store<E>, name: &str, spec: &str) -> Schedule {
    let schedule = store
        .schedule(name, spec, name, &name, ScheduleOpts::default())
        .await;
    schedule.unwrap()
}

/// Makes all runners read the schedules, by registering a new one that is far from due.
async fn wake_runners<E: Engine>(store: &Store<E>) {
    static POKES: AtomicU64 = AtomicU64::new(0);
    let name = format!("wake_runners-{}", POKES.fetch_add(1, Ordering::Relaxed));
    schedule(store, &name, "@every 100000d").await;
}

fn queue<E: Engine>(store: &Store<E>, name: &str) -> Queue<E> {
    store.queue(name, QueueOpts::default()).unwrap()
}

/// How long to pause after an empty claim.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Claims and acks a job, if one is ready.
async fn take_job<E: Engine>(queue: &Queue<E>) -> Option<Job> {
    let claim = queue.claim_one("w").await.unwrap()?;
    let job = claim.job().clone();
    assert!(claim.ack().await.unwrap());
    Some(job)
}

/// Waits for the next job of a queue, and acks it.
async fn next_job<E: Engine>(queue: &Queue<E>) -> Job {
    loop {
        if let Some(job) = take_job(queue).await {
            return job;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`next_job`], but returns `None` if no job arrives within the quiet period.
///
/// A timeout around `next_job` could cancel a claim in flight. The claim would still run, and could
/// briefly lease a job that the case expects to claim later.
async fn job_in_quiet_period<H: Harness>(h: &H, queue: &Queue<H::Engine>) -> Option<Job> {
    let deadline = Instant::now() + h.quiet_period();
    loop {
        // A claim can miss a job that arrives while it runs, so claim once more after the deadline.
        let is_last_claim = Instant::now() >= deadline;
        let job = within(h, take_job(queue)).await;
        if job.is_some() || is_last_claim {
            return job;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for `count` jobs, and asserts that there are no more.
async fn fired<H: Harness>(h: &H, queue: &Queue<H::Engine>, count: usize) -> Vec<Job> {
    let mut jobs = Vec::with_capacity(count);
    for _ in 0..count {
        jobs.push(within(h, next_job(queue)).await);
    }
    assert_eq!(job_in_quiet_period(h, queue).await, None);
    jobs
}
