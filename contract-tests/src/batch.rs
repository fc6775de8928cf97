//! Batching: calls that share a commit behave as if each were alone.

mod dropped;
mod runtimes;
mod wait;

use std::time::Duration;

use alkstore::{Engine, Queue, QueueOpts, Store};

use dropped::*;
use runtimes::*;
use wait::*;

alkstore_macros::cases! {
    batch in crate::run::sendable:
    #[cover] a_stopped_runtime_blocks_no_other_call,
    calls_on_many_short_lived_runtimes_end,
    a_runtime_shut_down_in_the_background_does_not_affect_others,
    a_transaction_dropped_on_a_stopped_runtime_releases_its_locks,
    a_transaction_can_commit_on_another_runtime,

    a_claim_dropped_while_it_waits_takes_no_job,
    #[cover] a_claim_dropped_midway_returns_its_job,
    claims_that_time_out_return_their_jobs,
    a_claim_dropped_with_its_runtime_loses_no_job,
    #[cover] a_call_that_is_not_polled_blocks_no_other,
    #[cover] a_write_holds_no_row_between_its_polls,
    a_call_may_be_dropped_by_its_waker,

    a_retry_that_waits_for_its_row_blocks_no_other_call,
    #[cover] concurrent_large_payloads_are_all_stored,
    concurrent_long_batches_are_all_stored,
    a_long_batch_appears_all_at_once,
    #[cover] each_call_has_its_own_timeout,
    close_ends_waiting_calls,
}

/// The limit for operations that take some tens of milliseconds, with a margin for a busy host.
const SOON: Duration = Duration::from_secs(1);

/// Asserts that `measure` returns less than [`SOON`] in one of three tries. A call that waits for
/// a timeout is slow every time, unlike one that has to connect on a busy host.
async fn assert_soon<F: Future<Output = Duration>>(mut measure: impl FnMut() -> F) {
    let mut times = Vec::new();
    for _ in 0..3 {
        let time = measure().await;
        if time < SOON {
            return;
        }
        times.push(time);
    }
    panic!("every try was slow: {times:?}");
}

fn work<E: Engine>(store: &Store<E>, opts: QueueOpts) -> Queue<E> {
    store.queue("work", opts).expect("the name is valid")
}

/// Enqueues jobs with a single attempt each, and returns their ids.
async fn fill<E: Engine>(store: &Store<E>, jobs: usize) -> Vec<i64> {
    let queue = work(store, QueueOpts::default().max_attempts(1));
    let payloads = vec![(); jobs];
    let ids = queue.clone().typed().each(&payloads).send().await;
    ids.expect("enqueuing works")
}
