use alkstore::worker::Failure;
use alkstore::{QueueOpts, Tx};

use super::*;
use crate::Harness;
use crate::support::count_rows;

/// `renew` and `release` affect their own acquisition only, even if the same owner holds the lock
/// again.
// Guarantees: L3
pub(super) async fn a_previous_holder_cannot_renew_or_release_the_lock<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    // The same owner after a restart also makes a new acquisition.
    for next in ["b", "a"] {
        let stale = held(&store, "a", 60).await;
        let doubled = held(&store, "a", 60).await;
        h.advance(62);
        let lock = held(&other, next, 60).await;
        assert!(
            !stale.renew(100_000).await.unwrap(),
            "a former owner renewed the new owner's lock"
        );
        assert!(
            !doubled.release().await.unwrap(),
            "a former owner released the new owner's lock"
        );
        assert!(refused(&store, "c").await);
        assert!(lock.renew(60).await.unwrap());
        h.advance(62);
        assert!(!stale.release().await.unwrap());
        let last = held(&store, "c", 60).await;
        assert!(last.release().await.unwrap());
    }
}

/// After a release every handle of the acquisition is without effect.
// Guarantees: L3
pub(super) async fn a_released_lock_cannot_be_renewed_or_released_again<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let lock = held(&store, "a", 60).await;
    let (second, third) = (held(&store, "a", 60).await, held(&other, "a", 60).await);
    assert!(lock.release().await.unwrap());
    assert!(!second.renew(60).await.unwrap());
    assert!(!second.release().await.unwrap());
    held(&other, "b", 60).await;
    assert!(!third.renew(60).await.unwrap());
    assert!(!third.release().await.unwrap());
    assert!(refused(&store, "a").await);
}

/// Each new acquisition has a greater token, after a release or a lapse and for any owner.
// Guarantees: L3
pub(super) async fn tokens_grow_with_each_acquisition<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut last = i64::MIN;
    for (store, owner, released) in [
        (&store, "a", true),
        (&store, "a", true),
        (&other, "b", true),
        (&store, "a", false),
        (&store, "a", false),
        (&other, "b", false),
        (&other, "a", true),
    ] {
        let lock = held(store, owner, 60).await;
        assert!(
            lock.token() > last,
            "the new fencing token {} must exceed the previous one, {last}",
            lock.token()
        );
        last = lock.token();
        match released {
            true => assert!(lock.release().await.unwrap()),
            false => h.advance(62),
        }
    }
}

/// Tokens continue to grow after a restart, for held and free locks.
// Guarantees: S3, L3
pub(super) async fn tokens_grow_across_a_restart<H: Harness>(h: &H) {
    let mut last = i64::MIN;
    for released in [true, false, true, true] {
        let store = h.open().await;
        let lock = held(&store, "a", 60).await;
        assert!(
            lock.token() > last,
            "the fencing token {} must exceed {last}, from before the restart",
            lock.token()
        );
        last = lock.token();
        match released {
            true => assert!(lock.release().await.unwrap()),
            false => h.advance(62),
        }
        store.close().await;
    }
}

/// A paused holder has a lower token than the next one, so that its late writes can be refused.
// Guarantees: L3
pub(super) async fn a_paused_holder_has_a_lower_token_than_the_next<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let paused = held(&store, "a", 60).await;
    h.advance(62);
    let next = held(&other, "b", 60).await;
    let fence = next.token();
    assert!(paused.token() < fence);
    assert!(!paused.renew(60).await.unwrap());
    // After the pause the owner does not get the lock while the next holder has it.
    assert!(refused(&store, "a").await);
    assert!(next.release().await.unwrap());
    assert!(held(&store, "a", 60).await.token() > fence);
}

/// A transaction can check that a lock is held. The former owner of a lock cannot commit guarded writes.
// Guarantees: L6
pub(super) async fn a_transaction_can_rely_on_a_lock<H: Harness>(h: &H) {
    let store = h.open().await;
    let check = async |lock: &Lock<H::Engine>| {
        let mut tx = store.begin_tx().await.unwrap();
        let holds = tx.assert_lock(lock).await.unwrap();
        assert_eq!(tx.assert_lock(lock).await.unwrap(), holds);
        let rows = H::count_rows(tx.connection()).await.unwrap();
        let key = rows.to_string();
        H::insert_row(tx.connection(), &key).await.unwrap();
        let refusal = tx.commit().await.err();
        assert_eq!(refusal.is_none(), holds, "only the owner may commit");
        assert!(!refusal.is_some_and(|error| error.is_transient()));
        assert_eq!(count_rows::<H>(&store).await, rows + i64::from(holds));
        holds
    };
    let first = held(&store, "a", 10).await;
    assert!(check(&first).await);
    assert!(
        first.renew(10).await.unwrap(),
        "the check leaves the lease as it is"
    );
    h.advance(12);
    assert!(!check(&first).await, "it has lapsed");
    let second = held(&store, "b", 10).await;
    assert!(!check(&first).await, "another owner has it");
    assert!(check(&second).await);
    let same = held(&store, "b", 10).await;
    assert!(second.release().await.unwrap());
    assert!(!check(&same).await, "it was released");
}

/// The worker commits these transactions, so a handler that ignores `false` must fail instead.
// Guarantees: L6
pub(super) async fn a_handler_cannot_commit_after_losing_its_lock<H: Harness>(h: &H) {
    let store = h.open().await;
    let lock = std::sync::Arc::new(held(&store, "a", 60).await);
    assert!(held(&store, "a", 60).await.release().await.unwrap());
    let write = async move |tx: &mut Tx<H::Engine>| {
        tx.assert_lock(&lock).await?;
        H::insert_row(tx.connection(), "guarded").await?;
        Ok::<_, Failure>(())
    };
    let [plain, steps] =
        ["plain", "steps"].map(|name| store.queue(name, QueueOpts::default()).unwrap().typed());
    let events = store.stream("events").unwrap().typed();
    plain.job(&()).send().await.unwrap();
    steps.job(&()).send().await.unwrap();
    events.event(&()).send().await.unwrap();
    let (in_job, in_consumer) = (write.clone(), write.clone());
    let worker = (store.worker("w", ()))
        .handle_tx(plain.slots(1), async move |tx, _, ()| in_job(tx).await)
        .handle_tx(events.consumer("c"), async move |tx, _, ()| {
            in_consumer(tx).await
        })
        .handle(steps.slots(1), async move |run, ()| {
            run.step_tx("write", write).await
        });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!(count_rows::<H>(&store).await, 0);
    for name in ["plain", "events", "steps"] {
        let failed = drained.failures.iter().find(|failed| failed.queue == name);
        let error = &failed.expect(name).error;
        assert!(error.contains("`assert_lock` returned `false`"), "{error}");
    }
}
