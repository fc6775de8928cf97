//! Workflow control: storage, other processes and SQL producers.

use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Failure};
use alkstore::{
    CancelOutcome, DAY, HOUR, JobState, OnConflict, Policy, QueueOpts, SignalName, Store,
    TypedQueue,
};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use rstest::rstest;
use rusqlite::Connection;

use crate::support::{Files, PATIENCE};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
type Queue = TypedQueue<Sqlite, String>;

const GO: SignalName<i64> = SignalName::new("go");

/// Runs the workflow that the payload names.
async fn handler(mut run: Attempt<Queue>, task: String) -> std::result::Result<(), Failure> {
    match task.as_str() {
        "loop" => {
            run.receive(GO, HOUR).await?;
            run.step("bill", async || Ok(1)).await?;
            let queue = run.state.clone();
            run.join("mail", queue.each(&["child".to_owned()]), HOUR)
                .await?;
            return run.continue_with("loop").await;
        }
        "child" => return Ok(()),
        _ => {}
    }
    run.receive(GO, HOUR).await.map(drop)
}

struct App {
    store: Store<Sqlite>,
    queue: Queue,
    sql: Connection,
}

impl App {
    async fn open(files: &Files, clock: &Clock) -> Result<Self> {
        // With such a long interval, only a commit can wake a receiver.
        let options = SqliteOptions::new().clock(clock).reread_interval(DAY);
        let store = files.open_with(options).await;
        let queue = store.queue("q", QueueOpts::default())?.typed();
        let sql = Connection::open(files.database())?;
        Ok(Self { store, queue, sql })
    }

    async fn send(&self, task: &str) -> Result<i64> {
        Ok(self.queue.job(&task.to_owned()).send().await?)
    }

    async fn drain(&self) -> Result {
        let worker = self.store.worker("w", self.queue.clone());
        worker
            .handle(self.queue.slots(1), handler)
            .drain_now()
            .await?;
        Ok(())
    }

    async fn fail_and_requeue(&self) -> Result<i64> {
        let job = self.queue.claim_one("w").await?.expect("a job");
        let id = job.id;
        assert!(job.fail(None).await?);
        Ok(self.queue.requeue(id).await?.expect("a dead job"))
    }

    /// Sends a job whose key is `k` and whose group is `g`.
    fn send_from_sql(&self, task: &str, on_conflict: &str) -> Result {
        self.sql.execute(
            "INSERT INTO alkstore_enqueue (queue, payload, unique_key, on_conflict, group_key)
             VALUES ('q', json_quote(?1), 'k', ?2, 'g')",
            [task, on_conflict],
        )?;
        Ok(())
    }

    /// Counts each table's rows. Skips the tables whose contents depend on timing: the statistics,
    /// and `__alkstore_meta`, where a slow transaction leaves a marker.
    fn row_counts(&self) -> Result<Vec<(String, i64)>> {
        let mut tables = self.sql.prepare(
            "SELECT name FROM sqlite_schema WHERE type = 'table'
             AND name NOT GLOB '*_activity' AND name <> '__alkstore_meta'",
        )?;
        let counts = tables.query_map([], |table| {
            let name: String = table.get(0)?;
            let count = format!("SELECT count(*) FROM {name}");
            Ok((name, self.sql.query_row(&count, [], |row| row.get(0))?))
        })?;
        Ok(counts.collect::<rusqlite::Result<_>>()?)
    }
}

#[tokio::test]
async fn continuations_leave_no_rows_behind() -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    let workflow = app.queue.workflow(app.send("loop").await?);
    app.drain().await?;
    let before = app.row_counts()?;
    for _ in 0..30 {
        workflow.signal(GO, &1).await?;
    }
    app.drain().await?;

    let job = workflow.get().await?.expect("a live workflow");
    assert_eq!(job.headers.get("alkstore-continuation"), Some("1/30"));
    assert_eq!(app.row_counts()?, before);
    Ok(())
}

