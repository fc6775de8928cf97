//! Tests that the writer lock is fair and that unpolled futures can't block it.

use std::cell::RefCell;

use futures::future::{join_all, poll_immediate};

use super::*;

fn new_lock() -> Arc<WriterLock> {
    Arc::new(WriterLock::new(Writer::default()))
}

async fn locked(lock: &Arc<WriterLock>) -> WriterGuard {
    lock.lock(Priority::Normal).await.expect("the lock is open")
}

/// Repeats `scenario` until it finishes within [`STALL_TIMEOUT`]. If a busy machine suspends the
/// test for longer, the lock rightly lets writers overtake each other.
async fn without_stall<T>(scenario: impl AsyncFn() -> T) -> T {
    for _ in 0..1000 {
        let started = Instant::now();
        let result = scenario().await;
        if started.elapsed() < STALL_TIMEOUT {
            return result;
        }
    }
    panic!("every try stalled");
}

#[tokio::test]
async fn a_waiter_that_is_not_polled_delays_others_only_once() {
    let lock = new_lock();
    let first = locked(&lock).await;
    let mut unpolled = Box::pin(lock.lock(Priority::Normal));
    assert!(poll_immediate(&mut unpolled).await.is_none());
    drop(first);
    let next = {
        let lock = Arc::clone(&lock);
        tokio::spawn(async move { drop(locked(&lock).await) })
    };
    // Count short sleeps instead of measuring the time, so that a stalled machine uses up only one.
    let mut sleeps = 0;
    while !next.is_finished() {
        sleeps += 1;
        assert!(sleeps < 100, "the next writer is still waiting");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    next.await.expect("no panic");
    for _ in 0..3 {
        assert!(lock.try_lock().is_some(), "it is not waited for again");
    }
    unpolled.await.expect("it takes the lock when it is polled");
}

#[tokio::test]
async fn the_longest_waiter_is_first() {
    assert_eq!(without_stall(order).await, [0, 1, 2, 3, 4]);
}

/// Returns the order in which five waiters take the lock when they are polled in reverse.
async fn order() -> Vec<i32> {
    let lock = new_lock();
    let first = locked(&lock).await;
    let order = RefCell::new(Vec::new());
    let lock = &lock;
    let taken = &order;
    let mut waiting: Vec<_> = (0..5)
        .map(|number| {
            Box::pin(async move {
                let guard = locked(lock).await;
                taken.borrow_mut().push(number);
                drop(guard);
            })
        })
        .collect();
    for call in &mut waiting {
        assert!(poll_immediate(call).await.is_none());
    }
    waiting.reverse();
    drop(first);
    join_all(waiting).await;
    order.into_inner()
}

#[tokio::test]
async fn a_woken_waiter_that_is_dropped_wakes_the_next() {
    let lock = new_lock();
    let first = locked(&lock).await;
    let mut woken = Box::pin(lock.lock(Priority::Normal));
    let mut next = Box::pin(lock.lock(Priority::Normal));
    assert!(poll_immediate(&mut woken).await.is_none());
    assert!(poll_immediate(&mut next).await.is_none());
    drop(first);
    drop(woken);
    let next = poll_immediate(&mut next).await;
    next.expect("it is woken").expect("the lock is open");
    assert!(lock.state().waiters.is_empty());
}

#[tokio::test]
async fn closing_ends_all_waits_and_takes_the_lock_last() {
    let lock = new_lock();
    let first = locked(&lock).await;
    let mut waiting: Vec<_> = (0..3)
        .map(|_| Box::pin(lock.lock(Priority::Normal)))
        .collect();
    for call in &mut waiting {
        assert!(poll_immediate(call).await.is_none());
    }
    let blocked = {
        let lock = Arc::clone(&lock);
        thread::spawn(move || lock.lock_blocking().is_err())
    };
    while lock.state().waiters.len() < 4 {
        thread::yield_now();
    }
    let mut closing = Box::pin(lock.close());
    assert!(poll_immediate(&mut closing).await.is_none());
    for ended in join_all(waiting).await {
        assert!(ended.is_err());
    }
    assert!(blocked.join().expect("no panic"));
    drop(first);
    drop(closing.await.expect("the closing call takes it"));
    assert!(lock.try_lock().is_none());
    assert!(lock.lock(Priority::Normal).await.is_err());
    assert!(lock.lock_blocking().is_err());
}

#[tokio::test]
async fn a_thread_can_wait() {
    let lock = new_lock();
    let first = locked(&lock).await;
    let thread = {
        let lock = Arc::clone(&lock);
        thread::spawn(move || lock.lock_blocking().map(drop))
    };
    while lock.state().waiters.is_empty() {
        thread::yield_now();
    }
    assert!(!thread.is_finished());
    drop(first);
    thread.join().expect("no panic").expect("it takes the lock");
    assert!(lock.try_lock().is_some());
}

#[tokio::test]
async fn an_unpolled_commit_delays_others_only_briefly() {
    let (lock, ending, was_held) = without_stall(async || {
        let lock = new_lock();
        let ending = locked(&lock).await;
        ending.set_open();
        ending.set_ending();
        let was_held = lock.try_lock().is_none();
        (lock, ending, was_held)
    })
    .await;
    assert!(was_held, "the lock was taken before the stall timeout");
    let next = locked(&lock).await;
    assert!(!lock.is_held_by_tx(), "a write holds it");
    drop(ending);
    assert!(lock.try_lock().is_none(), "the next one still has the lock");
    drop(next);
    assert!(lock.try_lock().is_some());
}

#[tokio::test(start_paused = true)]
async fn thousands_of_waiters_are_rarely_polled() {
    let (lock, polls) = (new_lock(), std::cell::Cell::new(0));
    let _held = locked(&lock).await;
    let mut waiters = futures::stream::FuturesUnordered::from_iter((0..3000).map(|_| async {
        let mut waiting = std::pin::pin!(locked(&lock));
        poll_fn(|cx| {
            polls.set(polls.get() + 1);
            waiting.as_mut().poll(cx)
        })
        .await
    }));
    let first = futures::StreamExt::next(&mut waiters);
    assert!(timeout(Duration::from_secs(10), first).await.is_err());
    assert!(polls.get() < 3000 * 40, "{} polls", polls.get());
}
