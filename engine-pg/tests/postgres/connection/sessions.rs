//! Sessions that became unusable, and servers with too few of them.

use alkstore::{EnqueueOpts, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::join_all;
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Executor as _, PgPool};

use crate::support::{database, enqueue, eventually, open, open_with, queue, soon};

/// Terminates the engine's sessions.
fn terminate_sessions(database: &Database<'_>) {
    database.sql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = 'alkstore'",
    );
}

async fn open_over(pool: PgPool) -> Store<Postgres> {
    let options = PostgresOptions::new().listen(false);
    Store::new(options.over_pool(pool).await.unwrap())
}

#[tokio::test]
async fn statements_are_prepared_again_after_a_change_of_a_column_type() {
    let database = database();
    let options = PgPoolOptions::new().max_connections(2);
    let pool = options.connect(&database.url()).await.unwrap();
    let mut own = pool.acquire().await.unwrap();
    let stores = [
        open_with(&database, PostgresOptions::new().pool(1).listen(false)).await,
        open_over(pool).await,
    ];
    let read = async |store: &Store<Postgres>, id| {
        let mut tx = store.begin_tx().await.unwrap();
        let job = tx.get_job_tx("work", id).await;
        tx.rollback().await.unwrap();
        job
    };
    let alter = |kind: &str| {
        database.sql(&format!(
            "ALTER TABLE alkstore.jobs ALTER COLUMN last_error TYPE {kind};
             ALTER TABLE alkstore.done_jobs ALTER COLUMN last_error TYPE {kind};
             ALTER TABLE alkstore.dead_jobs ALTER COLUMN last_error TYPE {kind}"
        ));
    };
    for store in &stores {
        let work = queue(store, "work");
        let id = enqueue(&work, 1).await;
        assert!(work.get_job(id).await.unwrap().is_some());
        assert!(read(store, id).await.unwrap().is_some());
        store.join_tx(&mut own).get_job_tx("work", id).await.ok();
        let job = store.join_tx(&mut own).get_job_tx("work", id).await;
        assert!(job.unwrap().is_some());
        alter("varchar");
        let error = read(store, id).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(read(store, id).await.unwrap().is_some());
        sqlx::raw_sql("BEGIN").execute(&mut *own).await.unwrap();
        let error = store.join_tx(&mut own).get_job_tx("work", id).await;
        assert!(error.unwrap_err().is_transient());
        sqlx::raw_sql("ROLLBACK").execute(&mut *own).await.unwrap();
        let job = store.join_tx(&mut own).get_job_tx("work", id).await;
        assert!(job.unwrap().is_some());
        alter("text");
        assert!(work.get_job(id).await.unwrap().is_some());
        let job = work.claim_one("w").await.unwrap().unwrap();
        assert!(job.retry("again", Some(0)).await.unwrap());
        work.cancel(id).await.unwrap();
    }
}

#[tokio::test]
async fn sessions_of_a_read_only_server_are_replaced_when_it_accepts_writes() {
    let database = database();
    let name = database.name();
    let read_only = |on: &str| {
        let set = format!("ALTER DATABASE \"{name}\" SET default_transaction_read_only = {on}");
        database.server().sql("postgres", &set);
    };
    let store = open(&database).await;
    let work = queue(&store, "work");
    enqueue(&work, 0).await;
    read_only("on");
    terminate_sessions(&database);
    for n in 0..3 {
        // The first enqueue finds its session terminated.
        let error = work.enqueue(&n, EnqueueOpts::default()).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        let begun = store.begin_tx().await;
        if let Ok(mut tx) = begun {
            let error = tx.publish_tx("stream", &n).await.unwrap_err();
            assert!(error.is_transient(), "{error}");
            tx.rollback().await.unwrap();
        }
    }
    assert!(work.get_job(1).await.unwrap().is_some());
    read_only("off");
    // The first write can still get a session that was made in the meantime, unless that has expired.
    let mut tx = store.begin_tx().await.unwrap();
    if let Err(error) = tx.publish_tx("stream", &1).await {
        assert!(error.is_transient(), "{error}");
    }
    tx.rollback().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    let other = store.begin_tx().await.unwrap();
    for n in 0..3 {
        enqueue(&work, n).await;
    }
    tx.publish_tx("stream", &1).await.unwrap();
    tx.commit().await.unwrap();
    other.rollback().await.unwrap();
}

/// A transaction fails with a transient error instead.
#[tokio::test]
async fn sessions_that_the_server_ended_as_idle_are_replaced() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().listen(false)).await;
    // A session gets a limit only with its last statement, so that no call races with the limit.
    database.sql(
        "CREATE TABLE limited (pid int);
         CREATE FUNCTION set_limit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO public.limited VALUES (pg_backend_pid());
             SET idle_session_timeout = 50;
             RETURN NEW;
         END $$;
         CREATE TRIGGER set_limit BEFORE INSERT ON alkstore.jobs
             FOR EACH ROW EXECUTE FUNCTION set_limit()",
    );
    let ended = async |pids: &str| {
        let left = format!("SELECT count(*) FROM pg_stat_activity WHERE pid IN ({pids})");
        eventually(async || database.sql(&left) == "0").await;
    };
    let work = queue(&store, "work");
    let enqueue_and_idle = async || {
        let id = enqueue(&work, 1).await;
        ended("SELECT pid FROM limited").await;
        id
    };
    let id = enqueue_and_idle().await;
    assert!(work.get_job(id).await.unwrap().is_some());
    enqueue_and_idle().await;
    let mut limits = vec!["idle_in_transaction_session_timeout"];
    // Postgres 17 and later have this one.
    let limit = "transaction_timeout";
    let setting = database.sql(&format!("SELECT current_setting('{limit}', true)"));
    if !setting.is_empty() {
        limits.push(limit);
    }
    for limit in &limits {
        enqueue_and_idle().await;
        let mut tx = store.begin_tx().await.unwrap();
        let pid = sqlx::query_scalar("SELECT pg_backend_pid()::text").fetch_one(tx.connection());
        let pid: String = pid.await.unwrap();
        // The limit of a transaction can end the session before it answers.
        let set = AssertSqlSafe(format!("SET LOCAL {limit} = 50"));
        tx.connection().execute(set).await.ok();
        ended(&pid).await;
        let error = tx.publish_tx("stream", &1).await.unwrap_err();
        assert!(error.is_transient(), "{limit}: {error}");
    }
    enqueue_and_idle().await;
    let claimed = work.claim_batch("w", 9).await.unwrap();
    assert_eq!(claimed.len(), 3 + limits.len());
    let sessions = database.sql("SELECT count(DISTINCT pid) FROM limited");
    assert_eq!(sessions, claimed.len().to_string());
}

