//! Transactions: coordination and business writes commit together or not at all.

mod ack;
mod cancel;
mod command_parity;
mod commands;
mod effects;
mod joined;
mod observer;
mod other_database;
mod outcome;
mod savepoint;
mod sql;
mod sql_parity;
mod waiting;
mod write;

use alkstore::{EnqueueOpts, JobState, QueueOpts};

use crate::Harness;
use crate::support::{error_of, find_job, numbers, offsets, read_all, within};

use ack::*;
use cancel::*;
use command_parity::*;
use commands::*;
use effects::*;
use joined::*;
use other_database::*;
use outcome::*;
use savepoint::*;
use sql::*;
use sql_parity::*;
use waiting::*;
use write::*;

alkstore_macros::cases! {
    tx in crate::run::sendable:
    #[cover] commit_keeps_everything,
    #[cover] rollback_leaves_nothing,
    #[cover] drop_leaves_nothing,
    #[cover] #[needs(DatabaseIds)] another_databases_handles_are_refused,
    a_worker_refuses_two_consumers_with_one_name,
    an_aborted_task_leaves_nothing,
    a_panic_leaves_nothing,
    with_tx_commits_if_its_body_returns_ok,
    with_tx_rolls_back_if_its_body_returns_an_error,
    with_tx_rolls_back_if_its_body_panics,
    with_tx_rolls_back_if_it_is_dropped,
    with_tx_returns_the_callers_own_error,
    a_failed_business_write_rolls_back_everything,
    a_commit_after_a_failed_write_returns_the_outcome,
    a_commit_after_a_deadlock_stores_all_or_nothing,
    an_empty_transaction_can_commit_and_roll_back,
    abandoned_transactions_release_connections_and_locks,
    a_transaction_can_move_between_tasks,
    #[cover] concurrent_transactions_all_commit,
    #[cover] a_transaction_reads_its_own_writes,
    others_see_nothing_before_the_commit,
    writes_are_gone_after_the_rollback_even_if_they_were_read,
    limits_and_offsets_work_alike_in_a_transaction,
    job_options_apply_in_a_transaction,
    rolled_back_transactions_leave_no_gap_in_the_offsets,
    saved_offsets_never_go_back_in_a_transaction,
    effects_that_commit_with_the_offset_happen_once,
    competing_processes_apply_each_event_once,
    #[cover] instances_that_read_in_a_transaction_apply_each_event_once,
    instances_that_subscribe_apply_each_event_once,
    reading_an_offset_in_a_transaction_locks_the_consumer,
    an_ack_commits_with_the_business_writes,
    an_ack_that_rolls_back_keeps_the_claim,
    an_ack_of_a_lapsed_claim_is_refused,
    an_ack_after_a_later_claim_is_refused,
    a_claim_can_be_acked_once,
    #[needs(Savepoints)] a_refused_ack_ends_with_its_savepoint,
    #[cover] a_write_beside_an_open_transaction_does_not_hang,
    a_read_beside_an_open_transaction_returns_at_once,
    two_transactions_in_one_task_do_not_deadlock,
    #[cover] a_transaction_inside_another_does_not_deadlock,
    a_claim_does_not_lapse_while_it_waits,
    a_lock_does_not_lapse_while_it_waits,
    an_applications_commit_keeps_everything,
    an_applications_rollback_leaves_nothing,
    an_applications_error_leaves_nothing,
    an_applications_transaction_reads_its_own_writes,
    #[cover] an_applications_transaction_acks_a_claim,
    an_application_can_join_its_transaction_repeatedly,
    a_boxed_store_joins_the_drivers_transaction,
    a_foreign_connection_is_an_error,
    a_dropped_begin_leaves_no_transaction_open,
    a_dropped_operation_leaves_all_or_nothing,
    a_dropped_read_or_ack_leaves_all_or_nothing,
    a_dropped_commit_leaves_all_or_nothing,
    a_dropped_rollback_rolls_back,
    #[cover] a_dropped_with_tx_leaves_all_or_nothing,
    an_applications_rollback_is_complete_after_a_dropped_operation,
    a_dropped_write_leaves_all_or_nothing,
    #[cover] #[needs(SqlProducers)] sql_commits_and_rolls_back_with_its_transaction,
    #[cover] #[needs(SqlProducers)] sql_wakes_queues_and_streams,
    #[needs(SqlProducers)] sql_can_leave_out_the_wake,
    #[needs(SqlProducers)] json_from_sql_that_cannot_be_decoded_fails_its_job_alone,
    #[needs(SqlProducers)] sql_stores_the_same_rows_as_the_api,
    #[needs(SqlProducers)] sql_resolves_unique_keys_like_the_api,
    #[cover] #[needs(SqlProducers)] sql_ends_an_expired_job_that_has_its_key,
    #[cover] #[needs(SqlProducers)] sql_refuses_the_same_arguments_as_the_api,
    #[cover] #[needs(Commands)] a_command_commits_and_rolls_back_with_its_transaction,
    #[needs(Commands)] a_command_counts_durations_from_when_it_is_applied,
    #[cover] #[needs(Commands, Policies)] an_offline_store_builds_the_same_commands,
    #[cover] #[needs(Commands)] a_command_refuses_invalid_and_unsupported_options,
    #[needs(Commands)] a_malformed_command_stores_nothing,
    #[cover] #[needs(Commands)] a_command_stores_the_same_rows_as_send_tx,
    #[needs(Savepoints)] a_failed_savepoint_leaves_nothing,
    #[needs(Savepoints)] writes_before_a_failed_savepoint_commit,
    #[needs(Savepoints)] writes_after_a_failed_savepoint_commit,
    #[needs(Savepoints)] a_successful_savepoint_commits_with_its_transaction,
    #[needs(Savepoints)] a_successful_savepoint_rolls_back_with_its_transaction,
    #[cover] #[needs(Savepoints)] savepoints_nest,
    #[needs(Savepoints)] a_savepoint_that_ignores_an_error_returns_its_outcome,
    #[needs(Savepoints)] many_savepoints_can_fail_in_one_transaction,
    #[needs(Savepoints)] a_dropped_savepoint_prevents_the_commit,
    #[needs(Savepoints)] an_abandoned_savepoint_prevents_the_commit,
    #[needs(Savepoints)] a_handler_goes_on_after_a_failed_savepoint,
    #[needs(Savepoints)] a_failed_savepoint_spares_the_other_jobs_of_a_commit,
    #[needs(Savepoints)] a_handler_that_drops_a_savepoint_is_retried,
    #[needs(Savepoints, CancelInTx)] a_handler_can_cancel_its_own_job_in_a_savepoint,
    #[needs(Savepoints, CancelInTx, Runs)] a_step_goes_on_after_a_failed_savepoint,
}

