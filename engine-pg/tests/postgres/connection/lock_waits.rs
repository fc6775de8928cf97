//! Waits for locks in the server.

use std::time::{Duration, Instant};

use alkstore::{EnqueueOpts, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::join_all;
use sqlx::{Connection as _, Executor as _, PgConnection, PgPool};
use tokio::time::timeout;

use crate::support::{
    assert_each_faster_than, assert_faster_than, database, enqueue, eventually, in_time, open,
    open_migrated, open_transactions, poll_sql, queue, soon,
};

/// A transaction of another process that holds locks.
struct Holder(PgConnection);

impl Holder {
    async fn of(database: &Database<'_>, sql: &'static str) -> Self {
        let mut connection = PgConnection::connect(&database.url()).await.unwrap();
        connection.execute("BEGIN").await.unwrap();
        connection.execute(sql).await.unwrap();
        Self(connection)
    }

    async fn of_streams(database: &Database<'_>) -> Self {
        Self::of(database, "UPDATE alkstore.streams SET head = head").await
    }

    async fn release(mut self) {
        self.0.execute("ROLLBACK").await.unwrap();
    }
}

/// Returns the number of the engine's sessions that wait for a lock.
const WAITING: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
    AND application_name = 'alkstore' AND wait_event_type = 'Lock'";

fn sessions(database: &Database<'_>) -> usize {
    let sessions = database.sql(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
         AND application_name = 'alkstore'",
    );
    sessions.parse().unwrap()
}

fn short_timeout(most: u64) -> PostgresOptions {
    let options = PostgresOptions::new().listen(false);
    options.operation_timeout(Duration::from_millis(most))
}

/// Makes enqueues into `held` sleep in the server.
fn hold_enqueues(database: &Database<'_>) {
    database.sql(
        "CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF NEW.queue = 'held' THEN PERFORM pg_sleep(3600); END IF;
             RETURN NEW;
         END $$;
         CREATE TRIGGER hold BEFORE INSERT ON alkstore.jobs
             FOR EACH ROW EXECUTE FUNCTION hold();",
    );
}

/// Returns the number of the engine's sessions that run a statement.
fn working(database: &Database<'_>) -> String {
    database.sql(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
         AND application_name = 'alkstore' AND state = 'active'",
    )
}

/// Returns the payloads of all events, each once.
fn payloads(database: &Database<'_>) -> String {
    database.sql("SELECT DISTINCT encode(payload, 'escape') FROM alkstore.events")
}

#[tokio::test]
async fn an_abandoned_publish_does_not_take_effect_later() {
    assert_each_faster_than(Duration::from_millis(1500), async || {
        let mut times = Vec::new();
        let database = database();
        open(&database).await;
        let store = open_migrated(&database, short_timeout(500).pool(2)).await;
        let stream = store.stream("stream").unwrap();
        in_time(async || stream.publish(&9).await).await;
        let holder = Holder::of_streams(&database).await;
        for n in 0..4 {
            if n % 2 == 0 {
                let started = Instant::now();
                let error = soon(stream.publish(&n)).await.unwrap_err();
                assert!(error.is_transient(), "{error}");
                times.push(started.elapsed());
            } else {
                timeout(Duration::from_millis(20), stream.publish(&n))
                    .await
                    .unwrap_err();
            }
            assert!(sessions(&database) <= 2);
        }
        eventually(async || database.sql(WAITING) == "0").await;
        holder.release().await;
        assert!(in_time(async || stream.publish(&9).await).await >= 2);
        assert_eq!(payloads(&database), "9");
        times
    })
    .await;
}

/// The statement's connection counts against the pool until the cancellation takes effect.
#[tokio::test]
async fn an_abandoned_statement_is_cancelled() {
    assert_each_faster_than(Duration::from_secs(4), async || {
        let mut times = Vec::new();
        for pool in [1, 2] {
            let database = database();
            open(&database).await;
            let store = open_migrated(&database, short_timeout(500).pool(pool)).await;
            hold_enqueues(&database);
            let held = queue(&store, "held");
            for n in 0..2 {
                let opts = EnqueueOpts::default;
                let error = soon(held.enqueue(&n, opts())).await.unwrap_err();
                assert!(error.is_transient(), "{error}");
                timeout(Duration::from_millis(30), held.enqueue(&n, opts()))
                    .await
                    .unwrap_err();
                // A connection beside the pool cancels the statement.
                assert!(sessions(&database) <= pool as usize + 1);
            }
            let abandoned = Instant::now();
            // Without a cancel, the statement sleeps for an hour, even if its connection closes.
            eventually(async || working(&database) == "0").await;
            times.push(abandoned.elapsed());
            assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "0");
            let free = queue(&store, "free");
            in_time(async || free.enqueue(&1, EnqueueOpts::default()).await).await;
        }
        times
    })
    .await;
}