#[tokio::test]
async fn sweeping_a_cancelled_workflow_leaves_no_rows_behind() -> Result {
    let files = Files::new();
    let clock = Clock::stopped();
    let app = App::open(&files, &clock).await?;
    app.queue
        .set_policy(Policy::default().keep_done(HOUR))
        .await?;
    let before = app.row_counts()?;
    let workflow = app.queue.workflow(app.send("wait").await?);
    app.fail_and_requeue().await?;
    app.drain().await?;
    workflow.signal(GO, &1).await?;
    workflow.request_cancel().await?;
    app.drain().await?;
    assert_eq!(
        workflow.get().await?.expect("a kept job").state,
        JobState::Cancelled
    );
    assert_eq!(workflow.steps().await?.len(), 1);

    clock.advance(DAY);
    assert_eq!(app.queue.sweep_expired().await?.purged, 1);
    assert_eq!(app.row_counts()?, before);
    Ok(())
}

#[rstest]
#[tokio::test]
async fn another_store_is_woken_to_resume_a_workflow(
    #[values(JobState::Pending, JobState::Waiting)] state: JobState,
    #[values("signal", "cancel", "cancel in a transaction")] action: &str,
) -> Result {
    let files = Files::new();
    let clock = Clock::stopped();
    let app = App::open(&files, &clock).await?;
    let mut policy = Policy::default().group_limit(1);
    policy.free_group_on_wait = state == JobState::Waiting;
    app.queue.set_policy(policy).await?;
    let id = app.queue.job(&"wait".to_owned()).group("g").send().await?;
    let workflow = app.queue.workflow(id);
    app.drain().await?;
    assert_eq!(workflow.get().await?.expect("a workflow").state, state);

    let other = App::open(&files, &clock).await?;
    assert!(other.queue.claim_one("w").await?.is_none());
    let mut wakes = other.queue.listen().await?;
    match action {
        "signal" => _ = workflow.signal(GO, &1).await?,
        "cancel" => _ = workflow.request_cancel().await?,
        _ => {
            let mut tx = app.store.begin_tx().await?;
            workflow.request_cancel_tx(&mut tx).await?;
            tx.commit().await?;
        }
    }
    assert!(wakes.recv_timeout(PATIENCE).await?.is_some());
    assert!(other.queue.claim_one("w").await?.is_some());
    Ok(())
}

#[tokio::test]
async fn sql_producers_treat_a_parked_workflow_as_processing() -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    app.queue
        .set_policy(Policy::default().group_limit(1).free_group_on_wait())
        .await?;
    app.send_from_sql("wait", "keep")?;
    app.drain().await?;
    let workflow = app.queue.workflow_by_key("k");
    let parked = workflow.get().await?.expect("a workflow");
    assert_eq!(parked.state, JobState::Waiting);

    app.send_from_sql("replacement", "replace")?;
    app.send_from_sql("rerun", "run_again")?;
    // A request by key would drop the rerun.
    let by_id = app.queue.workflow(parked.id);
    assert_eq!(workflow.get().await?, Some(parked));
    assert_eq!(by_id.request_cancel().await?, CancelOutcome::Requested);
    app.drain().await?;
    assert_eq!(
        workflow.get().await?.expect("a rerun").payload,
        br#""rerun""#
    );
    Ok(())
}

#[tokio::test]
async fn a_plain_requeue_stays_replaceable_after_an_sql_producer_expires_it() -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    let first = app
        .queue
        .job(&"first".to_owned())
        .unique("k", OnConflict::Keep)
        .send()
        .await?
        .id;
    let requeued = app.fail_and_requeue().await?;
    // SQL producers use the host's clock, so the test clock can't make the job expire for them.
    app.sql.execute(
        "UPDATE __alkstore_jobs SET created_at = 0, expires_at = 1000000",
        [],
    )?;
    app.send_from_sql("second", "keep")?;
    assert!(app.queue.cancel_unique("k").await?);

    app.queue.requeue(requeued).await?.expect("a dead job");
    app.send_from_sql("third", "replace")?;
    let job = app.queue.workflow(first).get().await?.expect("a job");
    assert_eq!(job.payload, br#""third""#);
    Ok(())
}

#[tokio::test]
async fn compensations_dont_wait_for_finished_requeued_children() -> Result {
    let (files, clock) = (Files::new(), Clock::stopped());
    let store = files.open_with(SqliteOptions::new().clock(&clock)).await;
    Ok(alkstore_all_cases::requeued_children::check(&store.boxed(), &clock).await?)
}
