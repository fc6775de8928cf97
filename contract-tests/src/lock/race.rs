use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::UNIX_EPOCH;

use futures::future::join_all;
use tokio::time::timeout;

use super::{held, refused};
use crate::Harness;
use crate::support::{eventually, race_with_commit, within};

/// Of many concurrent callers one gets the lock, and the others get `None`, not an error.
// Guarantees: E1, L4
pub(super) async fn one_of_many_concurrent_callers_gets_the_lock<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    for round in 0..5 {
        let asking = (0..16).map(|number: usize| {
            let (store, name) = (stores[number % 2].clone(), format!("door-{round}"));
            tokio::spawn(async move {
                let owner = format!("owner-{number}");
                let lock = store.try_lock(&name, &owner, 60).await;
                lock.expect("a loser gets a value").is_some()
            })
        });
        let won = within(h, join_all(asking)).await;
        let winners = won.into_iter().filter(|won| *won.as_ref().unwrap()).count();
        assert_eq!(
            winners, 1,
            "exactly one owner must get the lock in round {round}"
        );
    }
}

/// Owners in several processes never hold the lock at the same time, and tokens are never reused.
// Guarantees: L1, L4
pub(super) async fn holders_of_a_lock_never_overlap<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let holders = Arc::new(AtomicUsize::new(0));
    let owners = (0..6_usize).map(|number| {
        let (store, holders) = (stores[number % 2].clone(), Arc::clone(&holders));
        tokio::spawn(async move {
            let (owner, mut tokens) = (format!("owner-{number}"), Vec::new());
            while tokens.len() < 5 {
                let Some(lock) = store.try_lock("door", &owner, 100_000).await.unwrap() else {
                    tokio::task::yield_now().await;
                    continue;
                };
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "two hold the lock"
                );
                tokens.push(lock.token());
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                assert!(lock.release().await.unwrap());
            }
            tokens
        })
    });
    let tokens = within(h, join_all(owners))
        .await
        .into_iter()
        .map(Result::unwrap);
    let mut all = Vec::new();
    for tokens in tokens {
        assert!(
            tokens.is_sorted_by(|earlier, later| earlier < later),
            "an owner's fencing tokens must grow: {tokens:?}"
        );
        all.extend(tokens);
    }
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), 30, "each acquisition has a token of its own");
}

/// Once a transaction has asserted a lock, no other owner gets it before the commit, even if the
/// lease expires. `check_lock` must therefore lock the row.
// Guarantees: L6
pub(super) async fn an_asserted_lock_keeps_its_owner_until_the_commit<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let lock = held(&store, "a", 60).await;
    assert!(refused(&other, "b").await);
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.assert_lock(&lock).await.unwrap());
    h.advance(1000);
    let mut rival = pin!(eventually(h, || async {
        other.try_lock("door", "b", 60).await.unwrap()
    }));
    let early = timeout(h.quiet_period(), &mut rival).await;
    assert!(
        early.is_err(),
        "another owner took a lock that an open transaction had asserted"
    );
    tx.commit().await.unwrap();
    assert!(rival.await.token() > lock.token());
}

/// `assert_lock` checks the lock's current owner, not the one in the transaction's snapshot.
// Guarantees: L6
pub(super) async fn a_transaction_sees_that_its_lock_was_taken_over<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let (store, other) = (h.open().await, h.open().await);
    let lock = held(&store, "a", 60).await;
    let mut tx = store.begin_tx().await.unwrap();
    H::count_rows(tx.connection()).await.unwrap();
    assert!(held(&other, "a", 60).await.release().await.unwrap());
    held(&other, "b", 60).await;
    match tx.assert_lock(&lock).await {
        Ok(holds) => assert!(!holds, "a former owner asserted the lock"),
        Err(error) => assert!(
            error.is_transient(),
            "a conflict must be transient: {error:?}"
        ),
    }
}

/// If two owners both find a lock expired and have to wait for its row, at most one gets it.
// Guarantees: L1, L4
pub(super) async fn owners_that_wait_together_do_not_share_a_lock<H: Harness>(h: &H) {
    let (store, first, second) = (h.open().await, h.open().await, h.open().await);
    let lock = held(&store, "a", 60).await;
    let rivals = || async { tokio::join!(refused(&first, "b"), refused(&second, "c")) };
    assert_eq!(rivals().await, (true, true), "the lock is held");
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.assert_lock(&lock).await.unwrap());
    h.advance(1000);
    let refusals = race_with_commit(h, tx, rivals()).await;
    assert_ne!(refusals, (false, false), "both owners got the lock");
}

/// An owner that has to wait for a lock's row gets its whole lease, counted from the end of the wait.
// Guarantees: T2
pub(super) async fn a_lease_starts_after_waiting_for_an_asserted_lock<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let lock = held(&store, "a", 60).await;
    assert!(refused(&other, "b").await);
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.assert_lock(&lock).await.unwrap());
    h.advance(1000);
    let commit = async {
        tokio::time::sleep(h.quiet_period()).await;
        h.elapse(1).await;
        let now = store.now().await.unwrap();
        tx.commit().await.unwrap();
        i64::try_from(now.duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap()
    };
    let (was_refused, waited_until) = tokio::join!(refused(&other, "b"), commit);
    if !was_refused {
        let left = store.locks("", 1).await.unwrap()[0].expires_at - waited_until;
        assert!(
            left >= 60,
            "only {left} s of a 60 s lease were left after the wait"
        );
    }
}
