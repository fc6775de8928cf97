//! Cancelling many jobs.

use std::collections::HashSet;

use alkstore::engine::Workflows as _;
use alkstore::{BulkCancel, StopToken};

use super::*;
use crate::transfer::{assert_same, records};

/// Runs a cancel that must not skip any job, and returns the number of cancelled jobs.
async fn cancelled<E: Engine>(cancel: BulkCancel<'_, E>) -> u64 {
    let counts = cancel.run().await.unwrap();
    assert_eq!(counts.skipped, 0);
    counts.cancelled
}

/// Every kind of live job is deleted with all of its state. Dead jobs and other queues remain.
// Guarantees: RP5
pub(in crate::steps) async fn a_bulk_cancel_deletes_all_live_jobs<H: Harness>(h: &H) {
    let runs = open(h).await;
    let dead = runs.send(0).await;
    runs.kill_next().await;
    let suspended = runs.queue.each(&[0, 1, 2, 3]).send().await.unwrap();
    runs.done(&runs.suspending_worker(), NOW).await;
    runs.signal_live(suspended[2], "payed", 5).await;
    let claim = runs.claim_only(runs.send(0).await).await;
    runs.send_keyed(0).await;
    runs.send_grouped(0).await;
    runs.queue.job(&0).delay(HOUR).send().await.unwrap();
    runs.queue.job(&0).expires(HOUR).send().await.unwrap();
    runs.queue
        .each(&[0])
        .then(runs.queue.job(&0))
        .send()
        .await
        .unwrap();

    let all = || runs.queue.cancel_where(|_| true);
    let before = records(&runs.store).await;
    assert_eq!(all().dry_run().await.unwrap().cancelled, 11);
    for state in [JobState::Dead, JobState::Done, JobState::Cancelled] {
        for result in [
            all().state(state).dry_run().await,
            all().state(state).run().await,
        ] {
            assert!(matches!(
                result,
                Err(Error::InvalidArgument {
                    argument: "state",
                    ..
                })
            ));
        }
    }
    assert_eq!(cancelled(all().limit(0)).await, 0);
    assert_same(&records(&runs.store).await, &before);

    assert_eq!(cancelled(all()).await, 11);
    assert!(!claim.ack().await.unwrap());
    runs.assert_suspended(&[]).await;
    assert_eq!(runs.listed(JobState::Dead).await, [dead]);
    runs.finish_child().await;
    runs.ack_only(runs.send_keyed(0).await).await;
    let _ = runs.queue.purge_dead(|_| true, 1).await.unwrap();
    runs.assert_tidy(h).await;
}

/// The remaining jobs in a group or fan-in carry on.
// Guarantees: RP5
pub(in crate::steps) async fn a_bulk_cancel_takes_only_matching_jobs<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().group_limit(1)).await;
    let follow_ups = runs.children();
    let members = runs.queue.each(&[0, 1, 2, 3, 4]).group("a");
    let sent = members.then(follow_ups.job(&7)).send().await.unwrap();
    runs.claim_only(sent.members[0]).await;
    let even = || {
        runs.queue
            .cancel_where(|job| job.payload_as::<i64>().unwrap() % 2 == 0)
    };
    runs.queue.pause().await.unwrap();
    assert_eq!(cancelled(even().state(JobState::Pending)).await, 0);
    assert_eq!(cancelled(even().state(JobState::Waiting)).await, 2);
    assert_eq!(cancelled(even().state(JobState::Processing)).await, 1);
    runs.queue.resume().await.unwrap();
    runs.ack_only(sent.members[1]).await;

    let other = runs.queue.job(&0).group("b").send().await.unwrap();
    let in_group = runs
        .queue
        .cancel_where(|job| job.group.as_deref() == Some("a"));
    assert_eq!(cancelled(in_group).await, 1);
    let fan_in = runs.store.fan_in(sent.id).await.unwrap().unwrap();
    assert_eq!((fan_in.done, fan_in.cancelled), (1, 4));
    assert_eq!(runs.finish_child().await, 7);
    runs.ack_only(other).await;
}

