//! Transactions that hold many keys, or change the settings of their session, beside requests and workers.

use std::time::{Duration, Instant};

use alkstore::{OnConflict, QueueOpts};
use alkstore_contract_tests::postgres_server::Database;
use rstest::rstest;

use crate::queue::progress::{WAITS, ask, put};
use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, eventually, open, poll_sql, queue, soon};

/// Returns SQL that enqueues the keys from `first` to `last`.
fn keys((first, last): (i64, i64), how: &str, more: &str) -> String {
    format!(
        "SELECT count(alkstore.enqueue('work', n, unique_key => n::text, on_conflict => '{how}'{more}))
        FROM generate_series({first}, {last}) AS n"
    )
}

async fn until_one_waits(database: &Database<'_>) {
    poll_sql(database, WAITS, |value| value == "1").await;
}

#[rstest]
#[tokio::test]
async fn a_transaction_with_many_keys_commits_beside_a_request_for_its_last(
    #[values("keep", "replace")] how: &str,
) {
    let database = database();
    let (_store, url) = (open(&database).await, database.url());
    if how == "replace" {
        database.sql(&keys((1, 40), how, ""));
    }
    let (mut bulk, mut request) = (begin(&url, "").await, begin(&url, "").await);
    run(&mut bulk, &keys((1, 40), how, "")).await;
    let last = keys((40, 40), "replace", "") + "; COMMIT";
    tokio::join!(run(&mut request, &last), async {
        until_one_waits(&database).await;
        run(&mut bulk, &last).await;
    });
}

#[tokio::test]
async fn a_transaction_with_many_keys_waits_for_the_turn_of_a_further_one() {
    let database = database();
    let (work, url) = (queue(&open(&database).await, "work"), database.url());
    database.sql("CREATE TABLE rows (n int); INSERT INTO rows VALUES (0)");
    database.sql(&keys((0, 0), "keep", ""));
    work.claim_one("w").await.unwrap().unwrap();
    let (mut bulk, mut request) = (begin(&url, "").await, begin(&url, "").await);
    let both = keys((0, 0), "run_again", "") + "; UPDATE rows SET n = n + 1";
    run(&mut request, &both).await;
    let all = format!("{}; {both}; COMMIT", keys((1, 40), "keep", ""));
    tokio::join!(run(&mut bulk, &all), async {
        until_one_waits(&database).await;
        run(&mut request, "COMMIT").await;
    });
}

#[tokio::test]
async fn a_serializable_transaction_takes_one_id_for_many_keys() {
    let database = database();
    let (_store, url) = (open(&database).await, database.url());
    let mut bulk = begin(&url, "ISOLATION LEVEL SERIALIZABLE").await;
    run(&mut bulk, &(keys((1, 100), "keep", "") + "; COMMIT")).await;
    let writers = "SELECT count(DISTINCT xmin::text) FROM alkstore.unique_keys";
    assert_eq!(database.sql(writers), "1");
}

#[tokio::test]
async fn keep_holds_any_number_of_jobs() {
    let database = database();
    let work = queue(&open(&database).await, "work");
    let keep = keys((1, 100), "keep", "");
    database.sql(&keep);
    let mut bulk = begin(&database.url(), "").await;
    run(&mut bulk, &keep).await;
    let mut request = begin(&database.url(), "").await;
    soon(run(&mut request, &keys((100, 100), "keep", ""))).await;
    assert_eq!(work.claim_batch("w", 100).await.unwrap().len(), 0);
}

/// The cancel comes after the last turn that its transaction takes.
#[tokio::test]
async fn a_run_leaves_its_schedule_free_while_it_waits_for_an_expired_job() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<()>();
    let schedule = work
        .job(&())
        .expires(alkstore::HOUR)
        .every("s", alkstore::HOUR);
    schedule.skip_while_live().await.unwrap();
    let id = store.run_schedule("s").await.unwrap().unwrap();
    database.sql("UPDATE alkstore.jobs SET expires_at = 1");
    // An unlocked job must not be mistaken for the locked one.
    work.job(&()).send().await.unwrap();
    let mut bulk = store.begin_tx().await.unwrap();
    run(bulk.connection(), &keys((1, 40), "keep", "")).await;
    assert!(work.cancel_tx(&mut bulk, id).await.unwrap());
    let other = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(soon(store.pause_schedule("s")).await.unwrap());
        bulk.rollback().await.unwrap();
    };
    let (next, ()) = tokio::join!(store.run_schedule("s"), other);
    assert!(next.unwrap() > Some(id));
}

