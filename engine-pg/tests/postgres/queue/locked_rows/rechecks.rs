//! Calls that must wait for a locked row, and then act on what the other transaction has committed.

use alkstore::engine::{Advance, FanIns as _, Locks as _};
use alkstore::{EnqueueOutcome, StopToken, Tx};
use sqlx::Executor as _;
use tokio::sync::{mpsc, oneshot};

use super::*;

const TAKE_OVER: &str = "UPDATE alkstore.jobs SET attempts = attempts + 1, worker_id = 'other', claim_expires_at = 1e12";

impl Site {
    async fn begin(&self) -> Tx<Postgres> {
        self.store.begin_tx().await.unwrap()
    }

    async fn assert_backs_off(&self, call: impl Future<Output: std::fmt::Debug>) {
        let backs_off = async {
            poll_sql(&self.database, WAITS, |waits| waits != "0").await;
            poll_sql(&self.database, WAITS, |waits| waits == "0").await;
        };
        tokio::select! {
            result = call => panic!("the call ended: {result:?}"),
            () = backs_off => {}
        }
    }

    /// Locks `table`, and commits `change` once `call` is waiting.
    async fn overtake<T>(&self, table: &str, change: &str, call: impl Future<Output = T>) -> T {
        let mut rival = self.lock(&[table]).await;
        let commit = async {
            poll_sql(&self.database, WAITS, |waits| waits != "0").await;
            run(&mut rival, &format!("{change}; COMMIT")).await;
        };
        tokio::join!(soon(call), commit).0
    }
}

#[tokio::test]
async fn a_cancel_spares_a_member_that_has_begun_to_owe() {
    let site = Site::new(Policy::default()).await;
    let sent = site
        .work
        .each(&[0])
        .then(site.work.job(&0))
        .send()
        .await
        .unwrap();
    let (engine, mut tx) = (site.store.engine(), site.begin().await);
    let fan_in = engine
        .find_fan_in(Scope::AutoCommit, sent.id)
        .await
        .unwrap()
        .unwrap();
    let owe = r#"UPDATE alkstore.jobs SET run_id = id, headers = '{"alkstore-saga":"' || id || '/owes"}'"#;
    let cancel = engine.cancel_members(Scope::InTx(tx.connection()), &fan_in);
    assert!(site.overtake("jobs", owe, cancel).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_tick_is_advanced_once() {
    let site = Site::new(Policy::default()).await;
    site.work.job(&0).every("s", HOUR).await.unwrap();
    site.database
        .sql("UPDATE alkstore.schedules SET next_at = 1");
    let (steps, mut tx) = (
        [Advance {
            name: "s",
            from: 1,
            to: 2,
        }],
        site.begin().await,
    );
    let advance = site
        .store
        .engine()
        .advance_schedules(Scope::InTx(tx.connection()), &steps);
    let advanced = site.overtake(
        "schedules",
        "UPDATE alkstore.schedules SET next_at = 2",
        advance,
    );
    assert_eq!(*advanced.await.unwrap(), [false]);
}

#[rstest]
#[case::job("jobs", "claim_expires_at")]
#[case::lock("locks", "expires_at")]
#[tokio::test]
async fn a_lease_that_expires_during_the_wait_is_not_renewed(
    #[case] table: &str,
    #[case] column: &str,
) {
    let site = Site::new(Policy::default()).await;
    let (engine, job) = (site.store.engine(), site.running().await);
    let token = engine.acquire_lock("l", "a", 60).await.unwrap().unwrap();
    let renew = async {
        match table {
            "jobs" => job.heartbeat(60).await,
            _ => engine.renew_lock("l", token, 60).await,
        }
    };
    // The statement starts again after waiting for 100 ms, so the lease must end before that.
    let mut rival = site.lock(&[table]).await;
    let shorten = format!(
        "UPDATE alkstore.{table} SET {column} = floor(date_part('epoch', clock_timestamp()) + 0.1);
        SELECT pg_sleep_until(to_timestamp({column} + 0.94)) FROM alkstore.{table}"
    );
    run(&mut rival, &shorten).await;
    let (renewed, ()) = tokio::join!(
        soon(renew),
        run(&mut rival, "SELECT pg_sleep(0.065); COMMIT")
    );
    assert!(!renewed.unwrap());
}

#[tokio::test]
async fn keep_enqueues_a_new_job_after_a_deletion() {
    let site = Site::new(Policy::default()).await;
    let job = || site.work.job(&0).unique("k", OnConflict::Keep);
    job().send().await.unwrap();
    let mut tx = site.begin().await;
    let sent = site.overtake("jobs", "DELETE FROM alkstore.jobs", job().send_tx(&mut tx));
    assert_eq!(sent.await.unwrap().outcome, EnqueueOutcome::New);
}

#[tokio::test]
async fn a_replacement_spares_a_job_that_has_just_been_claimed() {
    let site = Site::new(Policy::default()).await;
    site.send_keyed().await;
    let mut tx = site.begin().await;
    let delete = "SELECT alkstore.delete_replaced(0, queue, unique_key, id) FROM alkstore.jobs";
    site.overtake("jobs", TAKE_OVER, run(tx.connection(), delete))
        .await;
    tx.commit().await.unwrap();
    let keyed = "SELECT count(*) FROM alkstore.jobs JOIN alkstore.unique_keys ON job = id";
    assert_eq!(site.database.sql(keyed), "1");
}

/// The job has never been claimed, so only the sender's released lock shows that it may have a request.
#[tokio::test]
async fn a_replacement_does_not_inherit_a_request_that_its_snapshot_hides() {
    let site = Site::new(Policy::default()).await;
    let job = || site.work.job(&0).unique("k", OnConflict::Replace);
    let id = job().send().await.unwrap().id;
    let mut tx = site.begin().await;
    run(
        tx.connection(),
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1",
    )
    .await;
    site.database.sql(&format!(
        "SELECT alkstore.store_cancel_request(0, 'work', {id})"
    ));
    assert_ne!(job().send_tx(&mut tx).await.unwrap().id, id);
}

#[tokio::test]
async fn a_checkpoint_fails_after_a_takeover() {
    let site = Site::new(Policy::default()).await;
    site.running().await;
    let mut tx = site.begin().await;
    let save = tx.connection().execute(
        "SELECT alkstore.apply_step(jsonb_build_object('queue', queue, 'job', id, 'claims', 1, 'worker', 'w',
            'number', 1, 'name', 'book', 'value', '0')) FROM alkstore.jobs",
    );
    let error = site.overtake("jobs", TAKE_OVER, save).await.unwrap_err();
    assert!(error.to_string().contains("the claim is lost"), "{error}");
}

