//! Repairs: older releases, damaged rows, SQL producers, other processes and costs.

use alkstore::engine::Workflows as _;
use alkstore::testing::Clock;
use alkstore::{
    DAY, HOUR, JobHandle, JobState, OnConflict, Policy, QueueOpts, RunNowOutcome, Store,
    TypedQueue, WaitFilter,
};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use rstest::rstest;
use rusqlite::Connection;

use crate::meter::Meter;
use crate::support::{Files, PATIENCE};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

// The writes that 0.1.3 makes, applied to all jobs at once.
const OLD_CLAIM: &str =
    "UPDATE __alkstore_jobs SET attempts = attempts + 1, claim_expires_at = 9000000000";
const OLD_SAVE_WAIT: &str = "UPDATE __alkstore_jobs SET run_id = coalesce(run_id, id), has_begun = 1;
    INSERT OR IGNORE INTO __alkstore_steps
    SELECT run_id, 1, 'paid', 'signal', 9000000000, NULL, NULL, NULL, NULL FROM __alkstore_jobs WHERE true
    ON CONFLICT (run_id, number) DO UPDATE SET suspended_by = NULL";
const OLD_SUSPEND: &str = "UPDATE __alkstore_jobs
    SET claim_expires_at = NULL, attempts = attempts - 1, released = released + 1, run_at = 9000000000;
    UPDATE __alkstore_steps SET suspended_by = (SELECT attempts + released FROM __alkstore_jobs)";
const OLD_KILL: &str = "INSERT INTO __alkstore_dead_jobs (id, queue, priority, run_at, attempts, max_attempts, created_at,
        visibility_timeout_s, backoff_base_s, payload, died_at)
    SELECT id, queue, 0, run_at, attempts, 3, created_at, 30, 5, payload, created_at FROM __alkstore_jobs";

struct App {
    store: Store<Sqlite>,
    queue: TypedQueue<Sqlite, i64>,
    sql: Connection,
}

impl App {
    async fn open(files: &Files, clock: &Clock) -> Result<Self> {
        // With such a long interval, only a commit can wake a receiver.
        let options = SqliteOptions::new().clock(clock).reread_interval(DAY);
        let store = files.open_with(options).await;
        let queue = store.queue("q", QueueOpts::default())?.typed();
        let sql = Connection::open(files.database())?;
        sql.busy_timeout(PATIENCE)?;
        Ok(Self { store, queue, sql })
    }

    async fn claim(&self) -> Result<JobHandle<Sqlite>> {
        Ok(self.queue.claim_one("w").await?.expect("a ready job"))
    }

    async fn errors(&self, id: i64) -> Result<Vec<String>> {
        let job = self.queue.get_job(id).await?.expect("a job");
        Ok(job.errors.into_iter().map(|error| error.message).collect())
    }

    async fn suspended(&self) -> Result<Vec<i64>> {
        let page = self
            .queue
            .suspended(WaitFilter::default(), None, 10)
            .await?;
        Ok(page.jobs.iter().map(|job| job.id).collect())
    }

    fn entries(&self) -> Result<i64> {
        let count = "SELECT count(*) FROM __alkstore_suspensions";
        Ok(self.sql.query_row(count, [], |row| row.get(0))?)
    }

    fn suspend_as_old_release(&self) -> Result {
        Ok(self
            .sql
            .execute_batch(&[OLD_CLAIM, OLD_SAVE_WAIT, OLD_SUSPEND].join(";"))?)
    }
}

#[tokio::test]
async fn the_list_of_suspended_workflows_follows_an_older_release() -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    let id = app.queue.job(&1).send().await?;
    app.suspend_as_old_release()?;
    assert_eq!(app.suspended().await?, [id]);

    app.sql.execute_batch(OLD_CLAIM)?;
    assert!(app.suspended().await?.is_empty());
    app.sql.execute_batch(OLD_SAVE_WAIT)?;
    assert_eq!(app.entries()?, 0);
    app.sql.execute_batch(OLD_SUSPEND)?;
    assert_eq!(app.suspended().await?, [id]);
    app.sql.execute_batch(OLD_KILL)?;
    assert_eq!(app.entries()?, 0);

    let requeued = app.queue.requeue(id).await?.expect("a dead job");
    assert_eq!(app.entries()?, 0);
    app.suspend_as_old_release()?;
    assert_eq!(app.suspended().await?, [requeued]);
    app.sql.execute_batch("DELETE FROM __alkstore_jobs")?;
    assert_eq!(app.entries()?, 0);
    Ok(())
}

#[tokio::test]
async fn a_job_with_a_damaged_history_can_be_read_and_settled() -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    for damage in [
        "''",
        "'[{'",
        "'{}'",
        "7",
        "x'ff00'",
        "CAST(x'ff' AS TEXT)",
        "'[1, {}, null, [], 5]'",
        "CAST(json_array(json_object('at', created_at)) AS BLOB)",
    ] {
        let id = app.queue.job(&1).send().await?;
        let damage_history = format!("UPDATE __alkstore_jobs SET errors = {damage}");
        app.sql.execute_batch(&damage_history)?;
        assert!(app.errors(id).await?.is_empty(), "{damage}");
        assert!(app.claim().await?.retry("again", Some(0)).await?);
        assert_eq!(app.errors(id).await?, ["again"], "{damage}");

        app.sql.execute_batch(&damage_history)?;
        assert!(app.claim().await?.snooze(60).await?);
        let snoozed = app.queue.get_job(id).await?.expect("a job");
        assert_eq!(snoozed.claimed_at, Some(snoozed.created_at), "{damage}");
        assert_eq!(app.queue.run_now(id).await?, RunNowOutcome::Ready);
        assert!(app.claim().await?.fail(Some("boom")).await?);
        assert_eq!(app.errors(id).await?, ["boom"], "{damage}");

        app.sql.execute_batch(&format!(
            "UPDATE __alkstore_dead_jobs SET errors = {damage}"
        ))?;
        app.queue.requeue(id).await?.expect("a dead job");
        assert!(app.claim().await?.ack().await?);
    }
    Ok(())
}