/// A claim also locks jobs that it leaves: those of the groups that it opens, and those beyond its bytes.
#[tokio::test]
async fn keep_holds_a_job_that_was_locked_for_a_moment() {
    let database = database();
    let (work, url) = (queue(&open(&database).await, "work"), database.url());
    let keep = keys((1, 1), "keep", "");
    database.sql(&keep);
    eventually(async || {
        let (mut claim, mut request) = (begin(&url, "").await, begin(&url, "").await);
        run(&mut claim, "SELECT FROM alkstore.jobs FOR NO KEY UPDATE").await;
        let began = Instant::now();
        let unlock = async {
            run(&mut claim, "SELECT pg_sleep(0.03); COMMIT").await;
            began.elapsed()
        };
        let ((), locked_for) = tokio::join!(run(&mut request, &keep), unlock);
        let was_brief = locked_for < Duration::from_millis(200);
        assert!(!was_brief || work.claim_one("w").await.unwrap().is_none());
        was_brief
    })
    .await;
}

#[rstest]
#[tokio::test]
async fn claims_pass_any_number_of_held_jobs(
    #[values(", priority => 1", ", expires_s => 999", ", delay_s => 1")] options: &str,
) {
    let database = database();
    let work = queue(&open(&database).await, "work");
    database.sql(&keys((1, 400), "keep", options));
    database.sql(&keys(
        (401, 401),
        "keep",
        &options.replace("priority => 1", "priority => 0"),
    ));
    let mut bulk = begin(&database.url(), "").await;
    run(&mut bulk, &keys((1, 400), "replace", options)).await;
    tokio::time::sleep(Duration::from_secs(options.contains("delay").into())).await;
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert_eq!(job.payload, b"401");
}

#[rstest]
#[tokio::test]
async fn a_claim_marks_a_key_behind_other_held_jobs(#[values(40, 100)] held: i64) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    database.sql(&keys((1, held), "keep", ""));
    let id = put(&work).await;
    let mut bulk = begin(&database.url(), "").await;
    run(&mut bulk, &keys((1, held), "replace", "")).await;
    let mut first = store.begin_tx().await.unwrap();
    ask(&mut first, &work, 1, OnConflict::RunAgain).await;
    assert!(work.claim_one("w").await.unwrap().is_none());
    first.commit().await.unwrap();
    let mut second = store.begin_tx().await.unwrap();
    ask(&mut second, &work, 2, OnConflict::RunAgain).await;
    assert_eq!(work.claim_one("w").await.unwrap().unwrap().id, id);
}

#[tokio::test]
async fn a_request_commits_beside_the_requeue_of_its_key() {
    let database = database();
    let store = open(&database).await;
    let work = store.queue("work", QueueOpts::default()).unwrap();
    let again = keys((1, 1), "run_again", ", unique_for_s => 60");
    database.sql(&again);
    let job = work.claim_one("w").await.unwrap().unwrap();
    let (id, mut request) = (job.id, begin(&database.url(), "").await);
    run(&mut request, &again).await;
    assert!(job.fail(None).await.unwrap());
    let (requeued, ()) = tokio::join!(work.requeue(id), async {
        until_one_waits(&database).await;
        run(&mut request, "COMMIT").await;
    });
    // The further run has the key.
    assert_eq!(requeued.unwrap(), None);
}

