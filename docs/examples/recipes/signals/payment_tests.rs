//! Every payment ships or is refunded, once.

use std::collections::BTreeSet;

use alkstore::testing::{Clock, Effects};
use alkstore::worker::{Failure, Worker};
use alkstore::{
    DAY, HOUR, JobState, MINUTE, OnConflict, Policy, QueueDef, SECOND, StopToken, Store,
};

use super::payment::{ORDERS, REFUNDS, SETTLEMENTS, Shop, TABLE, checkout, take_payment};
use super::{Api, Database, Db, explorer, sqlx};
use crate::recipes::signals::processes::{as_worker, kill_workers_during};
use crate::recipes::strict::{assert_none_refused, restart_from_each_step};

const WEBHOOKS: QueueDef<String> = QueueDef::new("webhooks");

async fn open(database: &Database, clock: &Clock, effects: Effects) -> Result<Shop, Failure> {
    let shop = Shop {
        store: database.reset(clock).await?,
        api: Api::new(effects),
    };
    let keep = Policy::default().keep_done(1000 * DAY);
    shop.store.queue_of(ORDERS).set_policy(keep).await?;
    shop.store.queue_of(REFUNDS).set_policy(keep).await?;
    Ok(shop)
}

fn worker(shop: &Shop) -> Worker<Db, Shop> {
    shop.worker()
        .handle(shop.store.queue_of(ORDERS).slots(4), checkout)
}

/// Places an order that dies within a minute if it keeps failing.
async fn place(shop: &Shop, order: &str) -> Result<i64, Failure> {
    place_in(ORDERS.max_attempts(3), shop, order).await
}

async fn place_in(queue: QueueDef<String>, shop: &Shop, order: &str) -> Result<i64, Failure> {
    let (orders, payload) = (shop.store.queue_of(queue), order.to_owned());
    Ok(orders
        .job(&payload)
        .unique(order, OnConflict::Keep)
        .send()
        .await?
        .id)
}

/// The provider's idempotency would hide a second job, until it forgets the key.
async fn assert_one_job_per_refund(shop: &Shop) -> Result<(), Failure> {
    let queue = shop.store.queue_of(REFUNDS);
    let mut page = queue.jobs(JobState::Done, None, 500).await?;
    let mut jobs = page.jobs.len();
    while page.next.is_some() {
        page = queue.jobs(JobState::Done, page.next, 500).await?;
        jobs += page.jobs.len();
    }
    let requests = shop.api.requests();
    let refunds = requests.iter().filter(|path| path.starts_with("/refund/"));
    assert_eq!(jobs, refunds.count());
    Ok(())
}

async fn explore(
    set_up: impl AsyncFn(&mut Shop) -> Result<(), Failure>,
    expected: &str,
) -> Result<(), Failure> {
    let database = Database::with_tables(TABLE).await?;
    let explored = explorer().explore(
        async |clock, effects| {
            let mut shop = open(&database, &clock, effects).await?;
            set_up(&mut shop).await?;
            Ok((shop.store.clone(), shop))
        },
        |store, shop| {
            let shop = Shop {
                store: store.clone(),
                ..shop.clone()
            };
            // Like a provider, this job repeats the webhook until it gets a response.
            let webhooks = shop.store.queue_of(WEBHOOKS).slots(1);
            Ok(worker(&shop).handle(webhooks, async |attempt, payment| {
                attempt.state.webhook("tea", payment).await
            }))
        },
        async |_, shop| {
            shop.api.assert_effects(&[expected]);
            assert_none_refused(&shop.store, "orders").await?;
            assert_one_job_per_refund(shop).await
        },
    );
    Ok(explored.await.map(drop)?)
}

#[tokio::test]
async fn a_paid_order_ships_despite_any_crash() -> Result<(), Failure> {
    let set_up = async |shop: &mut Shop| {
        place(shop, "tea").await?;
        shop.store
            .queue_of(WEBHOOKS)
            .job(&"a".to_owned())
            .delay(HOUR)
            .send()
            .await?;
        Ok(())
    };
    explore(set_up, "/ship/tea").await
}

#[tokio::test]
async fn a_failed_order_is_refunded_despite_any_crash() -> Result<(), Failure> {
    let set_up = async |shop: &mut Shop| {
        shop.api.refused = Some("/ship/tea");
        place(shop, "tea").await?;
        shop.webhook("tea", "a".into()).await
    };
    explore(set_up, "/refund/a").await
}

