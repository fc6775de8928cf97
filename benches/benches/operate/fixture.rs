//! Temporary databases with a backlog in one queue.

use alkstore::engine::LastIds;
use alkstore::{BoxedStore, Job, JobState, Policy, QueueOpts, Record, Step, StepKind, Store};
use alkstore_benches::PAYLOAD;
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::{Database, PostgresServer};

use crate::Result;

pub(crate) const QUEUE: &str = "checkouts";
/// This many workflows have the rare wait, and as many others are a day old. Each set fills a
/// dashboard page, so that databases of any size render the same number of rows.
const RARE: i64 = 100;
/// Jobs per commit.
const BATCH: usize = 10_000;
const DAY_S: i64 = 86_400;

#[derive(Clone, Copy)]
pub(crate) enum Backlog {
    /// Plain jobs that are ready to run.
    Jobs,
    /// Workflows that are waiting for the signal `paid` or, rarely, `approved`.
    Workflows,
    /// Jobs under a group limit, with this many in each group. A twentieth are dead, and as many are retrying.
    Groups(i64),
    /// Done jobs that are kept for another day.
    History,
}

pub(crate) struct Fixture<'s> {
    pub(crate) store: BoxedStore,
    pub(crate) url: String,
    _database: Option<Database<'s>>,
    _folder: tempfile::TempDir,
}

impl<'s> Fixture<'s> {
    /// Creates a database on `server`, or a SQLite file if there is no server.
    pub(crate) async fn new(
        server: Option<&'s PostgresServer>,
        backlog: Backlog,
        jobs: usize,
    ) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("bench.db").display().to_string();
        let database = server.map(PostgresServer::create_database);
        let url = database.as_ref().map_or(file, Database::url);
        let store = open(&url).await?;
        match backlog {
            Backlog::Jobs => send_jobs(&store, jobs).await?,
            Backlog::History => import_history(&store, jobs.try_into()?).await?,
            Backlog::Workflows => import_workflows(&store, jobs.try_into()?).await?,
            Backlog::Groups(size) => import_groups(&store, jobs.try_into()?, size).await?,
        }
        if let Some(database) = &database {
            // The server would otherwise do these during the measurement.
            database.sql("VACUUM ANALYZE");
            database.sql("CHECKPOINT");
        }
        Ok(Self {
            store,
            url,
            _database: database,
            _folder: folder,
        })
    }
}

pub(crate) async fn open(url: &str) -> Result<BoxedStore> {
    Ok(if url.starts_with("postgres") {
        Store::<Postgres>::open(url).await?.boxed()
    } else {
        Store::<Sqlite>::open(url).await?.boxed()
    })
}

async fn send_jobs(store: &BoxedStore, jobs: usize) -> Result {
    let queue = store.queue(QUEUE, QueueOpts::default())?.typed::<String>();
    for sent in (0..jobs).step_by(BATCH) {
        let payloads = vec![PAYLOAD.to_owned(); BATCH.min(jobs - sent)];
        queue.each(&payloads).send().await?;
    }
    Ok(())
}

/// Importing is much faster than running each workflow up to its wait, and can backdate waits.
async fn import_workflows(store: &BoxedStore, workflows: i64) -> Result {
    let now = i64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_secs())?;
    let import = store.import("bench").await?;
    let last_ids = LastIds {
        job: workflows,
        lock_token: 0,
    };
    import.write(&[Record::LastIds(last_ids)]).await?;
    for ids in Vec::from_iter(1..=workflows).chunks(BATCH) {
        // Spread the matches evenly, so that a scan can't fill its page early.
        let workflow = |&id: &i64| match id % (workflows / RARE) {
            0 => suspended(id, "approved", now),
            1 => suspended(id, "paid", now - DAY_S),
            _ => suspended(id, "paid", now),
        };
        let (jobs, waits): (Vec<_>, Vec<_>) = ids.iter().map(workflow).unzip();
        import.write(&jobs).await?;
        import.write(&waits).await?;
    }
    import.finish().await?;
    Ok(())
}

async fn import_groups(store: &BoxedStore, jobs: i64, group_size: i64) -> Result {
    let now = i64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_secs())?;
    let import = store.import("bench").await?;
    import
        .write(&[Record::LastIds(LastIds {
            job: jobs,
            lock_token: 0,
        })])
        .await?;
    let policy = Policy::default().group_limit(3).free_group_on_retry();
    import
        .write(&[Record::Policy {
            queue: QUEUE.to_owned(),
            policy,
        }])
        .await?;
    let record = |&id: &i64| {
        let mut job = Job::new(id, QUEUE, format!("{PAYLOAD:?}").into_bytes());
        job.group = Some(format!("tenant-{}", (id - 1) / group_size));
        (job.created_at, job.run_at) = (now, now);
        (job.max_attempts, job.visibility_timeout_s) = (3, 300);
        if (id - 1) % group_size >= 3 {
            job.state = JobState::Waiting;
        }
        if id % 10 == 0 {
            (job.attempts, job.claims) = (1, 1);
            job.last_error = Some(format!("HTTP 503 for order {id}"));
        }
        match id % 20 {
            0 => (job.state, job.died_at) = (JobState::Dead, Some(now)),
            10 => job.run_at = now + DAY_S,
            _ => {}
        }
        Record::from(job)
    };
    for ids in Vec::from_iter(1..=jobs).chunks(BATCH) {
        import
            .write(&Vec::from_iter(ids.iter().map(record)))
            .await?;
    }
    import.finish().await?;
    Ok(())
}

async fn import_history(store: &BoxedStore, jobs: i64) -> Result {
    let now = i64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_secs())?;
    let import = store.import("bench").await?;
    import
        .write(&[Record::LastIds(LastIds {
            job: jobs,
            lock_token: 0,
        })])
        .await?;
    let record = |&id: &i64| {
        let mut job = Job::new(id, QUEUE, format!("{PAYLOAD:?}").into_bytes());
        (job.max_attempts, job.visibility_timeout_s) = (3, 300);
        (job.state, job.done_at, job.kept_until) = (JobState::Done, Some(now), Some(now + DAY_S));
        Record::from(job)
    };
    for ids in Vec::from_iter(1..=jobs).chunks(BATCH) {
        import
            .write(&Vec::from_iter(ids.iter().map(record)))
            .await?;
    }
    import.finish().await?;
    Ok(())
}

/// Returns a job and the wait that it is suspended at.
fn suspended(id: i64, signal: &str, since: i64) -> (Record, Record) {
    let mut job = Job::new(id, QUEUE, format!("{PAYLOAD:?}").into_bytes());
    job.run_id = Some(id);
    job.created_at = since;
    job.run_at = since + 30 * DAY_S;
    job.claims = 1;
    job.max_attempts = 3;
    job.visibility_timeout_s = 300;

    let mut wait = Step::default();
    wait.run_id = id;
    wait.number = 1;
    wait.name = signal.to_owned();
    wait.kind = StepKind::Signal;
    wait.deadline = Some(job.run_at);
    wait.suspended_by = Some(job.claims);
    wait.suspended_at = Some(since);
    (job.into(), Record::Step(wait))
}
