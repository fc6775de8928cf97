//! Stopping a worker whose workflows are in the middle of a step, while the database is slow or holds locks.

use std::time::Duration;

use alkstore::worker::Summary;
use alkstore::{SECOND, StopToken, Store};
use alkstore_postgres::Postgres;
use rstest::rstest;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::support::{database, open, queue, soon};

const COUNT_RECORDS: &str = "SELECT count(*) FROM alkstore.steps WHERE number = 0";

struct Running {
    stop: StopToken,
    run: JoinHandle<alkstore::Result<Summary>>,
}

impl Running {
    /// Returns how many jobs were released.
    async fn shut_down(self) -> u64 {
        self.stop.cancel();
        self.run.await.unwrap().unwrap().released
    }
}

/// Starts workflows whose only step never returns. Returns their ids and their worker.
async fn start_workflows(store: &Store<Postgres>, count: usize) -> (Vec<i64>, Running) {
    let work = queue(store, "work").typed::<i64>();
    let ids = work.each(&vec![0; count]).send().await.unwrap();
    let (began, mut has_begun) = mpsc::unbounded_channel();
    let worker = store
        .worker("w", began)
        .handle(work.slots(count), async |run, _| {
            let charge = async || {
                run.state.send(())?;
                std::future::pending().await
            };
            run.step::<(), _>("charge", charge).await
        });
    let stop = StopToken::new();
    let worker = worker.grace(Duration::ZERO).abort_after(SECOND / 4);
    let run = tokio::spawn(worker.run(stop.clone()));
    for _ in &ids {
        soon(has_begun.recv()).await;
    }
    (ids, Running { stop, run })
}

/// Returns SQL that locks the jobs with these ids.
fn lock(ids: &[i64], mode: &str) -> sqlx::AssertSqlSafe<String> {
    sqlx::AssertSqlSafe(format!(
        "SELECT FROM alkstore.jobs WHERE id = ANY(ARRAY{ids:?}) FOR {mode}"
    ))
}

/// `FOR UPDATE` blocks the record of the unfinished step, and `FOR KEY SHARE` only blocks the release. Seventy
/// blocked writes would take every connection in the pool.
#[rstest]
#[case("UPDATE", "20")]
#[case("KEY SHARE", "90")]
#[tokio::test]
async fn locked_workflows_do_not_delay_the_release_of_others(
    #[case] mode: &str,
    #[case] recorded: &str,
) {
    let database = database();
    let store = open(&database).await;
    let (ids, worker) = start_workflows(&store, 90).await;

    let mut blocker = store.begin_tx().await.unwrap();
    let lock = sqlx::query(lock(&ids[10..80], mode));
    lock.execute(blocker.connection()).await.unwrap();
    assert_eq!(worker.shut_down().await, 20);
    assert_eq!(database.sql(COUNT_RECORDS), recorded);
    blocker.rollback().await.unwrap();
}

#[rstest]
#[tokio::test]
async fn a_workflow_is_released_once_it_is_unlocked_although_another_stays_locked(
    #[values("UPDATE", "KEY SHARE")] mode: &str,
) {
    let database = database();
    let store = open(&database).await;
    let (ids, worker) = start_workflows(&store, 3).await;

    let mut long = store.begin_tx().await.unwrap();
    let mut brief = store.begin_tx().await.unwrap();
    for (tx, lock) in [
        (&mut long, lock(&ids[..1], "UPDATE")),
        (&mut brief, lock(&ids[1..2], mode)),
    ] {
        sqlx::query(lock).execute(tx.connection()).await.unwrap();
    }
    let unlock = async {
        sleep(SECOND).await;
        brief.rollback().await.unwrap();
    };
    assert_eq!(tokio::join!(worker.shut_down(), unlock).0, 2);
    long.rollback().await.unwrap();
}

/// Each record takes a second and a pooled connection, so together they outlast the shutdown's five seconds.
#[rstest]
#[tokio::test]
async fn a_slow_database_gets_the_time_to_record_every_unfinished_step(
    #[values(false, true)] is_dropped: bool,
) {
    let database = database();
    let store = open(&database).await;
    database.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END';
         CREATE TRIGGER slow BEFORE INSERT ON alkstore.steps FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let (_, worker) = start_workflows(&store, 80).await;
    if is_dropped {
        worker.run.abort();
        worker.run.await.unwrap_err();
    } else {
        assert_eq!(worker.shut_down().await, 80);
    }
    store.close().await;
    assert_eq!(database.sql(COUNT_RECORDS), "80");
}