/// Reads in a transaction return its own writes.
// Guarantees: X4
async fn a_transaction_reads_its_own_writes<H: Harness>(h: &H) {
    let store = h.open().await;
    store.stream("stream").unwrap().publish(&1).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();

    let id = tx
        .enqueue_tx("queue", EnqueueOpts::default(), &7)
        .await
        .unwrap();
    let job = tx.get_job_tx("queue", id).await.unwrap().unwrap();
    assert_eq!(
        (job.id, job.state, job.attempts),
        (id, JobState::Pending, 0)
    );
    assert_eq!(tx.get_job_tx("another", id).await.unwrap(), None);

    assert_eq!(tx.publish_tx("stream", &2).await.unwrap(), 2);
    assert_eq!(
        tx.publish_with_key_tx("stream", Some("key"), &3)
            .await
            .unwrap(),
        3
    );
    let events = tx.read_since_tx("stream", 0, 10).await.unwrap();
    assert_eq!(
        (numbers(&events), offsets(&events)),
        (vec![1, 2, 3], vec![1, 2, 3])
    );
    assert_eq!(
        (&events[1].key, events[2].key.as_deref()),
        (&None, Some("key"))
    );

    assert_eq!(tx.get_offset_tx("stream", "consumer").await.unwrap(), 0);
    tx.save_offset_tx("stream", "consumer", 2).await.unwrap();
    assert_eq!(tx.get_offset_tx("stream", "consumer").await.unwrap(), 2);
    let events = tx
        .read_from_consumer_tx("stream", "consumer", 10)
        .await
        .unwrap();
    assert_eq!(offsets(&events), [3]);

    assert_eq!(H::count_rows(tx.connection()).await.unwrap(), 0);
    H::insert_row(tx.connection(), "row").await.unwrap();
    assert_eq!(H::count_rows(tx.connection()).await.unwrap(), 1);
    tx.rollback().await.unwrap();
}

/// Reads outside the transaction return nothing of it before the commit, in any process.
// Guarantees: X4
async fn others_see_nothing_before_the_commit<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut tx = store.begin_tx().await.unwrap();
    let id = tx
        .enqueue_tx("queue", EnqueueOpts::default(), &1)
        .await
        .unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    tx.save_offset_tx("stream", "consumer", 1).await.unwrap();
    for reader in [&store, &other] {
        assert_eq!(find_job(reader, "queue", id).await, None);
        assert!(read_all(reader, "stream").await.is_empty());
        let stream = reader.stream("stream").unwrap();
        assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
    }
    tx.commit().await.unwrap();
    for reader in [&store, &other] {
        assert!(find_job(reader, "queue", id).await.is_some());
        assert_eq!(numbers(&read_all(reader, "stream").await), [1]);
        let stream = reader.stream("stream").unwrap();
        assert_eq!(stream.get_offset("consumer").await.unwrap(), 1);
    }
}