// Guarantees: RP5
pub(in crate::steps) async fn a_bulk_cancel_reports_each_batch_and_stops_at_its_limit<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let ids = runs.queue.each(&[0; 503]).send().await.unwrap();
    let limited = || runs.queue.cancel_where(|_| true).limit(501);
    assert_eq!(limited().dry_run().await.unwrap().cancelled, 501);
    let mut totals = vec![0];
    let cancel = limited().on_progress(|counts| totals.push(counts.cancelled));
    assert_eq!(cancelled(cancel).await, 501);
    totals.dedup();
    assert_eq!(totals, [0, 500, 501]);
    assert_eq!(runs.listed(JobState::Pending).await, ids[501..]);
}

// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_spares_new_jobs_and_reruns<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.claim_only(runs.send_keyed(1).await).await;
    runs.queue
        .job(&2)
        .unique(KEY, OnConflict::RunAgain)
        .send()
        .await
        .unwrap();
    let cancel = runs.queue.cancel_where(|_| {
        block_on(runs.send(3));
        true
    });
    assert_eq!(cancelled(cancel).await, 1);
    assert_eq!(runs.queue.claim_batch("w", 9).await.unwrap().len(), 2);
}

/// A job that was claimed or replaced since the listing may no longer match.
// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_skips_jobs_that_have_changed<H: Harness>(h: &H) {
    let runs = open(h).await;
    let claimed = runs.send(1).await;
    let keyed = |payload, key| {
        runs.queue
            .job(payload)
            .delay(HOUR)
            .unique(key, OnConflict::Replace)
    };
    keyed(&1, "payload").send().await.unwrap();
    keyed(&1, "group").send().await.unwrap();
    let unchanged = keyed(&1, "same").send().await.unwrap().id;
    let listed = runs
        .queue
        .jobs(JobState::Pending, None, 9)
        .await
        .unwrap()
        .jobs;
    runs.retry_only(claimed, "busy", 0).await;
    keyed(&2, "payload").send().await.unwrap();
    keyed(&1, "group").group("a").send().await.unwrap();
    let engine = runs.store.engine();
    assert!(
        engine
            .cancel_unchanged("children", &listed)
            .await
            .unwrap()
            .is_empty()
    );
    assert_eq!(
        engine.cancel_unchanged("runs", &listed).await.unwrap(),
        [unchanged]
    );
}

/// The job is retried after the pending jobs were read, and before the processing ones are.
// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_finds_a_job_that_moved_between_lists<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let mut claim = Some(runs.claim_only(id).await);
    runs.send(2).await;
    let cancel = runs.queue.cancel_where(|job| {
        if let Some(claim) = claim.take() {
            assert!(block_on(claim.retry("busy", Some(0))).unwrap());
        }
        job.id == id
    });
    assert_eq!(cancelled(cancel).await, 1);
}

/// A locked job is reported, and uses none of the limit.
// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_does_not_wait_for_a_locked_job<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let runs = open(h).await;
    let ids = runs.queue.each(&[1, 2, 3]).send().await.unwrap();
    let mut tx = runs.store.begin_tx().await.unwrap();
    assert!(runs.queue.cancel_tx(&mut tx, ids[0]).await.unwrap());
    let all = || runs.queue.cancel_where(|_| true);
    assert_eq!(cancelled(all().limit(1)).await, 1);
    let counts = all().run().await.unwrap();
    assert_eq!((counts.cancelled, counts.skipped), (1, 1));
    tx.rollback().await.unwrap();
    assert_eq!(cancelled(all()).await, 1);
}

