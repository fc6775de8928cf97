use alkstore::engine::Locks as _;

use super::*;
use crate::Harness;
use crate::support::{CENTURY, Clock, assert_invalid_argument, attempts, error_of};

/// `try_lock` returns `None` while another owner holds the lock, and the lock after its release.
// Guarantees: L1
pub(super) async fn a_lock_has_one_owner_until_it_is_released<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let lock = held(&store, "a", 60).await;
    assert_eq!(lock.name(), "door");
    assert!(refused(&store, "b").await);
    assert!(refused(&other, "b").await);
    assert!(lock.release().await.unwrap());
    let lock = held(&other, "b", 60).await;
    assert!(refused(&store, "a").await);
    assert!(lock.release().await.unwrap());
}

/// A lock is held up to and including the second of its deadline, and free one second later.
// Guarantees: T2, L1
pub(super) async fn a_lock_holds_through_its_deadline_and_lapses_after_it<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let clock = Clock::new(h, &store);
    for () in attempts() {
        let now = clock.now().await;
        let lock = held(&store, "a", 60).await;
        if !clock.shows(now).await {
            assert!(lock.release().await.unwrap());
            continue;
        }
        clock.advance_to(now + 60).await;
        let taken = other.try_lock("door", "b", 60).await.unwrap();
        let renewed = lock.renew(60).await.unwrap();
        if !clock.shows(now + 60).await {
            h.advance(1000);
            continue;
        }
        assert!(taken.is_none(), "the lock is held");
        assert!(renewed, "the lock is held");
        clock.advance_to(now + 121).await;
        let renewed = lock.renew(60).await.unwrap();
        let taken = other.try_lock("door", "b", 60).await.unwrap();
        if !clock.shows(now + 121).await {
            h.advance(1000);
            continue;
        }
        assert!(!renewed, "the lock has lapsed");
        assert!(taken.is_some(), "the lock is free");
        return;
    }
}

/// A renewal sets the deadline to the current time plus the time to live, be that later or sooner
/// than before.
// Guarantees: L1
pub(super) async fn renew_counts_from_now<H: Harness>(h: &H) {
    let store = h.open().await;
    let lock = held(&store, "a", 1000).await;
    h.advance(900);
    assert!(lock.renew(1000).await.unwrap());
    h.advance(900);
    assert!(refused(&store, "b").await);
    assert!(lock.renew(10).await.unwrap());
    assert!(refused(&store, "b").await);
    // If the renewal had extended the old deadline, the lock would still be held.
    h.advance(12);
    assert!(!lock.renew(10).await.unwrap());
    held(&store, "b", 10).await;
}

/// A renewal succeeds even if the deadline stays the same, so an engine must count matched rows,
/// not changed rows.
// Guarantees: L1, L3
pub(super) async fn a_lock_can_be_renewed_within_the_same_second<H: Harness>(h: &H) {
    let store = h.open().await;
    // A saturated deadline stays the same even if the clock ticks.
    for ttl in [60, i64::MAX] {
        let lock = held(&store, "a", ttl).await;
        assert!(
            lock.renew(ttl).await.unwrap(),
            "`renew_lock` returned false"
        );
        let resumed = store.engine().resume_lock("door", lock.token(), ttl).await;
        assert!(resumed.unwrap(), "`resume_lock` returned false");
        assert!(lock.release().await.unwrap());
    }
}

/// After its deadline a lock cannot be renewed or released, even if it was not acquired again.
// Guarantees: L1
pub(super) async fn a_lapsed_lock_cannot_be_renewed_or_released<H: Harness>(h: &H) {
    let store = h.open().await;
    let lock = held(&store, "a", 60).await;
    h.advance(62);
    assert!(!lock.renew(60).await.unwrap());
    assert!(!lock.release().await.unwrap());
    let next = held(&store, "b", 60).await;
    assert!(next.release().await.unwrap());
}

/// An owner that calls `try_lock` again while it holds the lock gets the same token and the same
/// deadline.
// Guarantees: L2
pub(super) async fn an_owner_that_locks_again_gets_the_same_lock<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let lock = held(&store, "a", 1000).await;
    h.advance(500);
    let longer = held(&store, "a", 100_000).await;
    let shorter = held(&other, "a", 1).await;
    assert_eq!(
        (longer.token(), shorter.token()),
        (lock.token(), lock.token())
    );
    h.advance(400);
    assert!(
        refused(&other, "b").await,
        "asking for less does not shorten"
    );
    h.advance(102);
    assert!(!longer.renew(60).await.unwrap());
    let next = held(&other, "b", 60).await;
    assert!(next.token() > lock.token());
}

/// A time to live below one second is an invalid argument, and nothing changes.
// Guarantees: T6
pub(super) async fn a_ttl_below_one_second_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    for ttl in [0, -1, i64::MIN] {
        assert_invalid_argument(
            &error_of(store.try_lock("door", "a", ttl).await),
            "ttl",
            ttl,
        );
        let lock = held(&store, "b", 60).await;
        assert_invalid_argument(&error_of(lock.renew(ttl).await), "ttl", ttl);
        assert!(refused(&store, "a").await, "the lock is still held");
        assert!(lock.release().await.unwrap());
    }
}

/// A time to live of `i64::MAX` saturates: the lock never lapses.
// Guarantees: T4
pub(super) async fn the_greatest_ttl_saturates<H: Harness>(h: &H) {
    let store = h.open().await;
    let lock = held(&store, "a", i64::MAX).await;
    h.advance(CENTURY);
    assert!(refused(&store, "b").await);
    assert!(lock.renew(60).await.unwrap());
    assert!(lock.renew(i64::MAX).await.unwrap());
    h.advance(CENTURY);
    assert!(refused(&store, "b").await);
    assert!(lock.release().await.unwrap());
}

/// After the clock is set back, a lock holds for its last `ttl` from the first call of another owner.
// Guarantees: T7
pub(super) async fn a_lock_of_a_clock_ahead_lapses_after_its_ttl<H: Harness>(h: &H) {
    let store = h.open().await;
    // A new lock, one that replaces a lapsed one, and a renewed one.
    for ttl in [600, 600, 100] {
        h.advance(8 * 3600);
        let lock = held(&store, "a", ttl).await;
        assert!(ttl == 600 || lock.renew(600).await.unwrap());
        h.advance(-8 * 3600);
        assert!(refused(&store, "b").await);
        h.advance(500);
        assert!(refused(&store, "b").await);
        h.advance(101);
        assert!(held(&store, "b", 60).await.token() > lock.token());
    }
}