#[tokio::test]
async fn a_transaction_dropped_during_a_statement_frees_its_locks() {
    // Without a cancel, the rollback of a dropped transaction is given up after two seconds.
    assert_each_faster_than(Duration::from_secs(2), async || {
        let mut times = Vec::new();
        let database = database();
        let pool = PgPool::connect(&database.url()).await.unwrap();
        let stores = [
            open_migrated(&database, PostgresOptions::new().pool(1).listen(false)).await,
            Store::new(PostgresOptions::new().over_pool(pool).await.unwrap()),
            open_migrated(
                &database,
                PostgresOptions::new().listen(false).statement_cache(false),
            )
            .await,
        ];
        let other = open(&database).await;
        let stream = |name| other.stream(name).unwrap();
        stream("held").publish(&0).await.unwrap();
        let holder = Holder::of_streams(&database).await;
        for store in stores {
            let mut tx = store.begin_tx().await.unwrap();
            tx.publish_tx("own", &1).await.unwrap();
            let publish = tx.publish_tx("held", &1);
            timeout(Duration::from_millis(50), publish)
                .await
                .unwrap_err();
            let dropped = Instant::now();
            drop(tx);
            soon(stream("own").publish(&2)).await.unwrap();
            times.push(dropped.elapsed());
            eventually(async || open_transactions(&database) == "1").await;
        }
        holder.release().await;
        assert_eq!(stream("held").publish(&9).await.unwrap(), 2);
        times
    })
    .await;
}

#[tokio::test]
async fn two_transactions_of_one_task_on_one_stream_time_out() {
    let database = database();
    open(&database).await;
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let stores = [
        open_migrated(&database, short_timeout(500)).await,
        open_migrated(&database, short_timeout(500).statement_cache(false)).await,
        Store::new(in_time(async || short_timeout(500).over_pool(pool.clone()).await).await),
    ];
    for store in stores {
        let first = in_time(async || {
            let mut tx = store.begin_tx().await?;
            tx.publish_tx("stream", &1).await.map(|_| tx)
        })
        .await;
        assert_faster_than(Duration::from_millis(1500), async || {
            let mut second = in_time(async || store.begin_tx().await).await;
            let started = Instant::now();
            let error = soon(second.publish_tx("stream", &2)).await.unwrap_err();
            let took = started.elapsed();
            assert!(error.is_transient(), "{error}");
            assert!(
                format!("{error:#}").contains("another transaction"),
                "{error}"
            );
            second.rollback().await.unwrap();
            took
        })
        .await;
        first.commit().await.unwrap();
    }
}

