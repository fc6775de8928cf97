//! The workflow handle and its signals.

use alkstore::engine::Workflows as _;
use alkstore::{EnqueueOutcome, Error};

use super::*;
use crate::transfer::{assert_same, records};

/// The original id finds a job that was requeued twice before its first step. Until that step the
/// job can be replaced like any other.
// Guarantees: WC3
pub(super) async fn the_original_id_survives_requeues<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send_keyed(1).await;
    let order = runs.queue.workflow(id);
    assert!(matches!(
        error_of(order.wait(NOW).await),
        Error::InvalidArgument { .. }
    ));
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    for _ in 0..2 {
        runs.kill_next().await;
        assert!(matches!(order.wait(NOW).await.unwrap(), Waited::Dead(_)));
        let new_id = runs.requeue(id).await;
        let replaced = runs
            .queue
            .job(&2)
            .unique(KEY, OnConflict::Replace)
            .send()
            .await
            .unwrap();
        assert_eq!(replaced.outcome, EnqueueOutcome::Replaced);
        for address in [id, new_id] {
            let job = runs.current(address).await;
            assert_eq!((job.id, job.run_id), (new_id, Some(id)));
        }
    }
    assert!(matches!(order.wait(NOW).await.unwrap(), Waited::Live(_)));
    assert_eq!(runs.pay(id, 5).await, SignalOutcome::Live);
    let worker = runs.worker(await_payment);
    let (waited, _) = futures::join!(order.wait(MINUTE), runs.done(&worker, NOW));
    assert!(matches!(waited.unwrap(), Waited::Done(_)));
    assert_eq!(runs.kinds(id).await, [StepKind::Signal]);
    assert_eq!(runs.pay(id, 6).await, SignalOutcome::NotFound);
    assert_eq!(runs.cancel(id).await, CancelOutcome::NotFound);

    runs.clock.advance(DAY);
    assert_eq!(order.get().await.unwrap(), None);
    assert_eq!(order.steps().await.unwrap(), []);
    assert_eq!(order.wait(NOW).await.unwrap(), Waited::Unknown);
}

/// A key finds its live job, or else its latest dead one. No handle reaches into another queue.
// Guarantees: WC3
pub(super) async fn a_key_finds_the_live_or_latest_dead_workflow<H: Harness>(h: &H) {
    let runs = open(h).await;
    let order = runs.queue.workflow_by_key(KEY);
    let found = async || order.get().await.unwrap().map(|job| job.id);
    assert_eq!(found().await, None);
    for _ in 0..2 {
        let id = runs.send_keyed(1).await;
        for outcome in [SignalOutcome::Live, SignalOutcome::Dead] {
            if outcome == SignalOutcome::Dead {
                runs.kill_next().await;
            }
            assert_eq!(found().await, Some(id));
            assert_eq!(order.signal(PAID, &1).await.unwrap(), outcome);
            for other in [
                runs.children().workflow(id),
                runs.children().workflow_by_key(KEY),
            ] {
                assert_eq!(other.get().await.unwrap(), None);
                assert_eq!(
                    other.signal(PAID, &1).await.unwrap(),
                    SignalOutcome::NotFound
                );
                assert_eq!(
                    other.request_cancel().await.unwrap(),
                    CancelOutcome::NotFound
                );
            }
        }
        assert_eq!(
            runs.store.signals(&runs.job(id).await).await.unwrap().len(),
            2
        );
    }
    assert_eq!(order.request_cancel().await.unwrap(), CancelOutcome::Dead);
    assert_eq!(runs.queue.purge_dead(|_| true, 9).await.unwrap().changed, 2);
    assert_eq!(found().await, None);
    runs.assert_tidy(h).await;
}

/// The `_tx` methods see their transaction's writes, and take effect only if it commits.
// Guarantees: WC3
pub(super) async fn a_workflow_handle_joins_a_transaction<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(await_payment);
    let paid = runs.queue.workflow(runs.send(1).await);
    let cancelled = runs.queue.workflow(runs.send(2).await);
    runs.done(&worker, NOW).await;
    let new = runs.queue.workflow_by_key(KEY);
    for commits in [false, true] {
        let mut tx = runs.store.begin_tx().await.unwrap();
        assert_eq!(
            paid.signal_tx(&mut tx, PAID, &5).await.unwrap(),
            SignalOutcome::Live
        );
        assert_eq!(
            cancelled.request_cancel_tx(&mut tx).await.unwrap(),
            CancelOutcome::Requested
        );
        runs.queue
            .job(&3)
            .unique(KEY, OnConflict::Keep)
            .send_tx(&mut tx)
            .await
            .unwrap();
        assert!(new.get_tx(&mut tx).await.unwrap().is_some());
        assert_eq!(
            new.request_cancel_tx(&mut tx).await.unwrap(),
            CancelOutcome::Cancelled
        );
        assert_eq!(new.get_tx(&mut tx).await.unwrap(), None);
        if commits {
            tx.commit().await.unwrap();
        } else {
            tx.rollback().await.unwrap();
        }
        let drained = runs.drain(&worker, NOW).await;
        assert_eq!([drained.done, drained.cancelled], [u64::from(commits); 2]);
    }
    runs.assert_tidy(h).await;
}

