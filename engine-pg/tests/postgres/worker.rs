//! Workers beside the limits of a server and a pool, and their log.

mod drain;
mod handler_acks;
mod handlers_in_tx;
mod health;
mod locked_batches;
mod per_commit;
mod shared_slots;
mod shutdown;
mod until_idle;

use std::time::{Duration, Instant};

use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Done, Failure};
use alkstore::{EnqueueOpts, JobState, QueueOpts, ScheduleOpts, StopToken, Store, Tx};
use alkstore_contract_tests::healthy;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::postgres::PgPoolOptions;

use crate::logs::Logs;
use crate::queue::progress::Running;
use crate::support::{database, enqueue, eventually, open, open_with, poll_sql, queue, within};

#[tokio::test(flavor = "multi_thread")]
async fn healthy_jobs_run_once() {
    healthy::run(async |connections| {
        let database = database();
        let options = PostgresOptions::new().pool(connections.pool);
        let engine = if connections.over_pool {
            let pool = PgPoolOptions::new().max_connections(connections.pool);
            options
                .over_pool(pool.connect_lazy(&database.url()).unwrap())
                .await
        } else {
            options.open(&database.url()).await
        };
        (Store::new(engine.unwrap()).boxed(), database)
    })
    .await;
}

#[tokio::test]
async fn a_transaction_that_the_server_ends_counts_as_an_attempt() {
    async fn idle(tx: &mut Tx<Postgres>, _: Attempt<()>, _: i64) -> Result<Done, Failure> {
        let limit = "SET LOCAL idle_in_transaction_session_timeout = 50";
        sqlx::query(limit).execute(tx.connection()).await?;
        tokio::time::sleep(Duration::from_millis(400)).await;
        Ok(Done)
    }
    let database = database();
    let store = open(&database).await;
    let opts = QueueOpts::default()
        .max_attempts(2)
        .backoff_base(Duration::ZERO);
    let work = store.queue("work", opts).unwrap().typed();
    let id = enqueue(&work, 1).await;
    let summary = store
        .worker("w", ())
        .handle_tx(work.slots(1), idle)
        .drain_now()
        .await
        .unwrap();
    assert_eq!((summary.retried, summary.dead), (1, 1));
    let job = work.get_job(id).await.unwrap().unwrap();
    assert_eq!((job.state, job.attempts), (JobState::Dead, 2));
    assert!(
        job.last_error
            .as_ref()
            .unwrap()
            .contains("idle-in-transaction"),
        "{job:?}"
    );
}

#[tokio::test]
async fn schedules_fire_while_transactions_hold_the_pool() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    store
        .schedule("s", "@every 1s", "work", &1, ScheduleOpts::default())
        .await
        .unwrap();
    let _tx = store.begin_tx().await.unwrap();
    tokio::select! {
        ended = store.run_schedules(StopToken::new()) => panic!("{ended:?}"),
        () = eventually(async || database.sql("SELECT count(*) FROM alkstore.jobs") != "0") => {}
    }
}

#[tokio::test]
async fn failed_attempts_are_logged_without_payloads_and_without_a_flood() {
    let (database, log) = (database(), Logs::warnings());
    let store = open(&database).await;
    let work = store
        .queue("work", QueueOpts::default().backoff_base(Duration::ZERO))
        .unwrap();
    let worker = store
        .worker("w", ())
        .handle(work.clone().typed().slots(8), async |_, _: i64| {
            Err::<Done, _>("no route".into())
        });
    let id = enqueue(&work, 1).await;
    worker.drain_now().await.unwrap();
    for (attempt, line) in [
        (1, "a job failed and will be retried"),
        (2, "a job failed and will be retried"),
        (3, "a job is dead"),
    ] {
        assert_eq!(
            log.count(&format!(
                r#"{line} queue="work" id={id} attempt={attempt} cause="no route""#
            )),
            1
        );
    }
    work.clone()
        .typed()
        .each(&["secret"; 100])
        .send()
        .await
        .unwrap();
    assert_eq!(worker.drain_now().await.unwrap().dead, 100);
    assert_eq!((log.count("not of the type"), log.count("secret")), (37, 0));
}