#[tokio::test]
async fn a_payment_without_an_order_is_refunded_despite_any_crash() -> Result<(), Failure> {
    explore(
        async |shop| shop.webhook("tea", "a".into()).await,
        "/refund/a",
    )
    .await
}

#[tokio::test]
async fn no_restart_of_an_order_is_refused() -> Result<(), Failure> {
    let database = Database::with_tables(TABLE).await?;
    let set_up = async |clock, effects| {
        let shop = open(&database, &clock, effects).await?;
        place(&shop, "tea").await?;
        shop.webhook("tea", "a".into()).await?;
        Ok((shop.store.clone(), shop))
    };
    let start = |store: &Store<Db>, shop: &Shop| {
        Ok(worker(&Shop {
            store: store.clone(),
            ..shop.clone()
        }))
    };
    Ok(restart_from_each_step("orders", set_up, start).await?)
}

#[tokio::test]
async fn only_payments_that_did_not_ship_are_refunded() -> Result<(), Failure> {
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::stopped());
    let shop = open(&database, &clock, Effects::default()).await?;
    place(&shop, "tea").await?;
    for payment in ["first", "first", "second"] {
        shop.webhook("tea", payment.into()).await?;
    }
    worker(&shop).drain_for(&clock, DAY).await?;

    // This order reuses the key, and is dead until its payment has been settled.
    let id = place(&shop, "tea").await?;
    shop.webhook("tea", "third".into()).await?;
    let orders = shop.store.queue_of(ORDERS);
    let broken = shop
        .worker()
        .handle(orders.slots(1), async |_, _| Err::<(), _>("a bug".into()));
    broken.drain_for(&clock, DAY).await?;
    orders.requeue(id).await?.expect("a dead order");
    worker(&shop).drain_for(&clock, DAY).await?;

    shop.api
        .assert_effects(&["/ship/tea", "/refund/second", "/refund/third"]);
    assert_none_refused(&shop.store, "orders").await?;
    assert_one_job_per_refund(&shop).await
}

#[tokio::test]
async fn a_signal_without_its_webhook_waits_for_the_replay() -> Result<(), Failure> {
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::stopped());
    let shop = open(&database, &clock, Effects::default()).await?;
    let orders = shop.store.queue_of(ORDERS);
    let (tea, jam) = (place(&shop, "tea").await?, place(&shop, "jam").await?);
    // The operator also sends the payment to the wrong order.
    for id in [tea, jam] {
        orders.workflow(id).signal_untyped("paid", "a").await?;
    }
    worker(&shop).drain_for(&clock, HOUR).await?;
    let error = orders
        .workflow(tea)
        .get()
        .await?
        .and_then(|job| job.last_error)
        .expect("an error");
    assert!(error.contains("replay its webhook"), "{error}");

    shop.webhook("tea", "a".into()).await?;
    for id in [jam, tea] {
        orders.requeue(id).await?;
        worker(&shop).drain_now().await?;
    }
    worker(&shop).drain_for(&clock, DAY).await?;
    shop.api.assert_effects(&["/ship/tea"]);
    Ok(())
}

#[tokio::test]
async fn paused_orders_keep_their_payments() -> Result<(), Failure> {
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::stopped());
    let shop = open(&database, &clock, Effects::default()).await?;
    let orders = shop.store.queue_of(ORDERS);
    // An earlier order with the same key has taken a payment.
    place(&shop, "tea").await?;
    shop.webhook("tea", "a".into()).await?;
    worker(&shop).drain_now().await?;

    orders.pause().await?;
    for (order, payment) in [("tea", "b"), ("jam", "c")] {
        place(&shop, order).await?;
        shop.webhook(order, payment.into()).await?;
    }
    worker(&shop).drain_for(&clock, 2 * HOUR).await?;
    assert_eq!(shop.api.requests(), ["/ship/tea"]);

    orders.workflow_by_key("jam").request_cancel().await?;
    orders.resume().await?;
    worker(&shop).drain_for(&clock, DAY).await?;
    assert_eq!(shop.api.requests(), ["/ship/tea", "/ship/tea", "/refund/c"]);
    Ok(())
}