/// After a requeue, a workflow gets the signal or cancellation that was sent while it was dead or
/// expired, even if its wait's deadline has passed.
// Guarantees: WC4, WC5
pub(super) async fn a_dead_workflow_keeps_what_it_is_sent<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(await_payment);
    for (has_begun, is_swept) in [(false, false), (false, true), (true, false), (true, true)] {
        let ids = runs.queue.each(&[1, 2]).expires(HOUR).send().await.unwrap();
        if has_begun {
            runs.done(&worker, NOW).await;
        }
        runs.clock.advance(2 * DAY);
        if is_swept {
            runs.queue.sweep_expired().await.unwrap();
        }
        assert_eq!(runs.pay(ids[0], 5).await, SignalOutcome::Dead);
        assert_eq!(runs.cancel(ids[1]).await, CancelOutcome::Dead);
        runs.queue.sweep_expired().await.unwrap();
        // A claim must not clean up what was stored for the dead jobs.
        runs.done(&worker, NOW).await;
        for id in ids {
            runs.requeue(id).await;
        }
        let drained = runs.drain(&worker, NOW).await;
        assert_eq!((drained.done, drained.cancelled), (1, 1));
    }
    assert_eq!(runs.log.all(), ["1 got Some(5)"; 4]);
    runs.assert_tidy(h).await;
}

/// A signal of the wrong type fails its wait on every attempt. Signals that a finished workflow
/// never received are counted.
// Guarantees: WC4
pub(super) async fn no_signal_is_dropped_silently<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(await_payment);
    let ids = runs.queue.each(&[1, 2]).send().await.unwrap();
    let first = runs.queue.workflow(ids[0]);
    let outcome = first.signal_untyped("paid", "five").await.unwrap();
    assert_eq!(outcome, SignalOutcome::Live);
    for id in ids.repeat(3) {
        runs.pay(id, 5).await;
    }
    let drained = runs.drain(&worker, HOUR).await;
    assert_eq!(
        (drained.dead, drained.done, drained.unconsumed_signals),
        (1, 1, 2)
    );
    assert!(errors(&drained).iter().all(|error| error.contains("paid")));
    assert_eq!(runs.log.all(), ["2 got Some(5)"]);
}

/// Invalid names, keys, values, retry policies and payloads are refused at the call.
// Guarantees: WC10
pub(super) async fn invalid_workflow_input_stores_nothing<H: Harness>(h: &H) {
    let runs = open(h).await;
    let order = runs.queue.workflow(runs.send(1).await);
    let before = records(&runs.store).await;
    let no_key = runs.queue.workflow_by_key("");
    for error in [
        error_of(order.signal(SignalName::new(""), &1).await),
        error_of(no_key.signal(PAID, &1).await),
        error_of(no_key.request_cancel().await),
        error_of(no_key.get().await),
    ] {
        assert!(matches!(error, Error::InvalidName { .. }), "{error}");
    }
    let large = crate::support::large_text(1 << 20);
    let error = error_of(order.signal(SignalName::new("paid"), &large).await);
    assert!(matches!(error, Error::PayloadTooLarge { .. }), "{error}");
    error_of(
        runs.queue
            .set_policy(Policy::default().free_group_on_wait())
            .await,
    );
    assert_same(&records(&runs.store).await, &before);

    let children = runs.children();
    let worker = runs.worker(async move |mut run, _, _| {
        for (name, retry) in [
            ("", HOURLY),
            ("a", StepRetry::attempts(0)),
            ("b", HOURLY.timeout(NOW)),
        ] {
            run.try_step(name, retry, async || Ok(()))
                .await
                .unwrap_err();
        }
        run.continue_with("not a number").await.unwrap_err();
        run.receive(SignalName::<i64>::new(""), DAY)
            .await
            .unwrap_err();
        run.call::<()>("c", children.job(&1).group(""), DAY)
            .await
            .unwrap_err();
        assert_eq!(order.steps().await?, []);
        Ok(())
    });
    assert_eq!(runs.done(&worker, NOW).await, 1);
    assert_eq!(records(&runs.store).await, []);
}

/// An engine without workflows refuses each such call with an error that names the feature.
// Guarantees: WC10
pub(super) async fn workflow_control_is_refused_if_the_engine_lacks_it<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    if runs.store.engine().has_runs() {
        return;
    }
    let order = runs.queue.workflow(runs.send(1).await);
    let before = records(&runs.store).await;
    for error in [
        error_of(order.get().await),
        error_of(order.signal(PAID, &1).await),
        error_of(order.request_cancel().await),
        error_of(
            runs.queue
                .set_policy(Policy::default().resume_priority(1))
                .await,
        ),
        error_of(runs.queue.set_policy(freeing_groups()).await),
    ] {
        runs.log.add(format!("{error:#}"));
    }
    assert_same(&records(&runs.store).await, &before);
    assert!(runs.listed(JobState::Cancelled).await.is_empty());
    let worker = runs.worker(async |mut run, _, log| {
        log.add(
            run.try_step("a", HOURLY, async || Ok(()))
                .await
                .unwrap_err()
                .message(),
        );
        log.add(run.continue_with(&2).await.unwrap_err().message());
        Ok(())
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 1);
    let log = runs.log.all();
    assert!(
        log.iter().all(|error| error.contains("has_runs")),
        "{log:?}"
    );
}