#[tokio::test]
async fn a_death_by_a_lapse_is_logged() {
    let (database, log) = (database(), Logs::warnings());
    let work = queue(&open(&database).await, "work");
    let id = work
        .enqueue(&1, EnqueueOpts::default().max_attempts(1))
        .await
        .unwrap();
    work.claim_one("w").await.unwrap().unwrap();
    database.sql("UPDATE alkstore.jobs SET claim_expires_at = 1");
    assert!(work.claim_one("w").await.unwrap().is_none());
    assert_eq!(
        log.count(&format!(
            r#"a job is dead queue="work" id={id} attempt=1 cause="the lease expired"#
        )),
        1
    );
}

#[tokio::test]
async fn a_warning_has_the_causes_of_its_error() {
    let (database, log) = (database(), Logs::warnings());
    let store = open(&database).await;
    database.sql("DROP TABLE alkstore.paused_queues");
    let worker = store
        .worker("w", ())
        .handle(queue(&store, "work").typed().slots(1), async |_, ()| {
            Ok(Done)
        });
    tokio::select! {
        ended = worker.run(StopToken::new()) => panic!("{ended:?}"),
        () = eventually(async || log.count("claiming jobs failed") > 0) => {}
    }
    assert_eq!(log.count("paused_queues\" does not exist"), 1);
}

/// The answer to a claim arrives while a handler blocks the worker's runtime for more than a lease.
#[tokio::test]
async fn jobs_that_are_claimed_for_a_blocked_runtime_keep_their_lease() {
    let database = database();
    let store = open(&database).await;
    database.sql(
        "CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM pg_sleep(0.3); RETURN new; END $$;
         CREATE TRIGGER slowly BEFORE UPDATE OF attempts ON alkstore.jobs
            FOR EACH ROW WHEN (new.payload = '2') EXECUTE FUNCTION slowly()",
    );
    let opts = QueueOpts::default().lease(Duration::from_secs(2));
    let work = store.queue("work", opts).unwrap().typed();
    work.each(&[0, 1, 2]).send().await.unwrap();
    let stop = StopToken::new();
    let worker = store
        .worker("w", stop.clone())
        .handle(work.slots(2), async |attempt, n| {
            if n == 1 {
                tokio::time::sleep(Duration::from_millis(150)).await;
                std::thread::sleep(Duration::from_secs(3));
            } else if n == 2 {
                attempt.state.cancel();
            }
            Ok(Done)
        });
    let summary = worker.run(stop).await.unwrap();
    assert_eq!((summary.done, summary.lost), (3, 0));
}

/// The worker still holds the job's lapsed claim, in a batch that fills.
#[tokio::test]
async fn a_job_that_is_claimed_again_for_a_blocked_runtime_keeps_its_lease() {
    let (database, clock, hour) = (database(), Clock::new(), Duration::from_secs(3600));
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    database.sql(
        "CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM pg_sleep(2); RETURN new; END $$;
         CREATE TRIGGER slowly BEFORE UPDATE OF attempts ON alkstore.jobs
            FOR EACH ROW WHEN (old.attempts = 1 AND new.attempts = 2) EXECUTE FUNCTION slowly()",
    );
    let work = queue(&store, "work").typed::<i64>();
    let id = work.job(&1).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle(work.batches(3).wait(hour), async |_, _| Ok(()));
    let running = tokio::spawn(worker.run(StopToken::new()));
    let holds = |condition| {
        database.sql(&format!(
            "SELECT {condition} FROM alkstore.jobs WHERE id = {id}"
        )) == "t"
    };
    eventually(async || holds("attempts = 1")).await;
    clock.advance(Duration::from_secs(400));
    // This only wakes the worker.
    work.job(&2).delay(hour).send().await.unwrap();
    let sleeping = "SELECT count(*) FROM pg_stat_activity
        WHERE wait_event = 'PgSleep' AND datname = current_database()";
    poll_sql(&database, sleeping, |value| value == "1").await;
    clock.advance(Duration::from_secs(100));
    let blocked = Instant::now();
    while !holds("attempts = 2 AND claim_expires_at - claimed_at >= 390") {
        assert!(blocked.elapsed().as_secs() < 20, "no heartbeat was sent");
        std::thread::sleep(Duration::from_millis(100));
    }
    running.abort();
}

