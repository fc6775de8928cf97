//! The ack that `handle_tx` sends with its commit.

use std::time::Duration;

use alkstore::{JobState, Policy};
use alkstore_postgres::PostgresOptions;

use crate::support::{database, open, open_with, queue};

#[tokio::test]
async fn the_ack_sees_a_signal_or_policy_that_arrived_after_the_claim() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<bool>();
    let worker = store.worker("w", work.clone());
    let worker = worker.handle_tx(work.slots(1), async |_, job, sets_policy| {
        job.state
            .workflow(job.id)
            .signal_untyped("late", &())
            .await?;
        if sets_policy {
            let policy = Policy::default().keep_done(Duration::from_secs(600));
            job.state.set_policy(policy).await?;
        }
        Ok(())
    });
    for (sets_policy, state, signals) in [(false, None, "0"), (true, Some(JobState::Done), "1")] {
        let id = work.job(&sets_policy).send().await.unwrap();
        assert_eq!(worker.drain_now().await.unwrap().done, 1);
        assert_eq!(work.get_job(id).await.unwrap().map(|job| job.state), state);
        assert_eq!(
            database.sql("SELECT count(*) FROM alkstore.signals"),
            signals
        );
    }
}

/// A sequential scan is cheapest for tiny tables, but the plan would be kept as they grow.
#[tokio::test]
async fn the_ack_never_scans_a_table() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().pool(1)).await;
    let work = queue(&store, "work").typed::<()>();
    work.each(&[(); 8]).send().await.unwrap();
    database.sql(
        "ANALYZE alkstore.jobs, alkstore.policies;
         CREATE FUNCTION check_scans() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             ASSERT pg_stat_get_xact_numscans('alkstore.jobs'::regclass) = 0;
             ASSERT pg_stat_get_xact_numscans('alkstore.policies'::regclass) = 0;
             ASSERT current_setting('enable_seqscan')::bool, 'deferred triggers are planned normally';
             RETURN NULL;
         END $$;
         CREATE CONSTRAINT TRIGGER checked AFTER DELETE ON alkstore.jobs INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION check_scans()",
    );
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(work.slots(1), async |_, _, ()| Ok(()));
    assert_eq!(worker.drain_now().await.unwrap().done, 8);

    work.each(&[(); 16]).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(work.batches(2), async |_, _, jobs| {
        assert_eq!(jobs.len(), 2, "a batch failed and was split");
        Ok(())
    });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.done, drained.failures), (16, vec![]));
}

#[tokio::test]
async fn the_fast_path_matches_the_general_ack_on_random_jobs() {
    let database = database();
    let store = open(&database).await;
    let policy = Policy::default().keep_done(Duration::from_secs(600));
    queue(&store, "kept").set_policy(policy).await.unwrap();
    let work = queue(&store, "work").typed::<()>();
    work.each(&[(); 300])
        .then(work.job(&()))
        .send()
        .await
        .unwrap();
    database.sql(
        "SELECT setseed(0.5);
         UPDATE alkstore.jobs SET worker_id = 'w', attempts = 1, released = (random() < 0.1)::int,
             claim_expires_at = 99 + floor(random() * 5),
             queue = CASE WHEN random() < 0.2 THEN 'kept' ELSE queue END,
             unique_key = CASE WHEN random() < 0.2 THEN id::text END,
             group_key = CASE WHEN random() < 0.2 THEN id::text END,
             member_of = CASE WHEN random() < 0.2 THEN member_of END",
    );
    let outcome = |ack: &str| {
        // Fan-in checks read `xmax`, which a rollback leaves set, so start with new row versions.
        database.sql("UPDATE alkstore.jobs SET attempts = attempts");
        database.sql(&format!(
            "BEGIN;
             SELECT id, {ack} FROM (
                 SELECT id, CASE WHEN id % 11 = 0 THEN 'wrong' ELSE queue END AS queue FROM alkstore.jobs ORDER BY id
             ) AS claims;
             SELECT id FROM alkstore.jobs ORDER BY id;
             SELECT id FROM alkstore.done_jobs ORDER BY id;
             SELECT * FROM alkstore.ended_members ORDER BY 2;
             SELECT queue, group_key, fan_in FROM alkstore.group_checks ORDER BY 1, 2, 3;
             ROLLBACK"
        ))
    };
    let general =
        outcome("(alkstore.end_job(100, queue, id, 'done', 1, gives_way => true)).has_ended");
    assert!(
        general.contains("|t") && general.contains("|f"),
        "{general}"
    );
    assert_eq!(outcome("alkstore.ack_handled(100, queue, id, 1)"), general);
    // A repeated id also makes the batch fall back to `end_job`.
    for ids in ["id", "id, id, -id"] {
        let acked = format!("SELECT alkstore.ack_all_handled(100, queue, ARRAY[{ids}], 1)");
        assert_eq!(outcome(&format!("ARRAY({acked}) = ARRAY[id]")), general);
    }
}
