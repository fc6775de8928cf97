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
        job.state.signal(job.id, "late", &()).await?;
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
}
