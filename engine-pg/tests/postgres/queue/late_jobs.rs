//! An enqueue must count its jobs as late if they can sort before a watermark. Claims that scan from
//! that watermark would otherwise miss them.

use std::time::Duration;

use alkstore::{EnqueueOpts, HOUR, Queue, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::queue::progress::WAITS;
use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, open, poll_sql, queue};

fn late_jobs(database: &Database<'_>) -> String {
    database.sql("SELECT coalesce(pg_sequence_last_value('alkstore.late_jobs_seq'), 0)")
}

async fn send(queue: &Queue<Postgres>, jobs: usize, opts: EnqueueOpts) {
    queue
        .clone()
        .typed()
        .each(&vec![0; jobs])
        .__exact(opts)
        .send()
        .await
        .unwrap();
}

/// A late job makes every claim scan from the start.
#[tokio::test]
async fn an_ordinary_job_is_not_late() {
    let database = database();
    let work = queue(&open(&database).await, "work");
    let plain = EnqueueOpts::default;
    let mut expiring = plain();
    expiring.expires = Some(3600);
    for jobs in [1, 2] {
        for opts in [plain(), plain().delay(HOUR), expiring.clone()] {
            // An enqueue that runs into the next second is rightly late, so we try several times.
            let mut tries = 0;
            loop {
                let before = late_jobs(&database);
                send(&work, jobs, opts.clone()).await;
                if late_jobs(&database) == before {
                    break;
                }
                tries += 1;
                assert!(tries < 10, "{jobs} jobs, {opts:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_job_that_is_overdue_or_expired_at_its_enqueue_is_late() {
    let database = database();
    let work = queue(&open(&database).await, "work");
    for jobs in [1, 2] {
        for times in [
            (Some(1), None, None),
            (None, Some(-1), None),
            (None, None, Some(0)),
        ] {
            let mut opts = EnqueueOpts::default();
            (opts.run_at, opts.delay, opts.expires) = times;
            let before = late_jobs(&database);
            send(&work, jobs, opts).await;
            assert_ne!(late_jobs(&database), before, "{jobs} jobs, {times:?}");
        }
    }
}

#[tokio::test]
async fn an_enqueue_that_runs_into_the_next_second_is_late() {
    let database = database();
    // An application's sessions have no lock timeout, so the statement isn't retried with a new time.
    let pool = sqlx::PgPool::connect(&database.url()).await.unwrap();
    let store = Store::new(PostgresOptions::new().over_pool(pool).await.unwrap());
    let (work, plain) = (queue(&store, "work"), EnqueueOpts::default);
    for (jobs, opts) in [(1, plain()), (1, plain().delay(HOUR)), (2, plain())] {
        let before = late_jobs(&database);
        let mut rival = begin(&database.url(), "").await;
        // This blocks the statement when it draws an id.
        run(&mut rival, "ALTER SEQUENCE alkstore.jobs_id_seq CACHE 1").await;
        let unblock = async {
            poll_sql(&database, WAITS, |waits| waits != "0").await;
            tokio::time::sleep(Duration::from_millis(1050)).await;
            run(&mut rival, "ROLLBACK").await;
        };
        tokio::join!(send(&work, jobs, opts), unblock);
        assert_ne!(late_jobs(&database), before, "{jobs} jobs");
    }
}
