//! Work goes on beside transactions on the same job or key.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use alkstore::worker::{Attempt, Done, Failure, Summary, Worker};
use alkstore::{EnqueueOpts, EnqueueOutcome, OnConflict, Policy, Queue, QueueOpts, StopToken, Tx};
use alkstore_postgres::Postgres;
use rstest::rstest;
use sqlx::Executor as _;
use tokio::task::JoinHandle;

use crate::support::{database, enqueue, eventually, open, poll_sql, queue, soon};
use EnqueueOutcome::{Kept, Replaced, WillRunAgain};
use OnConflict::{Keep, Replace, RunAgain};

/// Counts the sessions that wait for a lock.
pub(crate) const WAITS: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";

pub(crate) struct Running(StopToken, JoinHandle<alkstore::Result<Summary>>);

impl Running {
    pub(crate) fn start<S: Clone + Send + Sync + 'static>(worker: Worker<Postgres, S>) -> Self {
        let stop = StopToken::new();
        Self(stop.clone(), tokio::spawn(worker.run(stop)))
    }

    pub(crate) async fn stop(self) -> Summary {
        self.0.cancel();
        soon(self.1).await.unwrap().unwrap()
    }
}

pub(crate) async fn ask(
    tx: &mut Tx<Postgres, impl alkstore::HasConnection<sqlx::PgConnection>>,
    work: &Queue<Postgres>,
    n: i64,
    how: OnConflict,
) -> EnqueueOutcome {
    soon(work.clone().typed().job(&n).unique("k", how).send_tx(tx))
        .await
        .unwrap()
        .outcome
}

pub(crate) async fn put(work: &Queue<Postgres>) -> i64 {
    work.clone()
        .typed()
        .job(&0)
        .unique("k", Keep)
        .send()
        .await
        .unwrap()
        .id
}

/// The first transaction holds the job back. Once a claim has skipped it, no later one does.
#[rstest]
#[tokio::test]
async fn a_job_starts_and_ends_while_transactions_on_its_key_overlap(
    #[values(Keep, Replace, RunAgain)] how: OnConflict,
    #[values("plain", "expiring", "limited", "grouped")] kind: &str,
) {
    let database = database();
    let store = open(&database).await;
    let (work, mut opts) = (queue(&store, "work"), EnqueueOpts::default());
    match kind {
        "expiring" => opts = opts.expires(Duration::from_secs(999)),
        "limited" => work.set_policy(Policy::default().limit(5)).await.unwrap(),
        "grouped" => opts = opts.group("g"),
        _ => {}
    }
    let typed = work.clone().typed();
    let begin = async |n: i64| {
        let mut tx = store.begin_tx().await.unwrap();
        let job = typed.job(&n).unique("k", how).__exact(opts.clone());
        let asked = job.send_tx(&mut tx);
        let outcome = soon(asked).await.unwrap().outcome;
        (tx, outcome)
    };
    let job = typed.job(&0).unique("k", Keep).__exact(opts.clone());
    let id = job.send().await.unwrap().id;
    let (first, _) = begin(1).await;
    // The queue is busy: the claim gets all that it asks for.
    enqueue(&work, -1).await;
    assert_ne!(work.claim_one("w").await.unwrap().unwrap().id, id);
    let ((second, outcome), committed) = tokio::join!(begin(2), first.commit());
    committed.unwrap();
    assert_eq!(outcome, if how == RunAgain { WillRunAgain } else { Kept });
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert_eq!(job.id, id);
    let ((third, _), committed) = tokio::join!(begin(3), second.commit());
    committed.unwrap();
    assert!(soon(job.ack()).await.unwrap());
    third.commit().await.unwrap();
    let left = work.claim_batch("w", 9).await.unwrap();
    let left = Vec::from_iter(left.iter().map(|job| job.payload_as::<i64>().unwrap()));
    assert_eq!(left, if how == RunAgain { vec![3] } else { vec![] });
}