/// A restart tells a snooze from a backoff by a claim that is later than the last error. A job
/// without earlier attempts isn't in a backoff anyway.
#[tokio::test]
async fn only_a_snooze_in_the_second_of_a_retry_rounds_the_claim_time_up() -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    for (first, second, added) in [
        ("retry", "snooze", 1),
        ("retry", "retry", 0),
        ("retry", "release", 0),
        ("requeue", "snooze", 0),
    ] {
        let id = app.queue.job(&1).send().await?;
        let claim = app.claim().await?;
        if first == "retry" {
            assert!(claim.retry("boom", Some(0)).await?);
        } else {
            assert!(claim.fail(Some("boom")).await?);
            app.queue.requeue(id).await?.expect("a dead job");
        }
        let claim = app.claim().await?;
        let (id, expected) = (claim.id, claim.claimed_at.map(|at| at + added));
        assert!(match second {
            "snooze" => claim.snooze(60).await?,
            "retry" => claim.retry("boom", Some(60)).await?,
            _ => claim.release().await?,
        });
        let job = app.queue.get_job(id).await?.expect("a job");
        assert_eq!(job.claimed_at, expected, "{first}, then {second}");
        assert!(app.queue.cancel(id).await?);
    }
    Ok(())
}

#[rstest]
#[case::replaced(None, &[])]
#[case::expired(Some(1), &["boom"])]
#[tokio::test]
async fn an_sql_producer_clears_a_history_only_by_replacing_the_job(
    #[case] expires_at: Option<i64>,
    #[case] expected: &[&str],
) -> Result {
    let files = Files::new();
    let app = App::open(&files, &Clock::stopped()).await?;
    let id = app
        .queue
        .job(&1)
        .unique("k", OnConflict::Keep)
        .send()
        .await?
        .id;
    assert!(app.claim().await?.retry("boom", Some(60)).await?);
    app.sql
        .execute("UPDATE __alkstore_jobs SET expires_at = ?1", [expires_at])?;
    app.sql.execute_batch(
        "INSERT INTO alkstore_enqueue (queue, payload, unique_key, on_conflict) VALUES ('q', '2', 'k', 'replace')",
    )?;
    assert_eq!(app.errors(id).await?, expected);
    Ok(())
}

#[rstest]
#[tokio::test]
async fn running_a_job_now_wakes_another_store(#[values(false, true)] is_grouped: bool) -> Result {
    let files = Files::new();
    let clock = Clock::stopped();
    let app = App::open(&files, &clock).await?;
    let mut job = app.queue.job(&1).delay(HOUR);
    if is_grouped {
        job = job.group("g");
    }
    let id = job.send().await?;
    let other = App::open(&files, &clock).await?;
    assert!(other.queue.claim_one("w").await?.is_none());
    let mut wakes = other.queue.listen().await?;

    assert_eq!(app.queue.run_now(id).await?, RunNowOutcome::Ready);
    assert!(wakes.recv_timeout(PATIENCE).await?.is_some());
    assert_eq!(other.claim().await?.id, id);
    Ok(())
}

/// Returns the VM steps for reading the last page of `jobs` jobs, and for cancelling ten of them.
/// All jobs have the same times, so only their ids order them.
async fn page_and_cancel_costs(kind: &str, jobs: usize) -> Result<[i32; 2]> {
    let files = Files::new();
    let meter = Meter::attach(&files);
    let app = App::open(&files, &Clock::stopped()).await?;
    let queue = &app.queue;
    let payloads = vec![1; jobs];
    let all = queue.each(&payloads);
    match kind {
        "delayed" => _ = all.delay(HOUR).send().await?,
        "expiring" => _ = all.expires(HOUR).send().await?,
        "grouped" => _ = all.group("g").send().await?,
        "members" => _ = all.then(queue.job(&0)).send().await?,
        _ => _ = all.send().await?,
    }
    match kind {
        "claimed" => app.sql.execute_batch(OLD_CLAIM)?,
        "suspended" => app.suspend_as_old_release()?,
        "grouped" => queue.set_policy(Policy::default().group_limit(1)).await?,
        _ => {}
    }
    let state = match kind {
        "claimed" => JobState::Processing,
        "grouped" => JobState::Waiting,
        _ => JobState::Pending,
    };
    let page = async |after, limit| match kind {
        "suspended" => {
            queue
                .suspended(WaitFilter::default().name("paid"), after, limit)
                .await
        }
        _ => queue.jobs(state, after, limit).await,
    };
    let after = page(None, jobs - 10).await?.next;
    meter.take();
    let last = page(after, 10).await?.jobs;
    let listing = meter.take().steps;
    let cancelled = app.store.engine().cancel_unchanged("q", &last).await?;
    assert_eq!(cancelled.len(), 10);
    Ok([listing, meter.take().steps])
}

#[rstest]
#[tokio::test]
async fn a_batch_of_a_bulk_cancel_costs_the_same_in_a_long_queue(
    #[values(
        "ready",
        "delayed",
        "expiring",
        "claimed",
        "grouped",
        "members",
        "suspended"
    )]
    kind: &str,
) -> Result {
    let few = page_and_cancel_costs(kind, 20).await?;
    let many = page_and_cancel_costs(kind, 1000).await?;
    assert!(
        std::iter::zip(few, many).all(|(few, many)| many <= 2 * few),
        "{few:?} -> {many:?}"
    );
    Ok(())
}
