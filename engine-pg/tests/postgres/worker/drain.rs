//! Drains beside jobs and schedules that a transaction has locked.

use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::worker::Done;
use alkstore::{HOUR, Policy, SECOND, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use rstest::rstest;

use crate::relay::Relay;
use crate::support::{database, eventually, open_migrated, open_with, queue};

/// At the higher rates, the next claim is due just after one of the pauses for the locked job.
#[rstest]
#[tokio::test]
async fn a_drain_uses_the_whole_rate_beside_a_locked_job(
    #[values((Clock::new(), 2), (Clock::stopped(), 4), (Clock::stopped(), 3))] case: (Clock, i64),
) {
    let (database, (clock, rate)) = (database(), case);
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let mut worker = store.worker("w", ());
    let mut tx = store.begin_tx().await.unwrap();
    for (name, jobs) in [("locked", 1), ("work", 99)] {
        let work = queue(&store, name).typed::<i64>();
        work.set_policy(Policy::default().rate(rate, Duration::from_secs(1)))
            .await
            .unwrap();
        let ids = work.each(&vec![0; jobs]).send().await.unwrap();
        if let [id] = ids[..] {
            work.cancel_tx(&mut tx, id).await.unwrap();
        }
        worker = worker.handle(work.slots(4), async |_, _| Ok(Done));
    }
    let summary = worker
        .drain_for(&clock, Duration::from_secs(10))
        .await
        .unwrap();
    assert!(summary.done >= 10 * rate.unsigned_abs(), "{summary:?}");
}

#[rstest]
#[tokio::test]
async fn a_drain_uses_the_rate_of_a_group_beside_a_locked_job(
    #[values("work", "other")] locked: &str,
) {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let (database, clock) = (server.create_database(), Clock::stopped());
    let relay = Relay::to(server.address());
    let url = relay.url(&database);
    let options = PostgresOptions::new().clock(&clock);
    let store = Store::new(options.open(&url).await.unwrap());
    let jobs = |name| queue(&store, name).typed::<i64>();
    let mut worker = store.worker("w", ());
    for name in ["work", "other"] {
        let policy = Policy::default().group_rate(3, SECOND);
        jobs(name).set_policy(policy).await.unwrap();
        worker = worker.handle(jobs(name).slots(4), async |_, _| Ok(()));
    }
    let id = jobs(locked).job(&0).group("a").send().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(jobs(locked).cancel_tx(&mut tx, id).await.unwrap());
    jobs("work").each(&[0; 25]).group("b").send().await.unwrap();

    let before = relay.round_trips();
    let drained = worker.drain_for(&clock, 5 * SECOND / 2).await.unwrap();
    let round_trips = relay.round_trips() - before;
    assert_eq!(drained.done, 8, "in {round_trips} round trips");
    assert!(round_trips < 3000, "{round_trips} round trips");
}

#[tokio::test]
async fn a_delayed_job_runs_at_its_time_beside_a_locked_one() {
    let (database, clock) = (database(), Clock::stopped());
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let work = queue(&store, "work").typed::<i64>();
    let start = store.now().await.unwrap();
    let id = work.job(&0).delay(SECOND).send().await.unwrap();
    work.job(&1).delay(2 * SECOND).send().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(work.cancel_tx(&mut tx, id).await.unwrap());
    clock.advance(Duration::from_millis(1980));
    let worker = store.worker("w", store.clone());
    let worker = worker.handle(work.slots(1), async move |attempt, _| {
        assert_eq!(attempt.state.now().await?, start + 2 * SECOND);
        Ok(())
    });
    let drained = worker.drain_for(&clock, SECOND).await.unwrap();
    assert_eq!((drained.done, drained.failures), (1, vec![]));
}

#[rstest]
#[tokio::test]
async fn a_drain_names_the_locked_schedule(#[values(true, false)] is_cron: bool) {
    let (database, clock) = (database(), Clock::stopped());
    let options = PostgresOptions::new().clock(&clock);
    let store = open_with(&database, options.clone()).await;
    let work = queue(&store, "work").typed();
    work.job(&1).every("a later one", 100 * HOUR).await.unwrap();
    let schedule = match is_cron {
        true => work.job(&1).cron("report", "@hourly", "UTC"),
        false => work.job(&1).every("report", HOUR),
    };
    schedule.await.unwrap();
    clock.advance(2 * HOUR);
    let mut tx = store.begin_tx().await.unwrap();
    let lock = sqlx::query("SELECT FROM alkstore.schedules FOR UPDATE");
    lock.execute(tx.connection()).await.unwrap();
    let impatient = open_migrated(&database, options.operation_timeout(SECOND)).await;
    let worker = impatient.worker("w", ()).schedules();
    // On a busy machine, a single statement can time out first.
    eventually(async || {
        let error = worker.drain_now().await.unwrap_err();
        format!("{error:#}").contains(r#"locked the schedule "report""#)
    })
    .await;
}
