//! Checks that batched calls get the same results as unbatched ones, and never hang.

mod combined;
mod ledger;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::{join, join_all, poll_immediate};
use rstest::rstest;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, timeout};

use super::execute::release_undelivered;
use super::lanes::{EXCLUSIVE_PERIOD, MAX_BYTES, Outcome};
use super::{CHECK_INTERVAL, MAX_BYTES_PER_CALL, batched};
use crate::engine::{BatchError, ClaimRequest, Write, Written};
use crate::error::{Error, Result};
use ledger::{Entry, Ledger, Plan};

fn runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().build().expect("a runtime")
}

/// Starts calls while the ledger is locked, so that they wait.
async fn waiting<T>(
    calls: Vec<impl Future<Output = T>>,
) -> Vec<std::pin::Pin<Box<impl Future<Output = T>>>> {
    let mut calls: Vec<_> = calls.into_iter().map(Box::pin).collect();
    for call in &mut calls {
        assert!(poll_immediate(call).await.is_none(), "it does not wait");
    }
    calls
}

/// Writes entries while another call holds the lane, so that they all join the next batch.
async fn write_together(ledger: &Ledger, names: std::ops::Range<u32>) -> Vec<Result<Vec<i64>>> {
    let held = ledger.hold().await;
    let alone = waiting(vec![ledger.write_one(1000)]).await;
    let together = waiting(names.map(|name| ledger.write_one(name)).collect()).await;
    drop(held);
    join(join_all(alone), join_all(together)).await.1
}

#[tokio::test]
async fn a_lone_call_of_an_inline_engine_is_done_at_its_first_poll() {
    let ledger = Ledger::new(Plan::inline());
    for name in 1..16 {
        let mut writing = Box::pin(ledger.write_one(name));
        let polled = poll_immediate(&mut writing).await;
        assert!(polled.is_some_and(|result| result.is_ok()));
    }
}

#[rstest]
#[case::inline(Plan::inline())]
#[case::on_tasks(Plan::on_tasks())]
#[tokio::test]
async fn a_future_that_is_not_polled_delays_others_by_tens_of_milliseconds(#[case] plan: Plan) {
    // Inline batches run on the background runtime, whose time can't be paused. A busy machine can
    // delay one try, but a wait for the wrong timer would delay all.
    let mut delays = Vec::new();
    for _ in 0..5 {
        let delay = delay_behind_unpolled_call(plan).await;
        if delay < EXCLUSIVE_PERIOD * 10 {
            return;
        }
        delays.push(delay);
    }
    panic!("every try was slow: {delays:?}");
}

async fn delay_behind_unpolled_call(plan: Plan) -> Duration {
    let ledger = Ledger::new(plan);
    let held = ledger.hold().await;
    let mut unpolled = waiting(vec![ledger.write_one(1)]).await;
    let others = waiting((2..6).map(|name| ledger.write_one(name)).collect()).await;
    drop(held);
    let begun = Instant::now();
    let others = timeout(Duration::from_secs(5), join_all(others)).await;
    assert!(others.expect("they go on").iter().all(Result::is_ok));
    let delay = begun.elapsed();
    // Later calls are not delayed either.
    for name in 6..20 {
        ledger.write_one(name).await.expect("done");
    }
    unpolled.pop().expect("one").await.expect("done as well");
    assert_eq!(ledger.applied().len(), 19);
    delay
}

#[test]
fn calls_finish_after_another_runtime_is_not_driven_any_more() {
    let one = runtime();
    let other = runtime();
    let ledger = Ledger::new(Plan::inline());
    let held = other.block_on(ledger.hold());
    let first = {
        let ledger = ledger.clone();
        one.spawn(async move { ledger.write_one(1).await })
    };
    one.block_on(tokio::task::yield_now());
    let second = {
        let ledger = ledger.clone();
        other.spawn(async move { ledger.write_one(2).await })
    };
    other.block_on(tokio::task::yield_now());
    drop(held);
    // The first call's runtime is not driven from here on.
    let done = other.block_on(async { timeout(Duration::from_secs(5), second).await });
    done.expect("in time").expect("no panic").expect("done");
    other.block_on(ledger.write_one(3)).expect("done");
    one.block_on(first).expect("no panic").expect("done");
}

