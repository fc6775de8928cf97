//! The close of a store right after a call was dropped.

use super::*;
use crate::support::DropPoint;

/// The lock of a dropped `with_lock` is free after the close, wherever the call was.
// Guarantees: S4
pub(super) async fn close_waits_for_a_dropped_lock<H: Harness>(h: &H) {
    let other = h.open().await;
    for point in [
        None,
        Some(DropPoint::AfterPolls(1)),
        Some(DropPoint::AfterWake(1)),
    ] {
        let (store, started) = (h.open().await, StopToken::new());
        store.ping().await.unwrap();
        let endless = store.run_locked("door", Duration::from_secs(600), async |_| {
            started.cancel();
            std::future::pending::<Result<()>>().await
        });
        tokio::select! {
            _ = point.unwrap_or(DropPoint::AfterPolls(usize::MAX)).run(endless) => {}
            () = started.cancelled() => {}
        }
        store.close().await;
        let lock = other.try_lock("door", "other", 600).await.unwrap();
        lock.expect("it is free").release().await.unwrap();
    }
}

/// The job of a dropped claim is pending after the close.
// Guarantees: S4
pub(super) async fn close_waits_for_a_dropped_claim<H: Harness>(h: &H) {
    let other = jobs(&h.open().await);
    for polls in 1..=3 {
        for point in [DropPoint::AfterPolls(polls), DropPoint::AfterWake(polls)] {
            let (store, id) = (h.open().await, put(&other, [1]).await[0]);
            assert!(
                store
                    .queue("empty", QueueOpts::default())
                    .unwrap()
                    .claim_one("w")
                    .await
                    .unwrap()
                    .is_none()
            );
            let is_dropped = point.run(jobs(&store).claim_one("w")).await.is_none();
            store.close().await;
            assert!(
                !is_dropped || job(&other, id).await.state == JobState::Pending,
                "`close` didn't release a claim that was dropped at {point:?}"
            );
            other.cancel(id).await.unwrap();
        }
    }
}

/// The jobs of a dropped worker are pending after the close, whether their handlers watch the token or not.
// Guarantees: S4
pub(super) async fn close_waits_for_a_dropped_worker<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, jobs(&h.open().await));
    let (ids, started) = (put(&other, 0..3).await, StopToken::new());
    let worker = store.worker("w", started.clone());
    let worker = worker.handle(jobs(&store).slots(2).__prefetch(1), async |attempt, n| {
        attempt.state.cancel();
        attempt.cancel.cancelled().await;
        if n == 1 {
            std::future::pending::<()>().await;
        }
        Err::<Done, _>("interrupted".into())
    });
    tokio::select! {
        ended = worker.abort_after(Duration::from_millis(50)).run(StopToken::new()) => panic!("{ended:?}"),
        () = started.cancelled() => {}
    }
    within(h, store.close()).await;
    for id in ids {
        let job = job(&other, id).await;
        assert_eq!((job.state, job.attempts), (JobState::Pending, 0));
    }
}

// Guarantees: K23
pub(super) async fn a_runtime_that_abandons_claims_causes_one_warning<H: Harness>(h: &H) {
    for (closes, warnings) in [(true, 0), (false, 1)] {
        let store = h.open().await;
        put(&jobs(&store), 0..2).await;
        let main = async move {
            let started = StopToken::new();
            let worker = store
                .worker("w", started.clone())
                .abort_after(Duration::ZERO);
            let worker = worker.handle(jobs(&store).slots(2), async |attempt, _| {
                attempt.state.cancel();
                std::future::pending::<()>().await;
                Ok(())
            });
            tokio::select! {
                ended = worker.run(StopToken::new()) => panic!("{ended:?}"),
                () = started.cancelled() => {}
            }
            if closes {
                store.close().await;
            }
        };
        let ((), logs) = within(h, crate::support::capture_logs(main)).await;
        assert_eq!(logs.count("the runtime ended"), warnings);
    }
}