#[tokio::test]
async fn operations_wait_for_a_connection_of_a_full_server() {
    let Some(server) =
        PostgresServer::start_or_skip(&ServerOptions::new().setting("max_connections", "8"))
    else {
        return;
    };
    let database = server.create_database();
    let options = PostgresOptions::new().pool(40).listen(false);
    let store = open_with(&database, options).await;
    let transactions = (0..40).map(|n| {
        let store = store.clone();
        async move {
            let mut tx = store.begin_tx().await?;
            tx.enqueue_tx("work", EnqueueOpts::default(), &n).await?;
            tx.commit().await
        }
    });
    for committed in soon(join_all(transactions)).await {
        committed.unwrap();
    }
    let claimed = queue(&store, "work").claim_batch("w", 50).await;
    assert_eq!(claimed.unwrap().len(), 40);
}

#[tokio::test]
async fn sessions_that_the_application_returned_in_a_transaction_are_closed() {
    let database = database();
    let options = PgPoolOptions::new().max_connections(3);
    let pool = options.connect(&database.url()).await.unwrap();
    let store = open_over(pool.clone()).await;
    let work = queue(&store, "work");
    for spoilt in ["BEGIN", "BEGIN; SELECT 1 / 0"] {
        let spoil = async || {
            let mut sessions = Vec::new();
            for _ in 0..3 {
                let mut session = pool.acquire().await.unwrap();
                session.execute(spoilt).await.ok();
                sessions.push(session);
            }
        };
        spoil().await;
        for n in 0..5 {
            enqueue(&work, n).await;
        }
        spoil().await;
        let tx = store.begin_tx().await.unwrap();
        tx.commit().await.unwrap();
        spoil().await;
        for _ in 0..4 {
            assert!(work.get_job(1).await.unwrap().is_some());
        }
        let stream = store.stream("stream").unwrap();
        spoil().await;
        stream.publish(&1).await.unwrap();
    }
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "10");
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.events"), "2");
}

#[test]
fn many_short_lived_runtimes_share_a_store() {
    let database = database();
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    // This runtime does not run while the others do, so its connections do not answer.
    let first = runtime();
    let store = first.block_on(async {
        let options = PostgresOptions::new().pool(3).listen(false);
        let store = open_with(&database, options).await;
        enqueue(&queue(&store, "work"), 0).await;
        store
    });
    for n in 0..50 {
        runtime().block_on(async {
            let work = queue(&store, "background");
            let background = tokio::spawn(async move {
                loop {
                    enqueue(&work, n).await;
                }
            });
            for _ in 0..3 {
                enqueue(&queue(&store, "work"), n).await;
            }
            assert!(!background.is_finished());
        });
    }
    first.block_on(enqueue(&queue(&store, "work"), 1));
    let kept = database.sql("SELECT count(*) FROM alkstore.jobs WHERE queue = 'work'");
    assert_eq!(kept, "152");
}

#[tokio::test]
async fn the_application_never_sees_the_engines_planner_settings() {
    let database = database();
    let options = PgPoolOptions::new().max_connections(1);
    let options = options.after_connect(|connection, _| {
        let set = "SET plan_cache_mode = force_custom_plan";
        Box::pin(async move { connection.execute(set).await.map(drop) })
    });
    let pool = options.connect(&database.url()).await.unwrap();
    let store = open_over(pool.clone()).await;
    let events = store.stream("events").unwrap();
    let settings = async || -> String {
        let text = "SELECT string_agg(concat_ws(' ', name, setting, source), ', ' ORDER BY name)
            FROM pg_settings WHERE category LIKE 'Query Tuning%'";
        sqlx::query_scalar(text).fetch_one(&pool).await.unwrap()
    };
    let before = settings().await;
    // Drops the call at each of its waits in turn, until one completes.
    for polls in 1.. {
        let mut call = Box::pin(events.get_offset("c"));
        let mut left = polls;
        let is_complete = std::future::poll_fn(|context| {
            left -= 1;
            match call.as_mut().poll(context) {
                std::task::Poll::Pending if left == 0 => false.into(),
                poll => poll.map(|offset| offset.unwrap() == 0),
            }
        })
        .await;
        drop(call);
        assert_eq!(settings().await, before, "after {polls} polls");
        if is_complete {
            break;
        }
    }
    database.sql("ALTER TABLE alkstore.offsets RENAME TO gone");
    events.get_offset("c").await.unwrap_err();
    assert_eq!(settings().await, before);
}
