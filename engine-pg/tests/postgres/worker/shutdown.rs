//! Stopping a worker whose workflows are in the middle of a step, while the database is slow or holds locks.

use std::time::Duration;

use alkstore::worker::Summary;
use alkstore::{QueueOpts, SECOND, StopToken, Store};
use alkstore_postgres::Postgres;
use rstest::rstest;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::support::{database, open, soon};

const LEASE: Duration = Duration::from_secs(12);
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

/// Starts `count` workflows in each queue, whose only step never returns. Returns their ids and their worker.
async fn start_workflows(
    store: &Store<Postgres>,
    queues: usize,
    count: usize,
) -> (Vec<i64>, Running) {
    let (began, mut has_begun) = mpsc::unbounded_channel();
    let (mut worker, mut ids) = (store.worker("w", began), Vec::new());
    for queue in 0..queues {
        let options = QueueOpts::default().lease(LEASE);
        let work = store.queue(&format!("work-{queue}"), options);
        let work = work.unwrap().typed::<i64>();
        ids.extend(work.each(&vec![0; count]).send().await.unwrap());
        worker = worker.handle(work.slots(count), async |run, _| {
            let charge = async || {
                run.state.send(())?;
                std::future::pending().await
            };
            run.step::<(), _>("charge", charge).await
        });
    }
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

/// `FOR UPDATE` blocks the record of the unfinished step, and `FOR KEY SHARE` only blocks the release.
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
    let (ids, worker) = start_workflows(&store, 1, 90).await;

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
    let (ids, worker) = start_workflows(&store, 1, 3).await;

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

/// Returns SQL for a trigger that runs these PL/pgSQL statements.
fn trigger(event: &str, statements: &str) -> String {
    format!(
        "CREATE OR REPLACE FUNCTION hook() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {statements}; RETURN NEW; END';
         CREATE TRIGGER hook {event} EXECUTE FUNCTION hook()"
    )
}

const BEFORE_RECORD: &str = "BEFORE INSERT ON alkstore.steps FOR EACH ROW";

/// The jobs aren't locked themselves, so the worker only notices the lock once it has begun their records.
#[tokio::test]
async fn blocked_records_do_not_keep_the_others_from_being_stored() {
    let database = database();
    let store = open(&database).await;
    let (ids, worker) = start_workflows(&store, 1, 100).await;
    let (first, last) = (ids[10], ids[89]);
    let wait = format!(
        "PERFORM pg_advisory_xact_lock_shared(1) WHERE NEW.run_id BETWEEN {first} AND {last}"
    );
    database.sql(&trigger(BEFORE_RECORD, &wait));

    let mut blocker = store.begin_tx().await.unwrap();
    let lock = sqlx::query("SELECT pg_advisory_xact_lock(1)");
    lock.execute(blocker.connection()).await.unwrap();
    assert_eq!(worker.shut_down().await, 20);
    blocker.rollback().await.unwrap();
}

/// The pool's ten connections need 16 seconds for these records, which is longer than the lease.
#[rstest]
#[case(1, false)]
#[case(1, true)]
#[case(16, false)]
#[tokio::test]
async fn a_slow_database_gets_the_time_to_record_every_unfinished_step(
    #[case] queues: usize,
    #[case] is_dropped: bool,
) {
    let database = database();
    let store = open(&database).await;
    database.sql(&trigger(BEFORE_RECORD, "PERFORM pg_sleep(0.4)"));
    let (_, worker) = start_workflows(&store, queues, 400 / queues).await;
    if is_dropped {
        worker.run.abort();
        worker.run.await.unwrap_err();
    } else {
        assert_eq!(worker.shut_down().await, 400);
    }
    store.close().await;
    assert_eq!(database.sql(COUNT_RECORDS), "400");
}

/// The lease renewal and the record each take more than half of the five seconds.
#[tokio::test]
async fn each_of_the_final_writes_gets_its_own_five_seconds() {
    let database = database();
    let store = open(&database).await;
    let (_, worker) = start_workflows(&store, 1, 1).await;
    for event in [BEFORE_RECORD, "AFTER UPDATE ON alkstore.jobs FOR EACH ROW"] {
        database.sql(&trigger(event, "PERFORM pg_sleep(2.6)"));
    }
    assert_eq!(worker.shut_down().await, 1);
    assert_eq!(database.sql(COUNT_RECORDS), "1");
}
