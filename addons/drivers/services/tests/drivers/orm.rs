//! Tests of `Orm`, mostly of savepoints that don't end normally.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use alkstore::{Engine, MINUTE, QueueOpts, StopToken, Store, Tx};
use alkstore_driver_services::with_sea_orm::order;
use alkstore_postgres::PostgresOptions;
use alkstore_sea_orm::Orm;
use sea_orm::{
    ActiveModelTrait, ConnectionTrait, DbErr, IsolationLevel, Set, SqlErr, TransactionSession,
    TransactionTrait,
};

use crate::support::{self, Result, orders};

macro_rules! on_each_engine {
    ($($case:ident),* $(,)?) => {$(
        mod $case {
            use super::*;

            #[tokio::test]
            async fn sqlite() -> Result {
                let db = support::sqlite().await?;
                execute(&db.store, SCHEMA).await?;
                $case(&db.store).await
            }

            #[tokio::test]
            async fn sqlite_boxed() -> Result {
                let db = support::sqlite().await?;
                let store = db.store.boxed();
                execute(&store, SCHEMA).await?;
                $case(&store).await
            }

            #[tokio::test]
            async fn postgres_boxed() -> Result {
                let db = support::postgres().await?;
                let store = db.store.boxed();
                execute(&store, SCHEMA).await?;
                $case(&store).await
            }

            #[tokio::test]
            async fn postgres() -> Result {
                let db = support::postgres().await?;
                execute(&db.store, SCHEMA).await?;
                $case(&db.store).await?;

                // The engine commits and rolls back differently on the application's pool.
                let pool = sqlx::PgPool::connect(&db.target).await?;
                let store = Store::new(PostgresOptions::new().over_pool(pool).await?);
                execute(&store, "DELETE FROM orders").await?;
                $case(&store).await
            }
        }
    )*};
}

on_each_engine!(
    handlers_and_steps_commit_without_their_dropped_savepoints,
    a_savepoint_cancelled_at_any_point_never_commits,
    a_constraint_violation_undoes_only_its_savepoint,
    only_the_innermost_transaction_is_usable,
    concurrent_nested_transactions_wait_for_each_other,
    the_outermost_transaction_belongs_to_the_tx,
);

const SCHEMA: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, billed INTEGER NOT NULL)";

async fn execute<E: Engine>(store: &Store<E>, sql: &str) -> Result {
    let mut tx = store.begin_tx().await?;
    Orm::new(&mut tx).execute_unprepared(sql).await?;
    Ok(tx.commit().await?)
}

async fn insert<E: Engine>(db: &Orm<'_, E>, id: i32) -> std::result::Result<(), DbErr> {
    let order = order::ActiveModel {
        id: Set(id),
        billed: Set(0),
    };
    order.insert(db).await.map(drop)
}

async fn ids<E: Engine>(store: &Store<E>) -> Result<Vec<i32>> {
    Ok(orders(store).await?.iter().map(|order| order.id).collect())
}

async fn handlers_and_steps_commit_without_their_dropped_savepoints<E: Engine>(
    store: &Store<E>,
) -> Result {
    let first = store.queue("first", QueueOpts::default())?.typed::<()>();
    let second = store.queue("second", QueueOpts::default())?.typed::<()>();
    first.job(&()).send().await?;
    let stop = StopToken::new();
    let worker = store.worker("test", stop.clone());
    let worker = worker.handle(second.slots(1), async |attempt, ()| {
        let step = attempt.step_tx("insert", async |tx: &mut Tx<E>| {
            let db = Orm::new(tx);
            db.transaction(|nested| Box::pin(async move { insert(nested, 4).await }))
                .await?;
            insert(&db.begin().await?, 5).await?;
            Ok(())
        });
        step.await?;
        attempt.state.cancel();
        Ok(())
    });
    let worker = worker.handle_tx(first.slots(1), async move |tx, _, ()| {
        second.job(&()).send_tx(tx).await?;
        let db = Orm::new(tx);
        // The builder's `insert` begins and commits a nested transaction.
        order::ActiveModel::builder()
            .set_id(1)
            .set_billed(0)
            .insert(&db)
            .await?;
        let outer = db.begin().await?;
        insert(&outer, 2).await?;
        let inner = outer.begin().await?;
        insert(&inner, 3).await?;
        Ok(())
    });
    tokio::time::timeout(2 * MINUTE, worker.run(stop)).await??;
    assert_eq!(ids(store).await?, [1, 4]);
    Ok(())
}