/// The first workflow keeps its claim. The others' saves form a batch behind it, and are then repeated alone.
#[tokio::test]
async fn no_step_is_saved_during_a_takeover() {
    let site = Site::new(Policy::default()).await;
    site.work.each(&[0; 4]).send().await.unwrap();
    let (sender, mut started) = mpsc::unbounded_channel();
    let worker = site.store.worker("w", sender);
    let worker = worker.handle(site.work.slots(4), async |run, _| {
        run.step("first", async || Ok(())).await?;
        let wait = async || {
            let (finish, finished) = oneshot::channel::<()>();
            run.state.send((run.id, finish))?;
            Ok(finished.await.ok())
        };
        run.step("second", wait).await.map(drop)
    });
    let take_over = async {
        let mut steps = Vec::new();
        while steps.len() < 4 {
            steps.extend(started.recv().await);
        }
        let mut rival = begin(&site.database.url(), "").await;
        run(
            &mut rival,
            &format!("{TAKE_OVER} WHERE id <> {}", steps[0].0),
        )
        .await;
        drop(steps);
        let polling = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        poll_sql(&site.database, polling, |count| count != "0").await;
        run(&mut rival, "COMMIT").await;
    };
    let (summary, ()) = tokio::join!(soon(worker.run_until_idle(StopToken::new())), take_over);
    assert_eq!(summary.unwrap().done, 1);
    assert_eq!(
        site.database
            .sql("SELECT DISTINCT name FROM alkstore.steps"),
        "first"
    );
}

