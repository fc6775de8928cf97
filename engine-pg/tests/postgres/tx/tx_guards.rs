//! The guards on a transaction must not get in the way of the application or of a pooler's other clients.

use alkstore::worker::Failure;
use alkstore::{Store, Tx};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::{Connection as _, Executor as _, PgPool};

use crate::bouncer::{Bouncer, assert_clean_session};
use crate::support::{database, queue};

const MARKS: &str = "SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database
    WHERE locktype = 'advisory' AND datname = current_database()";

async fn export_snapshot(tx: &mut Tx<Postgres>) -> Result<(), Failure> {
    let text = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT pg_export_snapshot()";
    tx.connection().execute(text).await?;
    Ok(())
}

#[rstest]
#[case::uncached(None, PostgresOptions::new().statement_cache(false))]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[case::session_pooler(Some("session\ndefault_pool_size = 20"), PostgresOptions::new().statement_cache(false).session_pooler(true))]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[case::transaction_pooler(Some("transaction"), PostgresOptions::new().pooler_guards(false))]
#[tokio::test]
async fn a_tx_can_set_its_isolation_level_and_export_its_snapshot(
    #[case] mode: Option<&str>,
    #[case] options: PostgresOptions,
    #[values(false, true)] shares_pool: bool,
) {
    let database = database();
    let bouncer = mode.map(|mode| Bouncer::before(&database, mode));
    let url = bouncer
        .as_ref()
        .map_or(database.url(), |bouncer| bouncer.url.clone());
    let engine = if shares_pool {
        options.over_pool(PgPool::connect_lazy(&url).unwrap()).await
    } else {
        options.open(&url).await
    };
    let store = Store::new(engine.unwrap());
    // A connection's first transaction begins differently.
    for _ in 0..2 {
        store.with_tx(export_snapshot).await.unwrap();
    }
    let work = queue(&store, "work").typed();
    work.each(&[(); 3]).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(work.slots(1), async |tx, _, ()| export_snapshot(tx).await);
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.done, drained.failures), (3, vec![]));
    assert_eq!(database.sql(MARKS), "0");

    // A single miscount by sqlx is caught even without the guards.
    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute("SELECT 1 / 0").await.unwrap_err();
    tx.connection().begin().await.unwrap_err();
    for _ in 0..3 {
        tx.connection()
            .execute("CREATE TABLE leaked ()")
            .await
            .unwrap_err();
    }
    tx.commit().await.unwrap_err();
    if let Some(bouncer) = &bouncer {
        assert_clean_session(bouncer).await;
    }
}

/// The session's next client would inherit the mark, and be taken for a frozen process.
#[rstest]
#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn no_lease_mark_outlasts_its_transaction_behind_a_session_pooler(
    #[values(false, true)] is_declared: bool,
    #[values(false, true)] commits: bool,
) {
    let database = database();
    let (reset, parameter) = match is_declared {
        true => ("RESET ALL; DEALLOCATE ALL", "&session_pooler=true"),
        false => ("DISCARD ALL", ""),
    };
    let mode = format!("session\ndefault_pool_size = 20\nserver_reset_query = {reset}");
    let bouncer = Bouncer::before(&database, &mode);
    let store = Store::<Postgres>::open(&format!("{}{parameter}", bouncer.url))
        .await
        .unwrap();
    let work = queue(&store, "work").typed();
    work.each(&[(); 3]).send().await.unwrap();
    let (sender, marks) = std::sync::mpsc::channel();
    let worker = store
        .worker("w", ())
        .handle_tx(work.slots(1), async move |tx, _, ()| {
            let count = sqlx::query_scalar::<_, i64>(MARKS).persistent(false);
            sender.send(count.fetch_one(tx.connection()).await?)?;
            if commits {
                Ok(())
            } else {
                Err(Failure::permanent("declined"))
            }
        });
    worker.drain_now().await.unwrap();
    assert_eq!(marks.try_iter().filter(|count| *count > 0).count(), 3);
    crate::support::poll_sql(&database, MARKS, |count| count == "0").await;
}