#[tokio::test]
async fn a_restart_from_paid_keeps_the_payment() -> Result<(), Failure> {
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::stopped());
    let shop = open(&database, &clock, Effects::default()).await?;
    let orders = shop.store.queue_of(ORDERS);
    let id = place(&shop, "tea").await?;
    for payment in ["a", "duplicate"] {
        shop.webhook("tea", payment.into()).await?;
    }
    let broken = shop.worker().handle(orders.slots(1), async |mut run, _| {
        take_payment(&mut run).await?;
        run.sleep("packing", DAY).await?;
        Err::<(), _>("a bug".into())
    });
    // The duplicate's refund doesn't wait for the order to end.
    broken.drain_for(&clock, 2 * HOUR).await?;
    shop.api.assert_effects(&["/refund/duplicate"]);
    broken.drain_for(&clock, 2 * DAY).await?;

    orders
        .workflow(id)
        .plan_restart("paid")
        .await??
        .accept_risks()
        .run()
        .await??;
    worker(&shop).drain_for(&clock, DAY).await?;
    shop.api.assert_effects(&["/refund/duplicate", "/ship/tea"]);
    Ok(())
}

#[tokio::test]
async fn payments_from_before_the_order_column_are_taken_or_refunded() -> Result<(), Failure> {
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::stopped());
    let shop = open(&database, &clock, Effects::default()).await?;
    place(&shop, "tea").await?;
    for payment in ["a", "b"] {
        shop.webhook("tea", payment.into()).await?;
    }
    let mut tx = shop.store.begin_tx().await?;
    sqlx::query("UPDATE payments SET order_id = NULL")
        .execute(tx.connection())
        .await?;
    tx.commit().await?;
    worker(&shop).drain_for(&clock, DAY).await?;
    shop.api.assert_effects(&["/ship/tea", "/refund/b"]);
    Ok(())
}

#[tokio::test]
async fn killed_workers_ship_or_refund_every_payment_once() -> Result<(), Failure> {
    if let Some((url, api)) = as_worker() {
        let store = Store::open(&url).await?;
        worker(&Shop { store, api }).run(StopToken::new()).await?;
        return Ok(());
    }
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::new());
    let shop = open(&database, &clock, Effects::default()).await?;
    let (orders, settlements) = (
        shop.store.queue_of(ORDERS),
        shop.store.queue_of(SETTLEMENTS),
    );
    let mut placed = Vec::new();

    let traffic = async |round: usize| {
        // The short lease lets the surviving worker take over quickly.
        let id = place_in(ORDERS.lease(SECOND), &shop, &round.to_string()).await?;
        placed.push((id, BTreeSet::new()));
        for _ in 0..3 {
            let order = round.saturating_sub(fastrand::usize(..3));
            let (id, payments) = &mut placed[order];
            match fastrand::u8(..10) {
                0 => _ = orders.workflow(*id).request_cancel().await?,
                1 => _ = orders.cancel_running(*id).await?,
                2 => {
                    // Lets `settle` race with the workflows.
                    for job in settlements.jobs(JobState::Pending, None, 100).await?.jobs {
                        settlements.run_now(job.id).await?;
                    }
                }
                _ => {
                    // With two ids per order, webhooks repeat and some customers pay twice.
                    let payment = format!("{order}-{}", fastrand::u8(..2));
                    payments.insert(payment.clone());
                    shop.webhook(&order.to_string(), payment).await?;
                }
            }
        }
        Ok(())
    };
    kill_workers_during(module_path!(), &database.url(), &shop.api, traffic).await?;
    for _ in 0..3 {
        worker(&shop).drain_for(&clock, MINUTE).await?;
        clock.advance(2 * DAY);
    }

    let requests = shop.api.requests();
    let count = |path: String| requests.iter().filter(|other| **other == path).count();
    for (order, (_, payments)) in placed.iter().enumerate() {
        let kept = payments
            .iter()
            .filter(|id| count(format!("/refund/{id}")) == 0);
        let shipped = count(format!("/ship/{order}"));
        assert!(shipped <= 1, "order {order} shipped twice");
        assert_eq!(kept.count(), shipped, "order {order}: {payments:?}");
    }
    assert_none_refused(&shop.store, "orders").await?;
    assert_one_job_per_refund(&shop).await
}
