//! Each order must be paid exactly once, although the servers of a Citus cluster crash.
//!
//! Every transaction writes to one node and to the store. An item's number decides how it is ordered
//! and paid: with `Tx` and `handle_tx`, with `join_tx` and `step_tx`, or with a command and `step_sql`.

use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{MINUTE, QueueOpts, SECOND, StopToken, Store, Tx, TypedQueue};
use alkstore_postgres::Postgres;
use sqlx::{Executor as _, PgConnection, PgPool};
use tokio::time::sleep;

use super::cluster::Cluster;
use crate::support::within;

const NODE_CRASHES: usize = 30;
const COORDINATOR_CRASHES: usize = 10;
const APPLY: &str = "SELECT alkstore_test.apply($1)";

/// For each of the three ways: the items, those without a payment, and those that are wrong otherwise.
const BALANCE: &str = "SELECT count(*), count(*) FILTER (WHERE payments = 0), count(*) FILTER (WHERE payments > orders)
    FROM (
        SELECT item, count(*) FILTER (WHERE NOT is_payment) AS orders, count(*) FILTER (WHERE is_payment) AS payments
        FROM ledger WHERE tenant = 1 GROUP BY item
    ) AS items GROUP BY item % 3 ORDER BY item % 3";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a Citus cluster: see citus/cluster.rs"]
async fn balances_through_crashes() {
    let cluster = Cluster::reset().await;
    let store = cluster.open(cluster.coordinator).await;
    let balance = run(&cluster, &store).await;
    assert!(
        matches!(balance[..], [(_, 0, 0), (_, 0, 0), (_, 0, 0)]),
        "{balance:?}"
    );
}

/// Shows that the crashes hit the moment that matters.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a Citus cluster: see citus/cluster.rs"]
async fn does_not_balance_without_two_phase_commit() {
    let cluster = Cluster::reset().await;
    let store = cluster.open(cluster.coordinator).await;
    let remove = "DROP FUNCTION alkstore_test.force_two_phase_commit CASCADE";
    cluster.pool.execute(remove).await.unwrap();
    let balance = run(&cluster, &store).await;
    assert!(
        matches!(balance[..], [(_, 1.., 1..), (_, 1.., 1..), (_, 1.., 1..)]),
        "{balance:?}"
    );
}

async fn book(connection: &mut PgConnection, item: i64, is_payment: bool) -> Result<(), Failure> {
    let insert = sqlx::query("INSERT INTO ledger VALUES (1, $1, $2)");
    connection
        .execute(insert.bind(item).bind(is_payment))
        .await?;
    // This keeps transactions open, so that some are about to commit at each crash.
    sleep(Duration::from_millis(50)).await;
    Ok(())
}

fn queue_for(store: &Store<Postgres>, item: i64) -> TypedQueue<Postgres, i64> {
    let opts = QueueOpts::default()
        .lease(3 * SECOND)
        .max_attempts(1000)
        .constant_backoff(SECOND);
    store
        .queue(&format!("payments-{}", item % 3), opts)
        .unwrap()
        .typed()
}

async fn order(store: &Store<Postgres>, pool: &PgPool, item: i64) -> Result<(), Failure> {
    let queue = queue_for(store, item);
    let job = queue.job(&item);
    if item % 3 == 0 {
        let mut tx = store.begin_tx().await?;
        book(tx.connection(), item, false).await?;
        job.send_tx(&mut tx).await?;
        return Ok(tx.commit().await?);
    }
    let mut tx = pool.begin().await?;
    if item % 3 == 1 {
        job.send_tx(&mut store.join_tx(&mut tx)).await?;
    } else {
        tx.execute(sqlx::query(APPLY).bind(job.command()?)).await?;
    }
    book(&mut tx, item, false).await?;
    Ok(tx.commit().await?)
}

/// Crashes `victim` while the commits and prepares on `stalled` are durable but unacknowledged. They
/// are waiting for a standby that doesn't exist.
async fn crash_during_commits(cluster: &Cluster, stalled: u16, victim: u16) {
    const RELOAD: &str = "SELECT pg_reload_conf()";
    sleep(Duration::from_millis(300)).await;
    let mut admin = cluster.connect(stalled).await;
    admin
        .execute("ALTER SYSTEM SET synchronous_standby_names = absent")
        .await
        .unwrap();
    admin.execute(RELOAD).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    admin
        .execute("ALTER SYSTEM RESET synchronous_standby_names")
        .await
        .unwrap();
    cluster.crash(victim).await;
    if stalled != victim {
        admin.execute(RELOAD).await.unwrap();
    }
}

/// Returns the rows of [`BALANCE`].
async fn run(cluster: &Cluster, store: &Store<Postgres>) -> Vec<(i64, i64, i64)> {
    let Cluster {
        pool,
        node,
        coordinator,
        ..
    } = cluster;
    let worker = (store.worker("w", pool.clone()))
        .handle_tx(queue_for(store, 0).slots(3), async |tx, _, item| {
            book(tx.connection(), item, true).await
        })
        .handle(queue_for(store, 1).slots(3), async |attempt, item| {
            let pay = async move |tx: &mut Tx<Postgres>| book(tx.connection(), item, true).await;
            attempt.step_tx("pay", pay).await
        })
        .handle(queue_for(store, 2).slots(3), async |attempt, item| {
            let pool = attempt.state.clone();
            let step = attempt.step_sql("pay", async move |checkpoint| {
                let mut tx = pool.begin().await?;
                book(&mut tx, item, true).await?;
                tx.execute(sqlx::query(APPLY).bind(checkpoint.command(&())?))
                    .await?;
                Ok(tx.commit().await?)
            });
            step.await
        });
    let (stop_worker, stop_orders) = (StopToken::new(), StopToken::new());
    let worker = tokio::spawn(worker.run(stop_worker.clone()));
    let place_orders = async |mut item| {
        while !stop_orders.is_cancelled() {
            if order(store, pool, item).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
            item += 3;
        }
    };
    let crashes = async {
        for _ in 0..NODE_CRASHES {
            crash_during_commits(cluster, *node, *node).await;
        }
        for stalled in [*node, *coordinator]
            .into_iter()
            .cycle()
            .take(COORDINATOR_CRASHES)
        {
            crash_during_commits(cluster, stalled, *coordinator).await;
        }
        stop_orders.cancel();
    };
    tokio::join!(place_orders(0), place_orders(1), place_orders(2), crashes);

    within(2 * MINUTE, async {
        while !pool
            .fetch_all("SELECT FROM alkstore_test.jobs")
            .await
            .unwrap()
            .is_empty()
        {
            sleep(SECOND / 5).await;
        }
    })
    .await;
    stop_worker.cancel();
    worker.await.unwrap().unwrap();
    pool.execute("SELECT recover_prepared_transactions()")
        .await
        .unwrap();
    sqlx::query_as(BALANCE).fetch_all(pool).await.unwrap()
}