#[tokio::test]
async fn two_joined_transactions_of_one_task_on_one_stream_time_out() {
    let database = database();
    open(&database).await;
    let store = open_migrated(&database, short_timeout(500)).await;
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let first = in_time(async || {
        let mut tx = pool.begin().await.unwrap();
        let published = store.join_tx(&mut tx).publish_tx("stream", &1).await;
        published.map(|_| tx)
    })
    .await;
    let mut second = pool.begin().await.unwrap();
    let error = soon(store.join_tx(&mut second).publish_tx("stream", &2))
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert!(
        format!("{error:#}").contains("another transaction"),
        "{error}"
    );
    drop(second);
    first.commit().await.unwrap();
    assert_eq!(payloads(&database), "1");
    let stream = store.stream("stream").unwrap();
    assert!(in_time(async || stream.publish(&1).await).await >= 2);
    assert_eq!(payloads(&database), "1");
}

#[tokio::test]
async fn publishes_that_wait_leave_connections_to_others() {
    let database = database();
    let options = PostgresOptions::new().pool(4).listen(false);
    let store = open_migrated(&database, options).await;
    let streams: Vec<_> = (0..12)
        .map(|n| store.stream(&format!("stream {n}")).unwrap())
        .collect();
    for stream in &streams {
        stream.publish(&0).await.unwrap();
    }
    let holder = Holder::of_streams(&database).await;
    let publish = |stream: alkstore::Stream<Postgres>| {
        tokio::spawn(async move { stream.publish(&1).await.unwrap() })
    };
    let publishers: Vec<_> = streams.into_iter().map(publish).collect();
    poll_sql(&database, WAITING, |value| value != "0").await;
    let work = queue(&store, "work");
    // The first calls also connect and prepare statements, which takes long on a busy machine.
    eventually(async || {
        let started = Instant::now();
        for n in 0..5 {
            enqueue(&work, n).await;
            assert!(
                work.claim_one("w")
                    .await
                    .unwrap()
                    .unwrap()
                    .ack()
                    .await
                    .unwrap()
            );
            store.stream("free").unwrap().publish(&n).await.unwrap();
        }
        started.elapsed() < Duration::from_millis(750)
    })
    .await;
    assert!(publishers.iter().all(|publisher| !publisher.is_finished()));
    holder.release().await;
    for offset in soon(join_all(publishers)).await {
        assert_eq!(offset.unwrap(), 2);
    }
}

/// The server reports a lock timeout like this if the statement already waits for its next lock.
#[tokio::test]
async fn a_wait_that_was_cancelled_is_tried_again() {
    let database = database();
    let store = open(&database).await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&0).await.unwrap();
    let holder = Holder::of_streams(&database).await;
    let publishing = tokio::spawn(async move { stream.publish(&1).await });
    let cancel = "WITH waiting AS MATERIALIZED (
             SELECT pid FROM pg_stat_activity WHERE datname = current_database()
             AND application_name = 'alkstore' AND wait_event_type = 'Lock')
         SELECT count(pg_cancel_backend(pid)) FROM waiting";
    poll_sql(&database, cancel, |value| value != "0").await;
    holder.release().await;
    assert_eq!(soon(publishing).await.unwrap().unwrap(), 2);
}

