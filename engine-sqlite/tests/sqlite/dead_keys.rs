//! The rows that remember whether a dead job's key has been used again.

use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::worker::{Failure, StepRetry};
use alkstore::{DAY, HOUR, OnConflict, QueueOpts};
use alkstore_sqlite::SqliteOptions;
use rstest::rstest;

use crate::support::Files;

/// A reserved key is kept by the sweep, and any other by the job's death.
#[rstest]
#[case::reserved(HOUR)]
#[case::unreserved(Duration::ZERO)]
#[tokio::test]
async fn the_key_of_a_dead_job_is_kept_until_the_job_is_deleted(
    #[case] unique_for: Duration,
) -> Result<(), Failure> {
    let (files, clock) = (Files::new(), Clock::stopped());
    let store = files
        .open_with(SqliteOptions::new().clock(&clock))
        .await
        .boxed();
    let work = store.queue("work", QueueOpts::default())?.typed::<String>();
    for key in ["failed step", "done", "dead"].map(String::from) {
        work.job(&key)
            .unique(&key, OnConflict::Keep)
            .unique_for(unique_for)
            .send()
            .await?;
    }
    let worker = store
        .worker("w", ())
        .handle(work.slots(1), async |run, key: String| {
            let fail = async || Err(Failure::permanent("refused"));
            run.step("first", async || Ok(())).await?;
            match &*key {
                "done" => Ok(()),
                "dead" => fail().await,
                _ => run.try_step("call", StepRetry::attempts(1), fail).await?,
            }
        });
    assert_eq!(worker.drain_for(&clock, HOUR).await?.dead, 2);
    clock.advance(DAY);
    work.sweep_expired().await?;
    let pool = files.pool().await;
    let keys =
        || sqlx::query_scalar::<_, String>("SELECT key FROM __alkstore_unique_keys ORDER BY key");
    assert_eq!(keys().fetch_all(&pool).await?, ["dead", "failed step"]);
    assert_eq!(work.purge_dead(|_| true, 9).await?.changed, 2);
    assert_eq!(keys().fetch_all(&pool).await?, [""; 0]);
    Ok(())
}