/// The end of a job gives its key no time that would swallow the run.
#[tokio::test]
async fn a_run_that_commits_after_the_end_of_its_job_wakes_the_queue() {
    let database = database();
    let (store, other) = (open(&database).await, open(&database).await);
    let work = queue(&store, "work");
    work.clone()
        .typed()
        .job(&0)
        .unique("k", Keep)
        .unique_for(Duration::from_secs(999))
        .send()
        .await
        .unwrap();
    let job = work.claim_one("w").await.unwrap().unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert_eq!(ask(&mut tx, &work, 1, RunAgain).await, WillRunAgain);
    assert!(soon(job.ack()).await.unwrap());
    let mut wakes = queue(&other, "work").listen().await.unwrap();
    tx.commit().await.unwrap();
    soon(wakes.recv()).await.unwrap();
    let next = work.claim_one("w").await.unwrap().unwrap();
    assert_eq!(next.payload_as::<i64>().unwrap(), 1);
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.next_runs"), "0");
}

/// Both call on the key and then update a row. The job ends in between, or the second cancels it.
#[rstest]
#[tokio::test]
async fn requests_that_lock_a_key_and_a_row_in_one_order_commit(
    #[values(Some(Keep), Some(RunAgain), None)] call: Option<OnConflict>,
) {
    let database = database();
    database.sql("CREATE TABLE bookings AS SELECT 0 AS changes");
    let store = open(&database).await;
    let (work, update) = (
        queue(&store, "work"),
        "UPDATE bookings SET changes = changes + 1",
    );
    put(&work).await;
    let job = work.claim_one("w").await.unwrap().unwrap();
    let mut first = store.begin_tx().await.unwrap();
    ask(&mut first, &work, 1, RunAgain).await;
    first.connection().execute(update).await.unwrap();
    if call.is_some() {
        assert!(soon(job.ack()).await.unwrap());
    }
    let second = async {
        let mut tx = store.begin_tx().await.unwrap();
        match call {
            Some(how) => _ = ask(&mut tx, &work, 2, how).await,
            None => assert!(work.cancel_unique_tx(&mut tx, "k").await.unwrap()),
        }
        tx.connection().execute(update).await.unwrap();
        tx.commit().await.unwrap();
    };
    tokio::join!(second, async {
        poll_sql(&database, WAITS, |value| value == "1").await;
        first.commit().await.unwrap();
    });
    let left = work
        .claim_one("w")
        .await
        .unwrap()
        .map(|job| job.payload_as::<i64>().unwrap());
    assert_eq!(left, call.map(|how| if how == Keep { 1 } else { 2 }));
}

/// Such a transaction leaves no note. Claims skip its job, although that has lapsed for good.
#[rstest]
#[case("BEGIN ISOLATION LEVEL REPEATABLE READ")]
#[case("BEGIN; SET CONSTRAINTS ALL IMMEDIATE")]
#[tokio::test]
async fn a_run_that_is_stored_at_once_holds_up_only_the_end_of_its_job(
    #[case] begin: &'static str,
) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    put(&work).await;
    work.claim_one("w").await.unwrap().unwrap();
    database.sql("UPDATE alkstore.jobs SET max_attempts = 1, claim_expires_at = 1");
    let mut session = <sqlx::PgConnection as sqlx::Connection>::connect(&database.url())
        .await
        .unwrap();
    session.execute(begin).await.unwrap();
    ask(&mut store.join_tx(&mut session), &work, 1, RunAgain).await;
    let other = enqueue(&work, 2).await;
    assert_eq!(soon(work.claim_one("w")).await.unwrap().unwrap().id, other);
    session.execute("COMMIT").await.unwrap();
    assert_eq!(work.claim_one("w").await.unwrap().unwrap().payload, b"1");
}