#[rstest]
#[case::inline(Plan::inline())]
#[case::on_tasks(Plan::on_tasks())]
fn calls_finish_after_another_runtime_ends(#[case] plan: Plan) {
    let ledger = Ledger::new(plan);
    let name = Arc::new(AtomicU32::new(0));
    let next = move || name.fetch_add(1, Ordering::Relaxed);
    std::thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| {
                for round in 0..100 {
                    let ends = runtime();
                    let other = ledger.clone();
                    let own = next.clone();
                    ends.spawn(async move {
                        loop {
                            other.write_one(own()).await.ok();
                            tokio::task::yield_now().await;
                        }
                    });
                    for _ in 0..round % 4 {
                        let call = async {
                            timeout(Duration::from_secs(5), ledger.write_one(next())).await
                        };
                        ends.block_on(call).expect("in time").expect("done");
                    }
                }
            });
        }
    });
}

#[rstest]
#[case::inline(Plan::inline())]
#[case::on_tasks(Plan::on_tasks())]
#[tokio::test]
async fn closing_ends_all_waiting_calls(#[case] plan: Plan) {
    let ledger = Ledger::new(plan);
    let _held = ledger.hold().await;
    // The first call may already have left its lane and be waiting in the engine.
    let mut calls = waiting((0..5).map(|name| ledger.write_one(name)).collect()).await;
    drop(calls.remove(0));
    ledger.lanes().close();
    for result in timeout(CHECK_INTERVAL, join_all(calls))
        .await
        .expect("at once")
    {
        assert!(!result.expect_err("closed").is_transient());
    }
    ledger.write_one(9).await.expect_err("closed");
}

