//! Frozen: an application with its own driver, shared slots and a changing workflow, written for
//! 0.1.7.

use std::sync::{Arc, LazyLock, Mutex};

use alkstore::engine::{Offline, locked};
use alkstore::worker::{Attempt, Failure, SharedSlots};
use alkstore::{
    BoxedStore, DAY, Drivers, EnqueueOutcome, Error, OnConflict, Policy, QueueOpts, Result,
    SignalName, Store,
};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::Postgres;
use alkstore_postgres::sqlx::{self, Connection as _, PgConnection};
use alkstore_sqlite::Sqlite;
use alkstore_sqlite::sqlx::SqliteConnection;

static JOBS: LazyLock<Store<Offline>> = LazyLock::new(Store::offline);

const PAID: SignalName<bool> = SignalName::new("paid");

type Effects = Arc<Mutex<Vec<String>>>;

#[tokio::test]
async fn the_service_runs_on_sqlite() -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("app.db").display().to_string();
    let store = open(&path).await?;
    let mut connection = SqliteConnection::connect(&path).await.expect("it connects");
    let apply = sqlx::query(alkstore_sqlite::APPLY).bind(welcome()?);
    apply.execute(&mut connection).await.expect("it is applied");
    service(store).await
}

#[tokio::test]
async fn the_service_runs_on_postgres() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let url = database.url();
    let store = open(&url).await?;
    let mut connection = PgConnection::connect(&url).await.expect("it connects");
    let apply = sqlx::query(alkstore_postgres::APPLY).bind(welcome()?);
    apply.execute(&mut connection).await.expect("it is applied");
    service(store).await
}

async fn open(url: &str) -> Result<BoxedStore> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    drivers.open(url).await
}

fn welcome() -> Result<String> {
    let mail = JOBS.queue("mail", QueueOpts::default())?.typed::<String>();
    mail.job(&"ada".to_owned()).command()
}

async fn effect(run: &Attempt<Effects>, name: &str, order: i64) -> Result<(), Failure> {
    let record = async || {
        locked(&run.state).push(format!("{name} {order}"));
        Ok(())
    };
    run.step(name, record).await
}

/// While an order waits for its payment, a deploy inserts a step that only new orders run.
async fn service(store: BoxedStore) -> Result<()> {
    let mail = store.queue("mail", QueueOpts::default())?.typed::<String>();
    let orders = store.queue("orders", QueueOpts::default())?.typed::<i64>();
    orders.set_policy(Policy::default().keep_done(DAY)).await?;
    let deploy = async |has_check: bool| -> Result<Vec<String>> {
        let (effects, pool) = (Effects::default(), SharedSlots::new(1));
        let urgent = mail.slots(2).within(&pool.priority(1));
        let checkouts = orders.slots(2).strict_steps().within(&pool);
        let worker = store.worker("shop", effects.clone());
        let worker = worker.handle(urgent, async |attempt, to| {
            locked(&attempt.state).push(format!("welcome {to}"));
            Ok(())
        });
        let worker = worker.handle(checkouts, async move |mut run, order| {
            if run.will_replay("check").await? || has_check && !run.will_replay("reserve").await? {
                effect(&run, "check", order).await?;
            }
            effect(&run, "reserve", order).await?;
            assert_eq!(run.receive(PAID, DAY).await?, Some(true));
            effect(&run, "ship", order).await
        });
        worker.drain_now().await?;
        let mut effects = std::mem::take(&mut *locked(&effects));
        effects.sort();
        Ok(effects)
    };
    let place_first = async || {
        let job = orders.job(&1).unique("first", OnConflict::Keep);
        job.unique_for(DAY).send().await
    };

    let first = place_first().await?.id;
    assert_eq!(deploy(false).await?, ["reserve 1", "welcome ada"]);
    orders.workflow(first).signal(PAID, &true).await?;
    orders.job(&2).send().await?;
    assert_eq!(deploy(true).await?, ["check 2", "reserve 2", "ship 1"]);

    assert_eq!(orders.purge_history(|job| job.id == first, 10).await?, 1);
    assert!(orders.get_job(first).await?.is_none());
    assert!(orders.free_key("first").await?);
    assert_eq!(place_first().await?.outcome, EnqueueOutcome::New);

    let nightly = orders.job(&0);
    nightly
        .cron_with_seconds("nightly", "0 30 3 * * *", "UTC")
        .await?;
    let stats = store.full_stats().await?;
    assert!(stats.truncated.is_empty() && stats.schedules.len() == 1);
    assert!(Error::unsupported("erasing", "not implemented").is_unsupported());
    store.close().await;
    Ok(())
}