#[tokio::test]
async fn serializable_transactions_keep_keys_in_any_order() {
    let database = database();
    let (_store, url) = (open(&database).await, database.url());
    database.sql(&keys((1, 2), "keep", ""));
    let mode = "ISOLATION LEVEL SERIALIZABLE";
    let mut sessions = [begin(&url, mode).await, begin(&url, mode).await];
    for (session, key) in [(0, 1), (1, 2), (0, 2), (1, 1)] {
        soon(run(&mut sessions[session], &keys((key, key), "keep", ""))).await;
    }
    for session in &mut sessions {
        run(session, "COMMIT").await;
    }
}

#[rstest]
#[case("SET CONSTRAINTS ALL IMMEDIATE", "SELECT")]
#[case("SELECT", "SET LOCAL session_replication_role = replica")]
#[tokio::test]
async fn a_further_run_is_a_note_whatever_the_session_sets(
    #[case] before: &str,
    #[case] after: &str,
) {
    let database = database();
    let work = queue(&open(&database).await, "work");
    let again = keys((1, 1), "run_again", "");
    database.sql(&again);
    let job = work.claim_one("w").await.unwrap().unwrap();
    let mut request = begin(&database.url(), "").await;
    run(&mut request, &format!("{before}; {again}; {after}")).await;
    assert!(soon(job.ack()).await.unwrap());
    run(&mut request, "COMMIT").await;
    assert!(work.claim_one("w").await.unwrap().is_some());
}

const UPDATE_AND_COMMIT: &str = "UPDATE rows SET n = n + 1; COMMIT";

#[rstest]
#[case::rerun(keys((0, 0), "run_again", ""))]
#[case::cancel("SELECT alkstore.end_job(0, 'work', 1, 'cancelled', takes_turn => true)".to_owned())]
#[tokio::test]
async fn a_rerun_request_waits_for_a_transaction_with_many_keys(#[case] change: String) {
    let database = database();
    let work = queue(&open(&database).await, "work");
    database.sql("CREATE TABLE rows (n int); INSERT INTO rows VALUES (0)");
    let rerun = keys((0, 0), "run_again", "");
    database.sql(&rerun);
    work.claim_one("w").await.unwrap().unwrap();
    let mut bulk = begin(&database.url(), "").await;
    let mut request = begin(&database.url(), "").await;
    run(
        &mut bulk,
        &format!("{}; {change}", keys((1, 49), "run_again", "")),
    )
    .await;
    let whole_request = format!("{rerun}; {UPDATE_AND_COMMIT}");
    tokio::join!(run(&mut request, &whole_request), async {
        until_one_waits(&database).await;
        run(&mut bulk, &whole_request).await;
    });
    assert_eq!(database.sql("SELECT n FROM rows"), "2");
}

#[tokio::test]
async fn keep_with_many_keys_leaves_a_job_to_the_request_that_has_its_key() {
    let database = database();
    let work = queue(&open(&database).await, "work");
    let rerun = keys((50, 50), "run_again", "");
    database.sql(&rerun);
    let job = work.claim_one("w").await.unwrap().unwrap();
    let mut bulk = begin(&database.url(), "").await;
    let mut request = begin(&database.url(), "").await;
    run(&mut request, &rerun).await;
    assert!(job.retry("again", Some(0)).await.unwrap());
    run(&mut bulk, &keys((1, 50), "keep", "")).await;
    run(&mut request, "SET LOCAL lock_timeout = '5s'; COMMIT").await;
}

/// Otherwise the next waiting request would race the transaction to the key's row.
#[tokio::test]
async fn a_transaction_with_many_keys_keeps_a_lock_that_it_waited_for() {
    let database = database();
    let _store = open(&database).await;
    let mut bulk = begin(&database.url(), "").await;
    let mut request = begin(&database.url(), "").await;
    run(&mut request, &keys((50, 50), "replace", "")).await;
    let all = keys((1, 50), "replace", "");
    tokio::join!(run(&mut bulk, &all), async {
        until_one_waits(&database).await;
        run(&mut request, "COMMIT").await;
    });
    assert_eq!(
        database.sql("SELECT alkstore.lock_key('work', '50', false)"),
        "f"
    );
}
