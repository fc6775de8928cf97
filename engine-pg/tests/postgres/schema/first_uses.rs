//! Overlapping transactions that each raise the schema version by first using a feature.

use alkstore::Store;
use alkstore_postgres::Postgres;
use rstest::rstest;
use sqlx::{Executor as _, PgConnection};

use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, enqueue, open, queue};

/// The schema versions required by appends, groups, fan-ins and signals. Each of these can first be
/// used inside an application's transaction.
pub(crate) const VERSIONS: [i64; 4] = [8, 10, 20, 21];

/// Uses the feature that needs `version`. `job` must be a live job in the queue `work`.
pub(crate) async fn use_feature(
    store: &Store<Postgres>,
    connection: &mut PgConnection,
    version: i64,
    job: i64,
) {
    let work = queue(store, "work").typed::<i64>();
    let tx = &mut store.join_tx(connection);
    let used = match version {
        8 => {
            store
                .stream("events")
                .unwrap()
                .typed()
                .event(&1)
                .send_tx(tx)
                .await
        }
        10 => work.job(&1).group("g").send_tx(tx).await.map(drop),
        20 => work
            .each(&[1])
            .then(work.job(&1))
            .send_tx(tx)
            .await
            .map(drop),
        _ => work
            .workflow(job)
            .signal_untyped_tx(tx, "paid", &())
            .await
            .map(drop),
    };
    used.unwrap();
}

#[rstest]
#[tokio::test]
async fn overlapping_first_uses_commit_and_leave_the_higher_version(
    #[values("REPEATABLE READ", "SERIALIZABLE")] level: &str,
) {
    let database = database();
    let store = open(&database).await;
    let job = enqueue(&queue(&store, "work"), 1).await;
    let mut quick = begin(&database.url(), "").await;
    let mut slow = begin(&database.url(), &format!("ISOLATION LEVEL {level}")).await;
    for first in VERSIONS.into_iter().rev() {
        for second in VERSIONS.into_iter().rev() {
            use_feature(&store, &mut slow, second, job).await;
            use_feature(&store, &mut quick, first, job).await;
            run(&mut quick, "COMMIT AND CHAIN").await;
            run(&mut slow, "COMMIT AND CHAIN").await;
            let version = store.stats().await.unwrap().facts["schema_version"];
            assert_eq!(version, first.max(second), "{first}, then {second}");

            // The next use leaves a single row again, or this update would violate the key.
            use_feature(&store, &mut quick, second, job).await;
            run(&mut quick, "COMMIT AND CHAIN; UPDATE alkstore.schema_version SET version = 4; COMMIT AND CHAIN").await;
        }
    }
}

#[tokio::test]
async fn two_serializable_first_uses_commit() {
    let database = database();
    let store = open(&database).await;
    let job = enqueue(&queue(&store, "work"), 1).await;
    let mut quick = begin(&database.url(), "ISOLATION LEVEL SERIALIZABLE").await;
    let mut slow = begin(&database.url(), "ISOLATION LEVEL SERIALIZABLE").await;
    for version in VERSIONS {
        use_feature(&store, &mut slow, version, job).await;
        use_feature(&store, &mut quick, version, job).await;
        run(&mut quick, "COMMIT AND CHAIN").await;
        run(&mut slow, "COMMIT AND CHAIN").await;
        assert_eq!(
            database.sql("SELECT version FROM alkstore.schema_version"),
            version.to_string()
        );
    }
}

#[tokio::test]
async fn a_serializable_first_use_never_commits_without_its_version() {
    let database = database();
    let store = open(&database).await;
    let job = enqueue(&queue(&store, "work"), 1).await;
    let level = "ISOLATION LEVEL SERIALIZABLE";
    for first in VERSIONS {
        for second in VERSIONS.into_iter().filter(|second| *second != first) {
            database.sql("DELETE FROM alkstore.schema_version; INSERT INTO alkstore.schema_version VALUES (4)");
            let mut quick = begin(&database.url(), level).await;
            let mut slow = begin(&database.url(), level).await;
            use_feature(&store, &mut slow, second, job).await;
            use_feature(&store, &mut quick, first, job).await;
            run(&mut quick, "COMMIT").await;
            if let Err(error) = slow.execute("COMMIT").await {
                assert!(first < second, "{first}, then {second}: {error}");
                assert_eq!(error.as_database_error().unwrap().code().unwrap(), "40001");
                run(&mut slow, &format!("BEGIN {level}")).await;
                use_feature(&store, &mut slow, second, job).await;
                run(&mut slow, "COMMIT").await;
            }
            let version = store.stats().await.unwrap().facts["schema_version"];
            assert_eq!(version, first.max(second), "{first}, then {second}");
        }
    }
}