#[tokio::test]
async fn staged_events_follow_a_concurrent_publish() {
    let site = Site::new(Policy::default()).await;
    site.store.stream("s").unwrap().publish(&0).await.unwrap();
    let mut tx = site.begin().await;
    let stage = "SELECT alkstore.append('s', '0'); SELECT alkstore.move_staged('s', true, 9, 999)";
    site.overtake(
        "streams",
        "UPDATE alkstore.streams SET head = 7",
        run(tx.connection(), stage),
    )
    .await;
    tx.commit().await.unwrap();
    assert_eq!(
        site.database
            .sql(r#"SELECT max("offset") FROM alkstore.events"#),
        "8"
    );
}

/// Outside a transaction, these statements set their own timeout.
#[tokio::test]
async fn calls_that_may_wait_keep_the_transactions_lock_timeout() -> alkstore::Result<()> {
    let site = Site::new(Policy::default()).await;
    let (engine, job) = (site.store.engine(), site.running().await);
    let plain = [site.running().await, site.running().await];
    let with_effects = [site.running().await, site.running().await];
    site.work.job(&0).every("s", HOUR).await?;
    let sent = site.work.each(&[0]).then(site.work.job(&0)).send().await?;
    let fan_in = engine
        .find_fan_in(Scope::AutoCommit, sent.id)
        .await?
        .unwrap();
    let token = engine.acquire_lock("l", "a", 60).await?.unwrap();
    let mut tx = site.begin().await;
    run(tx.connection(), "SET LOCAL lock_timeout = '9s'").await;

    site.work
        .job(&0)
        .unique("k", OnConflict::Replace)
        .send_tx(&mut tx)
        .await?;
    site.work
        .workflow(job.id)
        .request_cancel_tx(&mut tx)
        .await?;
    tx.ack_tx(&job).await?;
    tx.publish_tx("s", &0).await?;
    let connection = tx.connection();
    for (jobs, has_effects) in [(&plain, false), (&with_effects, true)] {
        let mut acks = jobs.each_ref().map(|job| ack(job));
        acks[0].has_effects = has_effects;
        engine.settle_claims(Scope::InTx(connection), &acks).await?;
    }
    let schedule = engine
        .lock_schedule(Scope::InTx(connection), "s")
        .await?
        .unwrap();
    engine
        .put_schedule(Scope::InTx(connection), &schedule, true)
        .await?;
    let steps = [Advance {
        name: "s",
        from: schedule.next_at,
        to: 2,
    }];
    engine
        .advance_schedules(Scope::InTx(connection), &steps)
        .await?;
    engine
        .lock_cron_schedules(Scope::InTx(connection), 0, 0, 9)
        .await?;
    engine
        .check_lock(Scope::InTx(connection), "l", token)
        .await?;
    engine
        .cancel_members(Scope::InTx(connection), &fan_in)
        .await?;
    engine
        .cancel_job_in(Scope::InTx(connection), "work", sent.id)
        .await?;
    engine
        .take_dead(Scope::InTx(connection), "work", &[sent.id])
        .await?;
    engine
        .save_offset(Scope::InTx(connection), "s", "c", 1)
        .await?;
    engine
        .rewind_offset(Scope::InTx(connection), "s", "c", 0)
        .await?;
    engine
        .advance_offset(Scope::InTx(connection), "s", "c", 0, 1)
        .await?;
    let timeout = sqlx::query_scalar::<_, String>("SHOW lock_timeout");
    assert_eq!(timeout.fetch_one(connection).await.unwrap(), "9s");
    Ok(())
}

/// Otherwise it could extend a lease that expired during the wait.
#[tokio::test]
async fn a_heartbeat_reads_the_clock_after_its_wait() {
    const SECONDS: &str = "extract(epoch FROM clock_timestamp())";
    let site = Site::new(Policy::default()).await;
    let job = site.running().await;
    let mut rival = site.lock(&["jobs"]).await;
    // The heartbeat starts 50 ms before a full second, so that its first wait spans it.
    let approach = format!("SELECT pg_sleep((1.95 - {SECONDS} % 1) % 1)");
    run(&mut rival, &approach).await;
    let next_second = format!("SELECT ceil({SECONDS})::bigint");
    let next_second = sqlx::query_scalar::<_, i64>(sqlx::AssertSqlSafe(next_second));
    let next_second = next_second.fetch_one(&mut rival).await.unwrap();
    let unlock = format!("SELECT pg_sleep({next_second}.005 - {SECONDS}); COMMIT");
    let (extended, ()) = tokio::join!(soon(job.heartbeat(600)), async {
        run(&mut rival, &unlock).await;
    });
    assert!(extended.unwrap());
    let stored = site.work.get_job(job.id).await.unwrap().unwrap();
    assert!(stored.claim_expires_at >= Some(next_second + 600));
}

/// A call that kept waiting would occupy its connection.
#[tokio::test]
async fn calls_outside_a_transaction_wait_only_briefly_at_a_time() -> alkstore::Result<()> {
    let site = Site::new(Policy::default()).await;
    // Unlike the engine's own sessions, an application's have no default lock timeout.
    let pool = sqlx::PgPool::connect(&site.database.url()).await.unwrap();
    let store = Store::new(PostgresOptions::new().over_pool(pool).await?);
    let engine = store.engine();
    let jobs = [site.running().await, site.running().await];
    let acks = jobs.each_ref().map(|job| ack(job));
    let releases = acks.map(|ack| Settlement::release(ack.claim));
    let token = engine.acquire_lock("l", "a", 600).await?.unwrap();
    site.work.job(&0).every("s", HOUR).await?;
    let stream = store.stream("s")?;
    stream.publish(&0).await?;
    engine.register_consumer("s", "c").await?;
    site.database.sql("SELECT alkstore.append('s', '0')");
    let (unstaged, new) = (store.stream("unstaged")?, store.stream("new")?);
    unstaged.publish(&0).await?;
    let mut rival = site
        .lock(&["jobs", "locks", "schedules", "streams", "offsets"])
        .await;
    let create = "INSERT INTO alkstore.streams (name, head) VALUES ('new', 0)";
    run(&mut rival, create).await;
    let mut general_acks = acks;
    general_acks[0].has_effects = true;
    for batch in [&acks[..1], &acks, &general_acks, &releases[..1], &releases] {
        site.assert_backs_off(engine.settle_claims(Scope::AutoCommit, batch))
            .await;
    }
    site.assert_backs_off(engine.extend_claims(&[acks[0].claim], 60))
        .await;
    site.assert_backs_off(engine.renew_lock("l", token, 60))
        .await;
    site.assert_backs_off(engine.release_lock("l", token)).await;
    site.assert_backs_off(engine.delete_schedule("s")).await;
    site.assert_backs_off(engine.save_offset(Scope::AutoCommit, "s", "c", 1))
        .await;
    for stream in [stream, unstaged, new] {
        site.assert_backs_off(stream.publish(&0)).await;
    }
    Ok(())
}
