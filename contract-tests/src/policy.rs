//! Policies: limits, groups, and done jobs with their results.

mod group_rates;
mod groups;
mod limits;
mod results;
mod stored;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::Queues as _;
use alkstore::worker::{Attempt, Done};
use alkstore::{
    Engine, EnqueueOpts, Error, Job, JobHandle, JobState, Policy, Queue, QueueOpts, StopToken,
    Store,
};

use crate::Harness;
use crate::support::{error_of, eventually, is_store_closed, never, refused, within};
use group_rates::*;
use groups::*;
use limits::*;
use results::*;
use stored::*;

alkstore_macros::cases! {
    policy in crate::run::sendable:
    #[cover] #[needs(Policies)] a_group_opens_its_jobs_in_order,
    #[needs(Policies)] a_retried_job_keeps_its_place,
    #[needs(Policies)] a_delayed_job_joins_when_it_is_ready,
    #[needs(Policies)] groups_survive_a_clock_that_is_set_back,
    #[needs(Policies)] waiting_jobs_expire_and_are_cancelled_and_replaced,
    #[needs(Policies)] a_dead_job_frees_its_group,
    #[cover] #[needs(Policies)] a_dead_job_can_hold_its_group,
    #[cover] #[needs(Policies)] retention_spares_a_job_that_holds_its_group,
    #[cover] #[needs(Policies)] groups_take_turns,
    #[cover] #[needs(Policies, CancelInTx)] open_transactions_strand_no_job,
    #[needs(Policies)] concurrent_groups_run_in_order,
    #[cover] #[needs(Policies)] waiting_jobs_are_visible,
    #[needs(Policies)] unique_jobs_keep_the_order_of_their_enqueues,
    #[needs(Policies)] no_use_of_a_key_passes_a_delayed_job_that_is_ready,
    #[needs(Policies)] a_job_that_loses_its_delay_passes_none_that_has_joined,
    #[needs(Policies)] replacements_in_a_transaction_keep_the_order_of_their_calls,
    #[needs(Policies)] a_held_job_is_requeued_although_its_key_is_taken,
    #[needs(Policies, CancelInTx)] locked_jobs_hold_up_only_those_behind_them,
    #[cover] #[needs(Policies)] a_limit_holds_over_all_stores,
    #[cover] #[needs(Policies)] a_rate_spaces_claims_evenly,
    #[needs(Policies)] a_worker_follows_a_fast_rate,
    #[needs(Policies)] a_limited_queue_is_not_prefetched,
    #[needs(GroupRates, Policies)] each_group_has_its_own_rate,
    #[cover] #[needs(GroupRates, Policies)] retries_and_late_claims_keep_the_rate_of_their_group,
    #[needs(GroupRates, Policies)] many_rated_groups_and_jobs_hide_no_other,
    #[cover] #[needs(GroupRates, Policies)] a_changed_group_rate_strands_no_job,
    #[needs(GroupRates, StoppedClock)] workers_follow_the_rates_of_groups,
    #[cover] a_group_rate_is_stored_or_refused,
    #[cover] #[needs(Policies)] acks_keep_done_jobs,
    #[needs(Policies)] a_handler_sets_the_output,
    #[cover] #[needs(Policies)] wait_answers_with_the_end_of_a_job,
    #[cover] #[needs(Policies)] progress_is_visible_during_the_attempt,
    #[cover] #[needs(Policies)] an_output_that_cannot_be_encoded_fails_permanently,
    #[cover] #[needs(Policies)] done_jobs_end_with_their_retention,
    #[cover] #[needs(Policies)] the_last_valid_policy_holds,
    #[needs(Policies)] a_changed_policy_strands_no_job,
    #[cover] #[needs(Policies)] a_copy_has_policies_groups_and_done_jobs,
    groups_and_policies_are_never_ignored,
}

const MINUTE: Duration = Duration::from_secs(60);

/// Opens the queue of the cases with a policy.
async fn open<H: Harness>(h: &H, policy: Policy) -> (Store<H::Engine>, Queue<H::Engine>) {
    let store = h.open().await;
    let queue = work(&store);
    queue.set_policy(policy).await.unwrap();
    (store, queue)
}

fn work<E: Engine>(store: &Store<E>) -> Queue<E> {
    store.queue("work", QueueOpts::default()).unwrap()
}

fn serial() -> Policy {
    Policy::default().group_limit(1)
}

fn keeping() -> Policy {
    Policy::default().keep_done(MINUTE)
}

fn of(group: &str) -> EnqueueOpts {
    EnqueueOpts::default().group(group)
}

fn number(job: &Job) -> i64 {
    job.payload_as().unwrap()
}

async fn put<E: Engine>(queue: &Queue<E>, group: &str, numbers: impl Into<Vec<i64>>) -> Vec<i64> {
    queue
        .clone()
        .typed()
        .each(&numbers.into())
        .group(group)
        .send()
        .await
        .unwrap()
}

/// Claims all jobs that can be claimed, which must have these payloads.
async fn claim<E: Engine, const N: usize>(
    queue: &Queue<E>,
    expected: [i64; N],
) -> [JobHandle<E>; N] {
    let jobs = queue.claim_batch("w", 100).await.unwrap();
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| number(job))), expected);
    jobs.try_into().unwrap()
}

/// Claims and acks a job, and returns its payload.
async fn run_one<E: Engine>(queue: &Queue<E>) -> Option<i64> {
    let job = queue.claim_one("w").await.unwrap()?;
    let number = number(&job);
    assert!(job.ack().await.unwrap());
    Some(number)
}

async fn run_all<E: Engine>(queue: &Queue<E>) -> Vec<i64> {
    let mut order = Vec::new();
    while let Some(number) = run_one(queue).await {
        order.push(number);
    }
    order
}

/// Returns the payloads of the jobs in a state, from pages of two.
async fn listed<E: Engine>(queue: &Queue<E>, state: JobState) -> Vec<i64> {
    let (mut numbers, mut after) = (Vec::new(), None);
    loop {
        let page = queue.jobs(state, after, 2).await.unwrap();
        numbers.extend(page.jobs.iter().map(number));
        let Some(next) = page.next else {
            return numbers;
        };
        after = Some(next.to_string().parse().unwrap());
    }
}