#[rstest]
#[case::inline(Plan::inline())]
#[case::on_tasks(Plan::on_tasks())]
#[tokio::test(start_paused = true)]
async fn each_call_ends_at_its_own_deadline(#[case] plan: Plan) {
    let ledger = Ledger::new(plan);
    let limit = ledger.plan().timeout;
    let _held = ledger.hold().await;
    let call = async |start: u32| {
        tokio::time::sleep(Duration::from_millis(u64::from(start))).await;
        let begun = Instant::now();
        ledger.write_one(start).await.expect_err("held");
        begun.elapsed()
    };
    for took in join_all([0, 100, 200, 300, 400].map(call)).await {
        assert!(
            took >= limit && took < limit + CHECK_INTERVAL * 10,
            "{took:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_batch_is_retried_until_the_deadline() {
    let ledger = Ledger::new(Plan::on_tasks());
    ledger.answer(5, || {
        BatchError::Blocked(Error::transient("blocked", "by a test"))
    });
    let all = write_together(&ledger, 0..5).await;
    assert!(all.iter().all(Result::is_ok));
    assert_eq!(ledger.commits(), 1 + 1, "the call before them has its own");
    ledger.answer(usize::MAX, || {
        BatchError::Blocked(Error::transient("blocked", "by a test"))
    });
    let mut blocked = write_together(&ledger, 9..10).await;
    let error = blocked.remove(0).expect_err("blocked");
    assert!(
        error.is_transient() && format!("{error:#}").contains("by a test"),
        "{error}"
    );
}

#[tokio::test]
async fn calls_that_wait_for_a_row_run_alone() {
    let ledger = Ledger::new(Plan::on_tasks());
    ledger.answer(1, || {
        BatchError::Contended(Error::transient("a row is held", "by a test"))
    });
    let all = write_together(&ledger, 0..5).await;
    assert!(all.iter().all(Result::is_ok));
    assert_eq!(ledger.alone(), 1 + 5);
}

#[tokio::test]
async fn a_failed_batch_fails_all_its_calls() {
    let ledger = Ledger::new(Plan::on_tasks());
    ledger.answer(1, || {
        BatchError::Failed(Error::transient("lost", "by a test"))
    });
    let all = write_together(&ledger, 0..5).await;
    assert!(all.iter().all(Result::is_err));
    assert_eq!((ledger.alone(), ledger.commits()), (1, 1));
}

#[rstest]
#[case::inline(Plan::inline())]
#[case::on_tasks(Plan::on_tasks())]
#[tokio::test]
async fn large_calls_run_alone_and_batches_are_bounded(#[case] plan: Plan) {
    let ledger = Ledger::new(plan);
    let held = ledger.hold().await;
    let large = Entry {
        bytes: MAX_BYTES_PER_CALL,
        ..Entry::good(0)
    };
    let entries: Vec<_> = (0..40).map(|name| [Entry { name, ..large }]).collect();
    let calls = waiting(entries.iter().map(|entry| ledger.write(entry)).collect()).await;
    let larger = Entry {
        name: 99,
        bytes: MAX_BYTES_PER_CALL + 1,
        ..large
    };
    let alone = ledger.alone();
    let mut larger = pin!(ledger.write(std::slice::from_ref(&larger)));
    assert!(poll_immediate(&mut larger).await.is_none());
    drop(held);
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    larger.await.expect("done");
    assert!(ledger.alone() > alone);
    assert!(ledger.largest() <= MAX_BYTES, "{}", ledger.largest());
}

#[rstest]
#[case::before_the_batch(false)]
#[case::in_the_batch(true)]
#[tokio::test]
async fn jobs_claimed_for_a_dropped_call_are_released(#[case] begun: bool) {
    let ledger = Ledger::new(Plan::on_tasks());
    let held = ledger.hold().await;
    let request = ClaimRequest {
        queue: "q",
        worker: "w",
        limit: 1,
    };
    let claim = async || {
        let alone = async { Err(Error::database("not alone", "in this test")) };
        let requests = [request];
        batched(
            ledger.lanes(),
            &ledger,
            &requests,
            |request| Write::Claim(request.into()),
            alone,
            |written| written,
        )
        .await
    };
    let mut dropped = Box::pin(claim());
    assert!(poll_immediate(&mut dropped).await.is_none());
    if begun {
        ledger.pause_after_begin();
        drop(held);
        tokio::select! {
            _ = &mut dropped => panic!("it does not pause"),
            () = ledger.paused() => {}
        }
        drop(dropped);
        ledger.go_on();
    } else {
        drop(dropped);
        drop(held);
    }
    let claimed = claim().await.expect("claimed");
    assert!(matches!(&claimed[..], [Written::Claimed(jobs)] if jobs.len() == 1));
    assert_eq!(ledger.released(), usize::from(begun));
}

#[test]
fn jobs_of_an_outcome_that_is_never_read_are_released() {
    let runtime = runtime();
    let ledger = Ledger::new(Plan::on_tasks());
    runtime.block_on(async {
        let alone = async { Err(Error::database("not alone", "in this test")) };
        let requests = [ClaimRequest {
            queue: "q",
            worker: "w",
            limit: 1,
        }];
        let lanes = Arc::clone(ledger.lanes());
        let mut claiming = Box::pin(batched(
            &lanes,
            &ledger,
            &requests,
            |request| Write::Claim(request.into()),
            alone,
            drop,
        ));
        // It waits for its lane, and then leads a batch on a task.
        let held = ledger.hold().await;
        let mut first = waiting(vec![ledger.write_one(1)]).await;
        assert!(poll_immediate(&mut claiming).await.is_none());
        drop(held);
        first.remove(0).await.expect("done");
        for _ in 0..2 {
            assert!(poll_immediate(&mut claiming).await.is_none());
        }
        while ledger.commits() == 1 {
            tokio::task::yield_now().await;
        }
        tokio::task::yield_now().await;
        drop(claiming);
        while ledger.released() == 0 {
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn jobs_are_released_after_the_runtime_of_a_dropped_call_has_ended() {
    let ledger = Ledger::new(Plan::inline());
    let ending = runtime();
    let held = ending.block_on(ledger.hold());
    ending.block_on(async {
        let claimed = Written::Claimed(vec![ledger::claimed()]);
        let outcome = Outcome::Done(Ok([claimed].into()));
        release_undelivered(ledger.lanes(), &ledger, [outcome]);
    });
    drop(ending);
    assert_eq!(ledger.released(), 0);
    drop(held);
    let begun = Instant::now();
    while ledger.released() == 0 && begun.elapsed() < Duration::from_secs(10) {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(ledger.released(), 1);
}
