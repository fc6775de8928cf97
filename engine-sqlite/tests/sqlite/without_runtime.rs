//! Reads on threads that have no runtime.

use std::sync::Barrier;
use std::task::{Context, Poll, Waker};
use std::thread;

use alkstore::Result;
use alkstore_sqlite::SqliteOptions;

use crate::support::Files;

/// If reads were shared, two would run, and the other threads would wait on a timer.
const THREADS: usize = 6;
const ROUNDS: usize = 200;

pub(crate) fn poll_until_ready<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        match future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
        {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::yield_now(),
        }
    }
}

#[rstest::rstest]
#[tokio::test(flavor = "multi_thread")]
async fn new_subscriptions_read_the_same_page_at_once(
    #[values(1, THREADS)] readers: usize,
) -> Result<()> {
    let files = Files::new();
    let store = files.open_with(SqliteOptions::new().readers(readers)).await;
    let stream = store.stream("s")?;
    // A large event makes the reads overlap.
    stream.publish(&"x".repeat(500_000)).await?;
    for _ in 0..ROUNDS {
        let mut receivers = Vec::new();
        for _ in 0..THREADS {
            receivers.push(stream.subscribe("c").await?);
        }
        let start = &Barrier::new(THREADS);
        thread::scope(|scope| {
            for receiver in &mut receivers {
                scope.spawn(move || {
                    start.wait();
                    let event = poll_until_ready(receiver.try_recv()).expect("read");
                    assert_eq!(event.expect("an event").offset, 1);
                });
            }
        });
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_reads_on_a_runtime_without_timers() -> Result<()> {
    let files = Files::new();
    let stream = files.open_with(SqliteOptions::new()).await.stream("s")?;
    stream.publish(&1).await?;
    let mut receiver = stream.subscribe("c").await?;
    let reader = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(receiver.try_recv())
    });
    assert!(reader.join().expect("no panic")?.is_some());
    Ok(())
}