/// Drops `future` once it has returned `Pending` this many times.
async fn cancel_after<T>(mut waits: u32, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if waits == 1 => Poll::Ready(None),
        Poll::Pending => {
            waits -= 1;
            Poll::Pending
        }
    })
    .await
}

async fn a_savepoint_cancelled_at_any_point_never_commits<E: Engine>(store: &Store<E>) -> Result {
    // The number of waits varies between runs, so one pass can miss a point.
    for should_commit in [true, false].repeat(5) {
        for waits in 1.. {
            execute(store, "DELETE FROM orders").await?;
            let mut tx = store.begin_tx().await?;
            let db = Orm::new(&mut tx);
            // Leaves a savepoint with the same name. Rolling back to it would lose order 1.
            db.begin().await?.rollback().await?;
            insert(&db, 1).await?;
            let nested = async {
                let outer = db.begin().await?;
                insert(&outer, 2).await?;
                let inner = outer.begin().await?;
                insert(&inner, 3).await?;
                inner.commit().await?;
                if should_commit {
                    outer.commit().await
                } else {
                    outer.rollback().await
                }
            };
            let has_finished = cancel_after(waits, nested).await.transpose()?.is_some();
            drop(db);
            let expected: &[i32] = match tx.commit().await {
                Ok(()) if has_finished && should_commit => &[1, 2, 3],
                Ok(()) => &[1],
                Err(error) if has_finished => return Err(error.into()),
                Err(_) => &[],
            };
            assert_eq!(ids(store).await?, expected, "cancelled at wait {waits}");
            if has_finished {
                break;
            }
        }
    }
    Ok(())
}

async fn a_constraint_violation_undoes_only_its_savepoint<E: Engine>(store: &Store<E>) -> Result {
    let mut tx = store.begin_tx().await?;
    let db = Orm::new(&mut tx);
    insert(&db, 1).await?;
    let nested = db.begin().await?;
    insert(&nested, 2).await?;
    let error = insert(&nested, 1).await.unwrap_err().sql_err();
    assert!(matches!(error, Some(SqlErr::UniqueConstraintViolation(_))));
    drop(nested);
    let duplicate = db.transaction(|nested| Box::pin(insert(nested, 1))).await;
    assert!(duplicate.is_err());
    insert(&db, 3).await?;
    drop(db);
    tx.commit().await?;
    assert_eq!(ids(store).await?, [1, 3]);
    Ok(())
}

async fn only_the_innermost_transaction_is_usable<E: Engine>(store: &Store<E>) -> Result {
    let mut tx = store.begin_tx().await?;
    {
        let db = Orm::new(&mut tx);
        let outer = db.begin().await?;
        assert!(insert(&db, 1).await.is_err());
        assert!(db.begin().await.is_err());
        let orphan = outer.begin().await?;
        insert(&orphan, 2).await?;
        assert!(outer.commit().await.is_err());

        // The orphan must not affect a later savepoint at its old depth.
        let outer = db.begin().await?;
        let inner = outer.begin().await?;
        insert(&inner, 3).await?;
        assert!(insert(&orphan, 4).await.is_err());
        orphan.rollback().await?;
        inner.commit().await?;
        outer.commit().await?;
    }
    tx.commit().await?;
    assert_eq!(ids(store).await?, [3]);
    Ok(())
}

async fn the_outermost_transaction_belongs_to_the_tx<E: Engine>(store: &Store<E>) -> Result {
    let mut tx = store.begin_tx().await?;
    let db = Orm::new(&mut tx);
    insert(&db, 1).await?;
    let level = Some(IsolationLevel::Serializable);
    assert!(db.begin_with_config(level, None).await.is_err());
    assert!(db.commit().await.is_err());
    assert!(Orm::new(&mut tx).rollback().await.is_err());
    assert!(tx.commit().await.is_err());
    assert!(ids(store).await?.is_empty());
    Ok(())
}

async fn concurrent_nested_transactions_wait_for_each_other<E: Engine>(store: &Store<E>) -> Result {
    let mut tx = store.begin_tx().await?;
    let db = Orm::new(&mut tx);
    let inserts = (1..=8).map(|id| {
        order::ActiveModel::builder()
            .set_id(id)
            .set_billed(0)
            .insert(&db)
    });
    futures::future::try_join_all(inserts).await?;
    drop(db);
    tx.commit().await?;
    assert_eq!(ids(store).await?, Vec::from_iter(1..=8));
    Ok(())
}
