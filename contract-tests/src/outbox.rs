//! Outboxes.

mod deliver;
mod fail;
mod heartbeat;
mod isolation;

use std::convert::Infallible;

use alkstore::{Delivery, Engine, EnqueueOpts, Job, Outbox, Store};

use deliver::*;
use fail::*;
use heartbeat::*;
use isolation::*;

alkstore_macros::cases! {
    outbox in crate::run::sendable:
    an_empty_outbox_delivers_nothing,
    a_successful_delivery_completes_the_message,
    #[cover] a_failed_delivery_is_retried_later,
    a_panic_is_a_failed_delivery,
    an_error_that_fails_to_format_is_a_failed_delivery,
    a_panic_whose_payload_panics_is_a_failed_delivery,
    a_message_is_dead_after_five_attempts,
    messages_are_delivered_in_the_order_of_a_queue,
    a_delivery_can_extend_its_claim,
    #[cover] a_delivery_that_outlives_its_claim_is_repeated,
    a_dropped_delivery_is_repeated_after_its_lease,
    an_invalid_worker_name_is_refused,
    concurrent_runners_deliver_each_message_once,
    #[cover] outbox_enqueue_tx_commits_with_the_transaction,
    #[cover] outboxes_and_queues_of_one_name_are_separate,
    a_message_wakes_the_receivers_of_its_outbox,
    a_transaction_reads_its_own_messages,
    an_outbox_shows_its_own_name,
}

fn outbox<E: Engine>(store: &Store<E>) -> Outbox<E> {
    store.outbox("post").unwrap()
}

async fn job<E: Engine>(outbox: &Outbox<E>, id: i64) -> Job {
    outbox
        .get_job(id)
        .await
        .unwrap()
        .expect("the message exists")
}

/// Panics, because the message must not be delivered.
async fn unreachable_delivery<E: Engine>(message: Delivery<E>) -> Result<(), Infallible> {
    panic!("this must not be delivered: {:?}", *message);
}

#[track_caller]
fn assert_outbox_settings(job: &Job) {
    assert_eq!(
        (
            job.visibility_timeout_s,
            job.max_attempts,
            job.backoff_base_s
        ),
        (60, 5, 5)
    );
    assert_eq!(job.dead_letter_retention_s, None);
}