/// Two transactions make two calls each, by turns, on a pending or a claimed job.
#[rstest]
#[tokio::test]
async fn calls_on_one_key_never_deadlock(#[values(false, true)] is_claimed: bool) {
    let database = database();
    let store = open(&database).await;
    let calls = [Some(Keep), Some(Replace), Some(RunAgain), None];
    for (n, (first, second)) in calls
        .iter()
        .flat_map(|a| calls.map(|b| (*a, b)))
        .enumerate()
    {
        let work = queue(&store, &n.to_string());
        put(&work).await;
        if is_claimed {
            work.claim_one("w").await.unwrap().unwrap();
        }
        let request = async || {
            let mut tx = store.begin_tx().await?;
            for call in [first, second] {
                match call {
                    Some(how) => _ = ask(&mut tx, &work, 1, how).await,
                    None => _ = work.cancel_unique_tx(&mut tx, "k").await?,
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            tx.commit().await
        };
        let results = tokio::join!(request(), request());
        assert!(
            matches!(results, (Ok(()), Ok(()))),
            "{first:?}, {second:?}: {results:?}"
        );
        if second.is_none() {
            assert!(work.claim_one("w").await.unwrap().is_none(), "{first:?}");
        }
    }
}

/// Its heartbeats and its ack hold up no others, whatever their queue and lease.
#[tokio::test(flavor = "multi_thread")]
async fn an_open_cancel_holds_up_only_its_job() {
    let database = database();
    let store = open(&database).await;
    let leased = |name, seconds| {
        let opts = QueueOpts::default().lease(Duration::from_secs(seconds));
        store.queue(name, opts).unwrap().typed::<i64>()
    };
    let (work, other) = (leased("work", 300), leased("other", 2));
    let (held, long) = (enqueue(&work, 0).await, enqueue(&other, 0).await);
    let (started, [go, end]) = (
        Arc::new(AtomicI64::new(0)),
        [(); 2].map(|()| StopToken::new()),
    );
    let wait_for = |token: &StopToken| {
        let (token, started) = (token.clone(), Arc::clone(&started));
        move |_, n| {
            let token = token.clone();
            started.fetch_add(1, SeqCst);
            async move {
                if n == 0 {
                    token.cancelled().await;
                }
                Ok(Done)
            }
        }
    };
    let worker = store.worker("w", ()).handle(work.slots(8), wait_for(&go));
    let running = Running::start(worker.handle(other.slots(1), wait_for(&end)));
    eventually(async || started.load(SeqCst) == 2).await;
    let mut tx = store.begin_tx().await.unwrap();
    assert!(work.cancel_tx(&mut tx, held).await.unwrap());
    go.cancel();
    work.each(&[1; 200]).send().await.unwrap();
    eventually(async || database.sql("SELECT count(*) FROM alkstore.jobs") == "2").await;
    // A cancel makes the worker send a heartbeat for the locked job. The lease of the other one passes meanwhile.
    let delayed = work.job(&1).delay(Duration::from_secs(999)).send();
    work.cancel(delayed.await.unwrap()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(4)).await;
    end.cancel();
    eventually(async || other.get_job(long).await.unwrap().is_none()).await;
    tx.commit().await.unwrap();
    let summary = running.stop().await;
    assert_eq!(
        (summary.done, summary.lost, started.load(SeqCst)),
        (201, 1, 202)
    );
}

/// The queue, a token that the handler cancels, and one that it waits for.
type Meeting = (Queue<Postgres>, StopToken, StopToken);

async fn remind(tx: &mut Tx<Postgres>, attempt: Attempt<Meeting>, _: i64) -> Result<Done, Failure> {
    tx.connection()
        .execute("UPDATE bookings SET reminders = reminders + 1")
        .await?;
    attempt.state.1.cancel();
    attempt.state.2.cancelled().await;
    Ok(Done)
}

/// A request cancels a job, and then waits for a row that the job's handler has changed.
#[rstest]
#[tokio::test]
async fn a_handler_gives_way_to_a_request(#[values(false, true)] has_key: bool) {
    let database = database();
    database.sql("CREATE TABLE bookings AS SELECT 0 AS reminders");
    let store = open(&database).await;
    let work = store
        .queue("work", QueueOpts::default().max_attempts(1))
        .unwrap();
    let id = if has_key {
        put(&work).await
    } else {
        enqueue(&work, 0).await
    };
    let (work, updated, go) = (work, StopToken::new(), StopToken::new());
    let worker = store.worker("w", (work.clone(), updated.clone(), go.clone()));
    let running = Running::start(worker.handle_tx(work.clone().typed().slots(1), remind));
    soon(updated.cancelled()).await;
    let mut tx = store.begin_tx().await.unwrap();
    assert!(work.cancel_tx(&mut tx, id).await.unwrap());
    let (deleted, ()) = tokio::join!(tx.connection().execute("DELETE FROM bookings"), async {
        poll_sql(&database, WAITS, |value| value == "1").await;
        go.cancel();
    });
    deleted.unwrap();
    // The handler has lost no attempt.
    tx.rollback().await.unwrap();
    eventually(async || work.get_job(id).await.unwrap().is_none()).await;
    assert_eq!(running.stop().await.done, 1);
    assert_eq!(database.sql("SELECT reminders FROM bookings"), "1");
}

async fn run_again(
    tx: &mut Tx<Postgres>,
    attempt: Attempt<Meeting>,
    n: i64,
) -> Result<Done, Failure> {
    let (work, asked, go) = &attempt.state;
    if n == 0 {
        assert_eq!(ask(tx, work, 1, RunAgain).await, WillRunAgain);
        asked.cancel();
        go.cancelled().await;
    }
    tx.publish_tx("runs", &n).await?;
    Ok(Done)
}

#[tokio::test]
async fn a_handler_and_a_request_both_let_a_job_run_again() {
    let database = database();
    let store = open(&database).await;
    let (work, asked, go) = (queue(&store, "work"), StopToken::new(), StopToken::new());
    put(&work).await;
    let worker = store.worker("w", (work.clone(), asked.clone(), go.clone()));
    let running = Running::start(worker.handle_tx(work.clone().typed().slots(1), run_again));
    soon(asked.cancelled()).await;
    let mut tx = store.begin_tx().await.unwrap();
    tokio::join!(ask(&mut tx, &work, 2, RunAgain), async {
        poll_sql(&database, WAITS, |value| value == "1").await;
        go.cancel();
    });
    tx.commit().await.unwrap();
    let last = "SELECT convert_from(payload, 'UTF8') FROM alkstore.events ORDER BY \"offset\" DESC LIMIT 1";
    eventually(async || database.sql(last) == "2").await;
    assert_eq!(running.stop().await.retried, 0);
}

/// Each version of a row would be passed by all later calls.
#[rstest]
#[case("replace", false)]
#[case("run_again", true)]
#[tokio::test]
async fn many_calls_on_one_key_write_its_rows_once(#[case] how: &str, #[case] is_claimed: bool) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    put(&work).await;
    let job = match is_claimed {
        true => work.claim_one("w").await.unwrap(),
        false => None,
    };
    let written = database.sql(&format!(
        "SELECT count(alkstore.enqueue('work', n, unique_key => 'k', on_conflict => '{how}')) FROM generate_series(1, 2000) AS n;
        SET CONSTRAINTS ALL IMMEDIATE;
        SELECT sum(n_tup_ins + n_tup_upd) FROM pg_stat_xact_user_tables WHERE relname IN ('jobs', 'unique_keys', 'next_runs')"
    ));
    assert_eq!(written.lines().last(), Some("2"));
    if let Some(job) = job {
        job.ack().await.unwrap();
    }
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert_eq!(job.payload_as::<i64>().unwrap(), 2000);
}

/// A claim that skips the job meanwhile changes nothing about that.
#[tokio::test]
async fn a_transaction_reads_and_commits_its_last_replacement() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    let id = put(&work).await;
    let mut tx = store.begin_tx().await.unwrap();
    for n in 1..=6 {
        assert_eq!(ask(&mut tx, &work, n, Replace).await, Replaced);
        assert!(work.claim_one("w").await.unwrap().is_none());
        if n == 3 {
            assert_eq!(
                tx.get_job_tx("work", id).await.unwrap().unwrap().payload,
                b"3"
            );
        }
    }
    tx.commit().await.unwrap();
    assert_eq!(work.claim_one("w").await.unwrap().unwrap().payload, b"6");
}

#[tokio::test]
async fn a_locked_job_makes_the_worker_of_a_rated_queue_pause() {
    use alkstore::engine::Queues as _;
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    work.set_policy(Policy::default().rate(100, Duration::from_secs(1)))
        .await
        .unwrap();
    let id = enqueue(&work, 0).await;
    let mut tx = store.begin_tx().await.unwrap();
    work.cancel_tx(&mut tx, id).await.unwrap();
    assert!(work.claim_one("w").await.unwrap().is_none());
    let pause = store.engine().next_ready("work").await.unwrap().unwrap();
    assert!(pause >= Duration::from_millis(40), "{pause:?}");
}
