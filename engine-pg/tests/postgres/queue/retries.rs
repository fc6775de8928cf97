//! The statement that retries, releases and fails jobs.

use alkstore::engine::{ClaimId, Outcome, Queues as _, Scope, Settlement};
use alkstore::testing::Clock;
use alkstore::{DAY, Job, OnConflict, Policy, SECOND, Store};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{database, enqueue, open, open_with, queue, soon};

async fn settle(store: &Store<Postgres>, outcomes: &[(&Job, Outcome<'_>)]) {
    let settlements = Vec::from_iter(outcomes.iter().map(|(job, outcome)| {
        let (queue, id, claims) = (&*job.queue, job.id, job.claims);
        let mut settlement = Settlement::release(ClaimId { queue, id, claims });
        (settlement.outcome, settlement.has_effects) = (*outcome, true);
        settlement
    }));
    let engine = store.engine();
    let applied = engine.settle_claims(Scope::AutoCommit, &settlements).await;
    assert_eq!(applied.unwrap().to_vec(), vec![true; outcomes.len()]);
}

/// Each job was enqueued by a clock that was ahead, and has failed once.
#[tokio::test]
async fn each_outcome_changes_only_its_own_times() -> alkstore::Result<()> {
    const AHEAD: i64 = 3600;
    let (database, clock) = (database(), Clock::stopped());
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let work = queue(&store, "work").typed::<i64>();
    let policy = Policy::default().group_limit(1).free_group_on_retry();
    work.set_policy(policy).await?;
    let error = "again";
    let retry = |delay| Outcome::Retry { delay, error };
    let release = |delay| Outcome::Release { delay };
    // The expected `run_at`, `created_at` and `claimed_at` are in seconds from now.
    for (outcome, is_grouped, attempts, error_age, expected) in [
        (retry(0), false, 2, 0, [0, AHEAD, 0]),
        (retry(60), false, 2, 0, [60, AHEAD, 0]),
        (retry(60), true, 2, 0, [60, 0, 0]),
        (release(0), false, 2, 0, [AHEAD, AHEAD, 0]),
        // `claimed_at` is only rounded up if the snooze would otherwise look like a backoff.
        (release(60), false, 2, 0, [60, 0, 1]),
        (release(60), false, 2, 1, [60, 0, 0]),
        (release(60), false, 1, 0, [60, 0, 0]),
    ] {
        let id = match is_grouped {
            true => work.job(&0).group("a").send().await?,
            false => work.job(&0).send().await?,
        };
        let first = work.claim_one("w").await?.unwrap();
        assert!(first.retry(error, Some(0)).await?);
        clock.advance(error_age * SECOND);
        let claim = work.claim_one("w").await?.unwrap();
        let now = claim.claimed_at.unwrap();
        database.sql(&format!(
            "UPDATE alkstore.jobs SET run_at = {now} + {AHEAD}, created_at = {now} + {AHEAD},
                attempts = {attempts}, released = 2 - {attempts}"
        ));
        settle(&store, &[(claim.job(), outcome)]).await;
        let job = work.get_job(id).await?.unwrap();
        assert_eq!(
            [job.run_at, job.created_at, job.claimed_at.unwrap()].map(|time| time - now),
            expected,
            "{outcome:?}, grouped: {is_grouped}, attempt {attempts}, error {error_age} s ago"
        );
        assert!(work.cancel(id).await?);
    }
    Ok(())
}

/// The store that settles has sent no wake before, so it can't leave this one to its debouncer.
#[tokio::test]
async fn a_retry_or_a_death_in_a_group_wakes_other_processes() -> alkstore::Result<()> {
    let database = database();
    let other = open_with(&database, PostgresOptions::new().reread_interval(DAY)).await;
    let (delay, error) = (0, "again");
    for outcome in [Outcome::Retry { delay, error }, Outcome::Dead { error }] {
        let work = queue(&other, "work").typed::<i64>();
        work.job(&0).group("a").send().await?;
        let claim = work.claim_one("w").await?.unwrap();
        let store = open(&database).await;
        let mut wakes = queue(&other, "work").listen().await?;
        settle(&store, &[(claim.job(), outcome)]).await;
        assert!(soon(wakes.recv()).await.is_some());
    }
    Ok(())
}

/// No sweep would delete the key of the done job.
#[tokio::test]
async fn only_a_dead_job_keeps_its_key() -> alkstore::Result<()> {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    for key in ["done", "dead"] {
        work.job(&0).unique(key, OnConflict::Keep).send().await?;
    }
    let claims = work.claim_batch("w", 3).await?;
    let (done, dead) = (Outcome::Done, Outcome::Dead { error: "declined" });
    let outcomes = [(0, done), (1, dead)].map(|(at, end)| (claims[at].job(), end));
    settle(&store, &outcomes).await;
    let keys = "SELECT array_agg(key) FROM alkstore.unique_keys";
    assert_eq!(database.sql(keys), "{dead}");
    Ok(())
}

/// An enqueue refuses a negative retention, but an import doesn't.
#[tokio::test]
async fn a_job_with_a_negative_retention_can_die() {
    let database = database();
    let work = queue(&open(&database).await, "work");
    enqueue(&work, 0).await;
    database.sql("UPDATE alkstore.jobs SET dead_letter_retention_s = -1");
    let claim = work.claim_one("w").await.unwrap().unwrap();
    assert!(claim.fail(None).await.unwrap());
    let kept_for = database.sql("SELECT purge_at::numeric - died_at FROM alkstore.dead_jobs");
    assert_eq!(kept_for, "-1");
}