#[tokio::test]
async fn a_failed_delivery_and_a_sweep_are_logged() {
    let (database, log) = (database(), Logs::warnings());
    let store = open(&database).await;
    let outbox = store.outbox("mail").unwrap();
    let id = outbox.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    outbox
        .run_once("w", async |_| Err::<(), _>("no route"))
        .await
        .unwrap();
    assert_eq!(
        log.count(&format!(
            r#"a job failed and will be retried queue="mail" id={id} attempt=1 cause="no route""#
        )),
        1
    );
    let work = queue(&store, "work");
    work.enqueue(&1, EnqueueOpts::default().expires(Duration::ZERO))
        .await
        .unwrap();
    work.sweep_expired().await.unwrap();
    assert_eq!(
        log.count(r#"expired jobs were marked as dead queue="work" jobs=1"#),
        1
    );
}

#[tokio::test]
async fn a_claim_logs_the_jobs_that_have_expired() {
    let (database, log) = (database(), Logs::warnings());
    let work = queue(&open(&database).await, "work");
    let expired = EnqueueOpts::default().expires(Duration::ZERO);
    // Few and many expired jobs are ended by different statements.
    for (jobs, lines) in [(1, 1), (18, 19)] {
        work.clone()
            .typed()
            .each(&vec![1; jobs])
            .__exact(expired.clone())
            .send()
            .await
            .unwrap();
        assert!(work.claim_one("w").await.unwrap().is_none());
        assert_eq!(log.count(r#"a job is dead queue="work""#), lines);
    }
}

/// The stop comes while the claim commits, which no cancel undoes.
#[tokio::test]
async fn a_stop_releases_the_jobs_of_a_slow_claim() {
    let database = database();
    let store = open(&database).await;
    database.sql(
        "CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(1.5); RETURN new; EXCEPTION WHEN query_canceled THEN RETURN new; END $$;
         CREATE CONSTRAINT TRIGGER slowly AFTER UPDATE ON alkstore.jobs INITIALLY DEFERRED
            FOR EACH ROW WHEN (new.attempts > old.attempts AND new.queue = 'work') EXECUTE FUNCTION slowly()",
    );
    let work = queue(&store, "work");
    let jobs = work.clone().typed::<i64>().slots(1);
    // An attempt in another queue keeps the worker from ending.
    let (other, may_end) = (queue(&store, "other").typed::<i64>(), StopToken::new());
    other.job(&2).send().await.unwrap();
    let has_begun = StopToken::new();
    let worker = store.worker("w", (has_begun.clone(), may_end.clone()));
    let worker = worker.handle(other.slots(1), async |attempt, _| {
        attempt.state.0.cancel();
        attempt.state.1.cancelled().await;
        Ok(())
    });
    let stop = StopToken::new();
    let running = tokio::spawn(worker.handle(jobs, async |_, _| Ok(())).run(stop.clone()));
    has_begun.cancelled().await;
    let id = enqueue(&work, 1).await;
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    poll_sql(&database, sleeping, |value| value == "1").await;
    stop.cancel();
    eventually(async || {
        let job = work.get_job(id).await.unwrap().unwrap();
        (job.state, job.attempts, job.claims) == (JobState::Pending, 0, 1)
    })
    .await;
    may_end.cancel();
    let summary = running.await.unwrap().unwrap();
    assert_eq!((summary.released, summary.done), (1, 1));
}

/// Claims with a bound in bytes have a statement each, so one can commit while the next meets a lock.
#[tokio::test]
async fn a_blocked_claim_loses_no_jobs_of_another() {
    let database = database();
    let store = open(&database).await;
    database.sql(
        "CREATE SEQUENCE claims;
         CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(0.01);
            IF nextval('claims') % 3 = 0 THEN RAISE lock_not_available; END IF; RETURN NULL; END $$;
         CREATE TRIGGER block BEFORE UPDATE OF claimed_at ON alkstore.jobs EXECUTE FUNCTION block()",
    );
    let work = queue(&store, "work").typed::<i64>();
    work.each(&[0; 5000]).send().await.unwrap();
    let worker = || {
        store
            .worker("w", ())
            .handle(work.slots(2), async |_, _| Ok(()))
    };
    let workers = [(); 4].map(|()| Running::start(worker()));
    let all_done = async {
        while database.sql("SELECT count(*) FROM alkstore.jobs") != "0" {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    // Well within a lease.
    within(Duration::from_secs(100), all_done).await;
    for worker in workers {
        assert_eq!(worker.stop().await.lost, 0);
    }
}