/// Writes that a transaction has read back are gone after its rollback.
// Guarantees: X4
async fn writes_are_gone_after_the_rollback_even_if_they_were_read<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    let id = tx
        .enqueue_tx("queue", EnqueueOpts::default(), &1)
        .await
        .unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    tx.save_offset_tx("stream", "consumer", 1).await.unwrap();
    assert!(tx.get_job_tx("queue", id).await.unwrap().is_some());
    tx.rollback().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert_eq!(tx.get_job_tx("queue", id).await.unwrap(), None);
    assert!(tx.read_since_tx("stream", 0, 10).await.unwrap().is_empty());
    assert_eq!(tx.get_offset_tx("stream", "consumer").await.unwrap(), 0);
    tx.rollback().await.unwrap();
}

/// Limits, offsets and unknown consumers have the same meaning in a transaction as outside.
// Guarantees: T5, X4
async fn limits_and_offsets_work_alike_in_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    for payload in 1..=5 {
        tx.publish_tx("stream", &payload).await.unwrap();
    }
    for limit in [0, -1, i64::MIN] {
        assert!(
            tx.read_since_tx("stream", 0, limit)
                .await
                .unwrap()
                .is_empty()
        );
        let events = tx
            .read_from_consumer_tx("stream", "consumer", limit)
            .await
            .unwrap();
        assert!(events.is_empty());
    }
    let read = async |tx: &mut alkstore::Tx<_>, offset, limit| {
        offsets(&tx.read_since_tx("stream", offset, limit).await.unwrap())
    };
    assert_eq!(read(&mut tx, 0, 2).await, [1, 2]);
    assert_eq!(read(&mut tx, 3, i64::MAX).await, [4, 5]);
    assert_eq!(read(&mut tx, i64::MIN, 1).await, [1]);
    assert_eq!(read(&mut tx, i64::MAX, 1).await, [0_i64; 0]);
    let events = tx
        .read_from_consumer_tx("stream", "unknown", i64::MAX)
        .await
        .unwrap();
    assert_eq!(offsets(&events), [1, 2, 3, 4, 5]);
    assert_eq!(tx.get_job_tx("queue", i64::MAX).await.unwrap(), None);
    assert_eq!(tx.get_job_tx("queue", -1).await.unwrap(), None);
    tx.commit().await.unwrap();
}

/// A write outside the transaction that its task holds open succeeds, or fails with a transient
/// error if the database has one writer. The transaction stays usable.
// Guarantees: E3, X8
async fn a_write_beside_an_open_transaction_does_not_hang<H: Harness>(h: &H) {
    // With concurrent writers nothing should time out, not even a call that has to connect first.
    let store = if h.concurrent_writers() {
        h.open().await
    } else {
        h.open_with_short_timeout().await
    };
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    let other = store.stream("other").unwrap();
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let published = within(h, other.publish(&1)).await;
    let enqueued = within(h, queue.enqueue(&1, EnqueueOpts::default())).await;
    let began = within(h, store.begin_tx()).await;
    if h.concurrent_writers() {
        assert_eq!(published.unwrap(), 1);
        assert!(enqueued.is_ok());
        assert!(began.is_ok());
    } else {
        for error in [error_of(published), error_of(enqueued), error_of(began)] {
            assert!(error.is_transient(), "trying again cannot help: {error:?}");
        }
    }
    assert_eq!(tx.publish_tx("stream", &2).await.unwrap(), 2);
    tx.commit().await.unwrap();
    assert_eq!(numbers(&read_all(&store, "stream").await), [1, 2]);
    let next = if h.concurrent_writers() { 2 } else { 1 };
    assert_eq!(other.publish(&2).await.unwrap(), next);
}

/// A read outside the transaction that its task holds open returns at once.
// Guarantees: X8
async fn a_read_beside_an_open_transaction_returns_at_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &2).await.unwrap();
    let events = within(h, stream.read_since(0, 10)).await.unwrap();
    assert_eq!(numbers(&events), [1]);
    assert_eq!(within(h, stream.get_offset("consumer")).await.unwrap(), 0);
    tx.commit().await.unwrap();
}
