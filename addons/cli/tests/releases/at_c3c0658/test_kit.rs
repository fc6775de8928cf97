//! Frozen: an application's tests, written with the `testing` module of 0.1.4.

use alkstore::testing::{
    Clock, Effects, Explorer, Finding, assert_enqueued_tx, assert_published_tx, attempt,
    attempt_batch, progress_of, received, received_batch, refute_enqueued_tx,
};
use alkstore::worker::{Failure, StepRetry};
use alkstore::{BoxedEngine, BoxedStore, DAY, QueueOpts, Result, Store, TypedQueue};
use alkstore_sqlite::SqliteOptions;

async fn open(clock: &Clock) -> Result<BoxedStore> {
    let engine = SqliteOptions::new().clock(clock).open(":memory:").await?;
    Ok(Store::new(engine).boxed())
}

fn checkouts(store: &BoxedStore) -> Result<TypedQueue<BoxedEngine, i64>> {
    Ok(store.queue("checkouts", QueueOpts::default())?.typed())
}

#[test]
fn handler_arguments_need_no_store() -> Result<()> {
    let attempt = attempt(()).with_header("tenant", "ann");
    assert_eq!(attempt.job().headers.get("tenant"), Some("ann"));
    attempt.progress(&50)?;
    assert_eq!(progress_of(&attempt)?, Some(50));
    assert_eq!(attempt_batch((), 3)[2].id, 3);

    let event = received(()).with_offset(7).with_key("ann");
    assert_eq!((event.offset, event.key.as_deref()), (7, Some("ann")));
    assert_eq!(received_batch((), 3)[2].offset, 3);
    Ok(())
}

#[tokio::test]
async fn assertions_see_uncommitted_writes() -> Result<()> {
    let store = open(&Clock::stopped()).await?;
    let checkouts = checkouts(&store)?;
    let orders = store.stream("orders")?.typed::<i64>();
    let mut tx = store.begin_tx().await?;
    checkouts.job(&1).send_tx(&mut tx).await?;
    orders.event(&2).send_tx(&mut tx).await?;
    assert_enqueued_tx(&mut tx, &checkouts, |order| *order == 1).await;
    refute_enqueued_tx(&mut tx, &checkouts, |order| *order == 2).await;
    assert_published_tx(&mut tx, "orders", |order: &i64| *order == 2).await;
    tx.rollback().await
}

#[tokio::test]
async fn a_card_is_charged_once_despite_crashes() -> Result<(), Finding> {
    let explored = Explorer::new().lasting(DAY).explore(
        async |clock, effects: Effects| {
            let store = open(&clock).await?;
            checkouts(&store)?.job(&250).send().await?;
            Ok((store, effects))
        },
        |store, effects| {
            let worker = store.worker("shop", effects.clone());
            Ok(worker.handle(checkouts(store)?.slots(1), async |run, _| {
                let charge = run.try_step("charge", StepRetry::attempts(3), async || {
                    Ok(run.state.record("charge", &run.step_key("charge")).await?)
                });
                charge.await?.map(drop).map_err(Failure::permanent)
            }))
        },
        async |_, effects| {
            assert_eq!(effects.count("charge"), 1);
            Ok(())
        },
    );
    assert!(explored.await?.trials.len() > 1);
    Ok(())
}
