use std::panic::AssertUnwindSafe;
use std::time::Duration;

use alkstore::Error;
use futures::FutureExt;
use tokio::sync::Notify;

use super::*;
use crate::Harness;
use crate::support::{eventually, within};

/// Longer than a lease of one second can hold.
const PAST_THE_LEASE: Duration = Duration::from_millis(2100);

/// Each call is an owner of its own. The lock is free after a result, an error and a drop.
// Guarantees: L7
pub(super) async fn with_lock_runs_alone_and_releases_at_any_end<H: Harness>(h: &H) {
    let store = h.open().await;
    let token = || {
        store.run_locked("door", Duration::from_secs(60), async |lock| {
            Ok::<_, Error>(lock.token())
        })
    };
    let nested = store.run_locked("door", Duration::from_secs(60), async |_| token().await);
    assert_eq!(nested.await.unwrap(), Some(None));
    let failed = store.run_locked("door", Duration::from_secs(60), async |_| {
        Err::<(), _>(Error::Closed)
    });
    assert!(matches!(failed.await, Err(Error::Closed)));

    let started = Notify::new();
    let endless = store.run_locked("door", Duration::from_secs(60), async |_| {
        started.notify_one();
        std::future::pending::<Result<(), Error>>().await
    });
    tokio::select! {
        ended = endless => panic!("the lock was not free: {ended:?}"),
        () = started.notified() => {}
    }
    eventually(h, || async { token().await.unwrap() }).await;
}

/// If the body panics, the lock is released without waiting for its lease to expire.
// Guarantees: L7
pub(super) async fn with_lock_releases_after_a_panic<H: Harness>(h: &H) {
    let store = h.open().await;
    let call = store.run_locked("door", alkstore::HOUR, async |_| -> Result<(), Error> {
        panic!("on purpose, with the lock held")
    });
    assert!(AssertUnwindSafe(call).catch_unwind().await.is_err());
    eventually(h, || async {
        store.try_lock("door", "b", 60).await.unwrap()
    })
    .await;
}

/// The lease is renewed although the body is not polled.
// Guarantees: L7
pub(super) async fn with_lock_renews_while_its_body_blocks<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let kept = store.run_locked("door", Duration::from_secs(1), async |lock| {
        std::thread::sleep(PAST_THE_LEASE);
        Ok::<_, Error>(refused(&other, "b").await && !lock.lost.is_cancelled())
    });
    assert_eq!(kept.await.unwrap(), Some(true));
}

/// A transaction that asserts the lock and takes longer than the lease does not lose it.
// Guarantees: L7
pub(super) async fn with_lock_outlasts_a_transaction_of_its_body<H: Harness>(h: &H) {
    let store = h.open().await;
    let kept = store.run_locked("door", Duration::from_secs(1), async |lock| {
        let mut tx = store.begin_tx().await?;
        assert!(tx.assert_lock(lock).await?);
        tokio::time::sleep(PAST_THE_LEASE).await;
        assert!(tx.assert_lock(lock).await?);
        tx.commit().await?;
        Ok::<_, Error>((refused(&store, "b").await, lock.lost.is_cancelled()))
    });
    assert_eq!(kept.await.unwrap(), Some((true, false)));
}

/// The token is cancelled after another owner has taken over, whose lock the end of the body leaves alone.
// Guarantees: L7
pub(super) async fn with_lock_cancels_its_token_when_the_lock_is_lost<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let ran = store.run_locked("door", Duration::from_secs(1), async |lock| {
        while refused(&other, "b").await {
            h.advance(10);
        }
        within(h, lock.lost.cancelled()).await;
        Ok::<_, Error>(())
    });
    assert_eq!(ran.await.unwrap(), Some(()));
    assert!(refused(&store, "c").await);
}