// Guarantees: RP5
pub(in crate::steps) async fn a_bulk_cancel_interrupts_running_handlers<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let (started, mut has_started) = tokio::sync::mpsc::unbounded_channel();
    let worker = runs.worker(async move |run, _, _| {
        started.send(run.cancel.clone()).unwrap();
        run.cancel.cancelled().await;
        Ok(())
    });
    let stop = StopToken::new();
    let cancel = async {
        let token = within(h, has_started.recv()).await.unwrap();
        assert_eq!(cancelled(runs.queue.cancel_where(|_| true)).await, 1);
        within(h, token.cancelled()).await;
        stop.cancel();
    };
    let (summary, ()) = tokio::join!(Box::pin(worker.run(stop.clone())), cancel);
    summary.unwrap();
}

/// Cancelling a group's pending head must not spread to the jobs that were waiting behind it.
// Guarantees: RP5
pub(in crate::steps) async fn a_bulk_cancel_of_pending_jobs_spares_waiting_ones<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().group_limit(1)).await;
    let ids = runs.queue.each(&[1, 2, 3]).group("a").send().await.unwrap();
    runs.retry_only(ids[0], "busy", 3600).await;
    for state in [JobState::Pending, JobState::Processing] {
        let result = runs.queue.cancel_where(|_| true).state(state).run().await;
        assert!(result.unwrap_err().to_string().contains("pause the queue"));
    }
    runs.queue.pause().await.unwrap();
    assert_eq!(
        cancelled(runs.queue.cancel_where(|_| true).state(JobState::Pending)).await,
        1
    );
    runs.queue.resume().await.unwrap();
    runs.ack_only(ids[1]).await;
}

// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_resumes_from_its_own_cursor<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send_grouped(0).await;
    runs.send(0).await;
    let all = || runs.queue.cancel_where(|_| true);
    let dry_run = all().max_batches(1).dry_run().await.unwrap();
    all().resume(dry_run.next).run().await.unwrap_err();

    let first = all().max_batches(1).run().await.unwrap();
    assert_eq!(first.cancelled, 1);
    let newer = runs.send(0).await;
    let cursor = first.next.unwrap().to_string().parse().unwrap();
    assert_eq!(cancelled(all().resume(Some(cursor))).await, 2);
    runs.ack_only(newer).await;
}

/// A mailing was sent twice. A filter that remembers payloads would accept the originals if it saw them again.
// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_asks_once_about_a_declined_job<H: Harness>(h: &H) {
    let runs = open(h).await;
    let mailing = Vec::from_iter(0..50);
    let originals = runs.queue.each(&mailing).send().await.unwrap();
    runs.queue.each(&mailing).send().await.unwrap();
    let duplicates = || {
        let mut seen = HashSet::new();
        (runs.queue).cancel_where(move |job| !seen.insert(job.payload.clone()))
    };
    assert_eq!(duplicates().dry_run().await.unwrap().cancelled, 50);
    assert_eq!(cancelled(duplicates()).await, 50);
    assert_eq!(runs.listed(JobState::Pending).await, originals);
}

/// A worker claims the jobs after the pending ones were read, so they are also listed as processing.
// Guarantees: RP6
pub(in crate::steps) async fn a_bulk_cancel_counts_a_job_once_when_it_is_claimed<H: Harness>(
    h: &H,
) {
    for is_dry_run in [true, false] {
        let runs = open(h).await;
        runs.queue.cancel_where(|_| true).run().await.unwrap();
        let ids = runs.queue.each(&[1, 2, 1, 2]).send().await.unwrap();
        let (mut seen, mut claims) = (HashSet::new(), Vec::new());
        let duplicates = runs.queue.cancel_where(|job| {
            if seen.is_empty() {
                claims = block_on(runs.queue.claim_batch("w", 3)).unwrap();
            }
            !seen.insert(job.payload.clone())
        });
        if is_dry_run {
            assert_eq!(duplicates.dry_run().await.unwrap().cancelled, 2);
        } else {
            assert_eq!(cancelled(duplicates).await, 2);
            assert_eq!(runs.listed(JobState::Processing).await, ids[..2]);
        }
    }
}
