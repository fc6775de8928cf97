//! The names of bb61c16 that are deprecated aliases.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use alkstore::engine::{
    Agenda, At, Backend, ClaimEnd, Completion, JobSettings, MOST_SWEPT_PER_CLAIM, Ready,
    ScheduleSnapshot, Scope, Stamps, Topic, Transaction, Wakes,
};
use alkstore::{Engine, OnConnection, Result, Store, Tx};
use alkstore_contract_tests::Harness;
use alkstore_contract_tests::reference::{Database, Fault, Reference, ReferenceHarness};

const _: fn(Stamps) -> JobSettings = |same| same;
const _: fn(Agenda) -> ScheduleSnapshot = |same| same;
const _: fn(ClaimEnd<'_>) -> Completion<'_> = |same| same;

// The API listing lacks the auto traits of hidden types.
const fn has_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
const _: () = has_auto_traits::<(alkstore::CronOpts, alkstore::worker::ConsumerOpts)>();

async fn publish<E: Engine, T: OnConnection<E::Conn>>(tx: &mut Tx<E, T>) -> Result<i64> {
    tx.publish_tx("orders", &1).await
}

#[tokio::test]
async fn former_names_of_core_work() -> Result<()> {
    let store = Store::new(Reference::new(Database::new()));
    let mut tx = store.engine().begin().await?;
    assert_eq!(publish(&mut store.join_tx(tx.on())).await?, 1);
    let mut wakes = Wakes::default();
    wakes.add(Topic::stream("orders"));
    Transaction::commit(tx, wakes).await?;
    assert_eq!(publish(&mut store.begin_tx().await?).await?, 2);

    assert!(matches!(At::<u8>::Auto, Scope::AutoCommit));
    assert!(matches!(At::In(&mut 7), Scope::InTx(7)));
    assert_eq!(Ready::In(5).resolve(10), 15);
    assert_eq!(MOST_SWEPT_PER_CLAIM, 1000);
    Ok(())
}

#[tokio::test]
async fn former_names_of_the_contract_suite_work() -> Result<()> {
    assert!(matches!(Fault::AckMovesToDead, Fault::AckBuries));
    let harness = ReferenceHarness::with_fault(None);
    assert_eq!(harness.patience(), Duration::from_millis(400));
    assert_eq!(harness.quiet(), Duration::from_millis(20));
    let store = harness.open_impatient().await;
    harness
        .with_own_tx(true, Box::new(|tx| Box::pin(async { tx.insert_row("a") })))
        .await?;
    assert_eq!(store.begin_tx().await?.connection().count_rows(), 1);
    assert!(harness.remove_source().await);

    let database = Database::new();
    let store = Store::new(Reference::new(database.clone()));
    let mut wakes = store.listen("news").await?;
    database.remove_source();
    assert!(wakes.try_recv().is_err());
    Ok(())
}