#[tokio::test]
async fn a_statement_timeout_of_the_server_is_a_transient_error() {
    let database = database();
    let store = open_migrated(&database, PostgresOptions::new().listen(false)).await;
    hold_enqueues(&database);
    // The pool has no session yet, so the limit applies to the enqueues and to nothing else.
    let name = database.name();
    database.sql(&format!(
        "ALTER DATABASE \"{name}\" SET statement_timeout = 200"
    ));
    let held = queue(&store, "held");
    let enqueues = (0..6).map(|n| {
        let held = held.clone();
        async move { held.enqueue(&n, EnqueueOpts::default()).await }
    });
    for error in soon(join_all(enqueues)).await {
        let error = error.unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(
            format!("{error:#}").contains("statement_timeout"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_lease_counts_from_the_end_of_the_wait_for_its_row() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    enqueue(&work, 1).await;
    let job = work.claim_one("w").await.unwrap().unwrap();
    let lock = store.try_lock("renewed", "me", 30).await.unwrap().unwrap();
    let acquired = store.try_lock("acquired", "me", 30).await.unwrap().unwrap();
    assert!(acquired.token() > lock.token());
    // Its claim has lapsed.
    database.sql("UPDATE alkstore.locks SET expires_at = expires_at - 99 WHERE name = 'acquired'");
    let holder = Holder::of(
        &database,
        "SELECT FROM alkstore.jobs, alkstore.locks FOR UPDATE",
    )
    .await;
    let waiting = tokio::spawn(async move {
        tokio::join!(
            async { job.heartbeat(1).await.unwrap() },
            async { lock.renew(1).await.unwrap() },
            async { store.try_lock("acquired", "me", 1).await.unwrap().is_some() },
        )
    });
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let released_at = database.sql("SELECT floor(date_part('epoch', clock_timestamp()))");
    holder.release().await;
    assert_eq!(soon(waiting).await.unwrap(), (true, true, true));
    let holds = database.sql(&format!(
        "SELECT bool_and(deadline >= {released_at})
         FROM (SELECT claim_expires_at FROM alkstore.jobs
             UNION ALL SELECT expires_at FROM alkstore.locks) AS leases (deadline)"
    ));
    assert_eq!(holds, "t");
}

#[tokio::test]
async fn a_locked_table_holds_up_only_its_own_mechanism() {
    let database = database();
    let options = PostgresOptions::new().pool(4).listen(false);
    for options in [options.clone(), options.statement_cache(false)] {
        let impatient = options
            .clone()
            .operation_timeout(Duration::from_millis(500));
        let impatient = open_migrated(&database, impatient).await;
        let impatient = impatient.stream("stream").unwrap();
        let store = open_migrated(&database, options).await;
        let stream = store.stream("stream").unwrap();
        stream.publish(&1).await.unwrap();
        let lock = "LOCK TABLE alkstore.offsets IN ACCESS EXCLUSIVE MODE";
        let holder = Holder::of(&database, lock).await;
        let save = |stream: &alkstore::Stream<Postgres>, n| {
            let stream = stream.clone();
            async move { stream.save_offset(&format!("consumer {n}"), 1).await }
        };
        let saves = tokio::spawn(join_all((0..8).map(|n| save(&stream, n))));
        poll_sql(&database, WAITING, |value| value != "0").await;
        soon(async {
            for n in 0..10 {
                enqueue(&queue(&store, "work"), n).await;
                stream.publish(&n).await.unwrap();
                assert!(
                    queue(&store, "work")
                        .claim_one("w")
                        .await
                        .unwrap()
                        .is_some()
                );
            }
        })
        .await;
        assert!(!saves.is_finished());
        for saved in soon(join_all((0..8).map(|n| save(&impatient, n)))).await {
            let error = saved.unwrap_err();
            assert!(error.is_transient(), "{error}");
        }
        holder.release().await;
        for saved in soon(saves).await.unwrap() {
            saved.unwrap();
        }
        in_time(async || save(&impatient, 0).await).await;
    }
}

/// The delayed jobs wake the worker in vain, so it reads the activity records.
#[tokio::test]
async fn locked_activity_records_do_not_hold_up_jobs() {
    let database = database();
    let patient = PostgresOptions::new().operation_timeout(alkstore::HOUR);
    let store = open_migrated(&database, patient).await;
    let holder = Holder::of(&database, "LOCK TABLE alkstore.worker_activity").await;
    let (jobs, stop) = (queue(&store, "work").typed(), alkstore::StopToken::new());
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let worker = store.worker("w", started);
    let worker = worker.handle(jobs.slots(1), async |job, ()| Ok(job.state.send(())?));
    let run = tokio::spawn(worker.run(stop.clone()));
    for _ in 0..30 {
        jobs.job(&()).delay(alkstore::DAY).send().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    jobs.job(&()).send().await.unwrap();
    soon(starts.recv()).await.unwrap();
    holder.release().await;
    stop.cancel();
    run.await.unwrap().unwrap();
}
