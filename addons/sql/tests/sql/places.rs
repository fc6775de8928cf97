//! Statements in every kind of transaction, with no bound but `E: Engine`.

use alkstore::{BoxedEngine, Engine, QueueOpts, Store, Tx};
use alkstore_postgres::PostgresOptions;
use alkstore_sql::{Connection, Dialect, Query, connection, query, query_as, query_scalar};
use alkstore_test::TestDb;
use anyhow::Result;
use sqlx::{Error, PgPool, QueryBuilder, SqlitePool};

use crate::support::{SqliteOverPool, create_tables, parents};

fn visit(place: &str) -> Query {
    query("INSERT INTO visits VALUES ($1)").bind(place)
}

async fn visit_everywhere<E: Engine>(store: Store<E>) -> Result<()> {
    async fn twice<E: Engine>(tx: &mut Tx<E>) -> sqlx::Result<u64> {
        visit("reborrowed").execute(&mut *tx).await?;
        visit("moved").execute(tx).await
    }
    let jobs = store.queue("jobs", QueueOpts::default())?.typed::<()>();
    let flows = store.queue("flows", QueueOpts::default())?.typed::<()>();
    let events = store.stream("events")?.typed::<()>();

    let mut tx = store.begin_tx().await?;
    assert_eq!(visit("begin_tx").execute(&mut tx).await?, 1);
    twice(&mut tx).await?;
    visit("join_tx")
        .execute(&mut store.join_tx(tx.connection()))
        .await?;
    tx.savepoint(async |tx| anyhow::Ok(visit("savepoint").execute(tx).await?))
        .await?;
    jobs.job(&()).send_tx(&mut tx).await?;
    flows.job(&()).send_tx(&mut tx).await?;
    events.event(&()).send_tx(&mut tx).await?;
    tx.commit().await?;
    store
        .with_tx(async |tx| anyhow::Ok(visit("with_tx").execute(tx).await?))
        .await?;
    let mut tx = store.begin_tx().await?;
    visit("rolled back").execute(&mut tx).await?;
    tx.rollback().await?;

    let worker = (store.worker("w", store.clone()))
        .handle_tx(jobs.slots(1), async |tx, attempt, ()| {
            visit("handle_tx").execute(&mut *tx).await?;
            let find =
                || query_scalar::<String>("SELECT place FROM visits WHERE place = 'handle_tx'");
            assert_eq!(find().fetch_optional(&attempt.state).await?, None);
            find().fetch_one(tx).await?;
            Ok(())
        })
        .handle_tx(events.consumer("c"), async |tx, _, ()| {
            visit("consumer").execute(tx).await?;
            Ok(())
        })
        .handle(flows.slots(1), async |run, ()| {
            run.step_tx("step", async |tx: &mut Tx<E>| {
                Ok(visit("step_tx").execute(tx).await?)
            })
            .await?;
            visit("handle").execute(&run.state).await?;
            Ok(())
        });
    let drained = worker.drain_now().await?;
    assert!(drained.failures.is_empty(), "{:?}", drained.failures);
    let mut places: Vec<String> = query_scalar("SELECT place FROM visits")
        .fetch_all(&store)
        .await?;
    places.sort();
    let expected =
        "begin_tx consumer handle handle_tx join_tx moved reborrowed savepoint step_tx with_tx";
    assert_eq!(places.join(" "), expected);
    Ok(())
}

#[alkstore_test::test(setup = create_tables, engines(sqlite, postgres, SqliteOverPool))]
async fn statements_run_in_every_kind_of_transaction<E: Engine>(db: TestDb<E>) -> Result<()> {
    // Spawning proves that the futures are `Send`.
    tokio::spawn(visit_everywhere(db.store().clone())).await?
}

#[alkstore_test::test(setup = create_tables, engines(postgres))]
async fn statements_run_over_an_applications_pool(db: TestDb<BoxedEngine>) -> Result<()> {
    let pool = PgPool::connect(db.url()).await?;
    let store = Store::new(PostgresOptions::new().over_pool(pool).await?);
    visit_everywhere(store.clone()).await?;
    store.close().await;
    assert!(parents(&store).await.is_err());
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_boxed_store_joins_sqlxs_transactions_and_connections(db: TestDb) -> Result<()> {
    async fn check<D: sqlx::Database>(db: &TestDb, pool: sqlx::Pool<D>) -> Result<()> {
        let insert = |id: i64| query("INSERT INTO parents VALUES ($1)").bind(id);
        let mut tx = pool.begin().await?;
        insert(1).execute(&mut db.store().join_tx(&mut tx)).await?;
        tx.rollback().await?;
        let mut tx = pool.begin().await?;
        insert(2).execute(&mut db.store().join_tx(&mut *tx)).await?;
        tx.commit().await?;
        let mut pooled = pool.acquire().await?;
        insert(3)
            .execute(&mut db.store().join_tx(&mut pooled))
            .await?;
        assert_eq!(parents(db.store()).await?, [2, 3]);
        Ok(())
    }
    match Dialect::of(db.store())? {
        Dialect::Sqlite => check(&db, SqlitePool::connect(db.url()).await?).await,
        Dialect::Postgres => check(&db, PgPool::connect(db.url()).await?).await,
    }
}

#[alkstore_test::test(setup = create_tables)]
async fn parameters_are_numbered_and_rows_are_counted<E: Engine>(db: TestDb<E>) -> Result<()> {
    let store = db.store();
    let insert = query("INSERT INTO parents VALUES ($2), ($1), ($1 + $2)");
    assert_eq!(insert.bind(1_i64).bind(10_i64).execute(store).await?, 3);
    let above = |id: i64| {
        query_as::<(i64, Option<String>)>("SELECT id, $1 FROM parents WHERE id > $2 ORDER BY id")
            .bind(None::<&str>)
            .bind(id)
    };
    assert_eq!(above(1).fetch_all(store).await?, [(10, None), (11, None)]);
    assert_eq!(above(1).fetch_one(store).await?, (10, None));
    assert_eq!(above(11).fetch_optional(store).await?, None);
    assert!(matches!(
        above(11).fetch_one(store).await,
        Err(Error::RowNotFound)
    ));
    assert!(!format!("{:?}", visit("secret")).contains("secret"));
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn the_dialect_matches_the_connection<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut tx = db.store().begin_tx().await?;
    let dialect = match connection(&mut tx)? {
        Connection::Sqlite(sqlite) => {
            let mut insert = QueryBuilder::new("INSERT INTO parents ");
            insert.push_values([1_i64, 2], |mut row, id| _ = row.push_bind(id));
            insert.build().execute(sqlite).await?;
            Dialect::Sqlite
        }
        Connection::Postgres(postgres) => {
            let insert = sqlx::query("INSERT INTO parents SELECT unnest($1)");
            insert.bind([1_i64, 2]).execute(postgres).await?;
            Dialect::Postgres
        }
    };
    tx.commit().await?;
    let boxed_twice = db.store().clone().boxed().boxed();
    assert_eq!(Dialect::of(db.store())?, dialect);
    assert_eq!(Dialect::of(&boxed_twice)?, dialect);
    assert_eq!(parents(&boxed_twice).await?, [1, 2]);
    Ok(())
}
