//! Each test runs four times: on SQLite and on Postgres, with a static and with a boxed store.
//!
//! Run them with `cargo test --workspace --test docs -- any_engine::`.

use std::sync::mpsc;

use alkstore::worker::Failure;
use alkstore::{Engine, HOUR, MINUTE};
use alkstore_examples::any_engine::{Service, migrate};
use alkstore_sql::query_as;
use alkstore_test::TestDb;

type TestResult = Result<(), Failure>;

async fn create_tables<E: Engine>(db: &TestDb<E>) -> TestResult {
    migrate(db.store()).await
}

#[alkstore_test::test]
async fn instances_can_migrate_at_the_same_time<E: Engine>(db: TestDb<E>) -> TestResult {
    let other = db.open().await?;
    tokio::try_join!(migrate(db.store()), migrate(&other))?;
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn two_instances_pack_and_count_each_order_once<E: Engine>(db: TestDb<E>) -> TestResult {
    let one = Service::new(db.store(), |_| Ok(()));
    let two = Service::new(&db.open().await?, |_| Ok(()));
    let first = one.place_order("ada", 250).await?;
    let second = two.place_order("ada", 150).await?;

    let workers = (one.worker(), two.worker());
    let summaries = tokio::try_join!(workers.0.drain_now(), workers.1.drain_now())?;
    // Each order has a job, an event and a receipt.
    assert_eq!(summaries.0.done + summaries.1.done, 6);
    assert_eq!(one.total("ada").await?, 400);
    let orders = query_as::<(i64, bool)>("SELECT id, packed FROM orders ORDER BY id");
    let orders = orders.fetch_all(db.store()).await?;
    assert_eq!(orders, [(first, true), (second, true)]);
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn an_invalid_order_causes_no_work<E: Engine>(db: TestDb<E>) -> TestResult {
    let service = Service::new(db.store(), |_| Ok(()));
    assert!(service.place_order("ada", -1).await.is_err());
    assert_eq!(service.worker().drain_now().await?.into_result()?.done, 0);
    assert_eq!(service.total("ada").await?, 0);
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_receipt_is_sent_after_an_outage<E: Engine>(db: TestDb<E>) -> TestResult {
    let failing = Service::new(db.store(), |_| Err("the provider is down".into()));
    let id = failing.place_order("ada", 250).await?;
    assert_eq!(failing.worker().drain_now().await?.retried, 1);

    let (sender, receipts) = mpsc::channel();
    let working = Service::new(db.store(), move |order| Ok(sender.send(order.id)?));
    working
        .worker()
        .drain_for(db.clock(), HOUR)
        .await?
        .into_result()?;
    assert_eq!(Vec::from_iter(receipts.try_iter()), [id]);
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn one_instance_at_a_time_closes_the_books<E: Engine>(db: TestDb<E>) -> TestResult {
    let service = Service::new(db.store(), |_| Ok(()));
    service.place_order("ada", 250).await?;
    service.worker().drain_now().await?.into_result()?;
    service.place_order("bob", 100).await?;

    // Another instance takes the lock for a minute, and crashes.
    assert!(
        db.open()
            .await?
            .try_lock("books", "other", 60)
            .await?
            .is_some()
    );
    assert_eq!(service.close_books().await?, None);

    db.clock().advance(2 * MINUTE);
    // Bob's order isn't packed yet.
    assert_eq!(service.close_books().await?, Some(1));
    assert_eq!(service.close_books().await?, Some(0));
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_list_selects_only_its_packed_orders<E: Engine>(db: TestDb<E>) -> TestResult {
    let service = Service::new(db.store(), |_| Ok(()));
    let packed = service.place_order("ada", 250).await?;
    service.place_order("bob", 100).await?;
    service.worker().drain_now().await?.into_result()?;
    let waiting = service.place_order("ada", 150).await?;

    assert_eq!(service.packed(&[packed, waiting]).await?, [packed]);
    assert!(service.packed(&[]).await?.is_empty());
    Ok(())
}
