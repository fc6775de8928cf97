//! Frozen: a service that uses the additions of the release, on both engines and on the frozen one around them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::locked;
use alkstore::testing::{Clock, assert_enqueued, refute_enqueued};
use alkstore::worker::{Attempt, ConsumerOpts, Failure, SkippedEvent, TrimOpts};
use alkstore::{
    AttemptCounts, BoxedEngine, BoxedStore, CatchUp, CronOpts, EnqueueOpts, EnqueueOutcome, Error,
    ExportReader, ExportWriter, Headers, JobState, OnConflict, Policy, QueueOpts, Result,
    ScheduleOpts, StopToken, Store, StreamEvent, Tx, TypedQueue, Waited,
};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::{SqliteOptions, sqlx};

use super::engine::Strict;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

const SQLITE_PRODUCER: &str = r#"
    INSERT INTO alkstore_enqueue (queue, payload, headers, wake, delay_s, run_at, priority, group_key,
        expires_s, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, unique_key, on_conflict, unique_for_s)
    VALUES ('sql', '1', '{"to": "ann"}', 1, 0, NULL, 2, 'ann', 900, 4, 50, 6, 70, 80, 'key', 'replace', 9);
    INSERT INTO alkstore_append (stream, payload, key, headers, wake)
    VALUES ('sql', '1', 'ann', '{"to": "ann"}', 0)"#;

const POSTGRES_PRODUCER: &str = r#"
    SELECT alkstore.enqueue('sql', '1', headers => '{"to": "ann"}', wake => true, delay_s => 0,
        run_at => NULL, priority => 2, group_key => 'ann', expires_s => 900, max_attempts => 4,
        visibility_timeout_s => 50, backoff_base_s => 6, backoff_max_s => 70,
        dead_letter_retention_s => 80, unique_key => 'key', on_conflict => 'replace', unique_for_s => 9);
    SELECT alkstore.append('sql', to_jsonb(1), key => 'ann', headers => '{"to": "ann"}', wake => false)"#;

/// Payloads that handlers have received.
type Log = Arc<Mutex<Vec<i64>>>;

fn plain() -> EnqueueOpts {
    EnqueueOpts::default()
}

fn queue(store: &BoxedStore, name: &str) -> Result<TypedQueue<BoxedEngine, i64>> {
    Ok(store.queue(name, QueueOpts::default())?.typed())
}

#[tokio::test]
async fn the_service_runs_on_sqlite() -> Result<()> {
    on_sqlite(BoxedStore::clone).await
}

#[tokio::test]
async fn the_service_runs_on_postgres() -> Result<()> {
    on_postgres(BoxedStore::clone).await
}

#[tokio::test]
async fn the_service_runs_on_an_engine_around_sqlite() -> Result<()> {
    on_sqlite(|store| Strict::around(store).boxed()).await
}

#[tokio::test]
async fn the_service_runs_on_an_engine_around_postgres() -> Result<()> {
    on_postgres(|store| Strict::around(store).boxed()).await
}

async fn on_sqlite(wrap: fn(&BoxedStore) -> BoxedStore) -> Result<()> {
    let (folder, clock) = (tempfile::tempdir().expect("a folder"), Clock::new());
    let engine = SqliteOptions::new()
        .clock_offset(clock.offset())
        .open(&folder.path().join("app.db").to_string_lossy())
        .await?;
    assert!(SqliteOptions::migrations()[9].is_additive);
    let mut tx = engine.pool().begin().await.expect("a transaction");
    sqlx::raw_sql(SQLITE_PRODUCER)
        .execute(&mut *tx)
        .await
        .expect("valid SQL");
    tx.commit().await.expect("a commit");
    service(wrap(&Store::new(engine).boxed()), clock).await
}

async fn on_postgres(wrap: fn(&BoxedStore) -> BoxedStore) -> Result<()> {
    let (database, clock) = (PostgresServer::shared().create_database(), Clock::new());
    let options = PostgresOptions::new().clock_offset(clock.offset());
    assert!(options.migrations()?[12].is_additive);
    let engine = options.open(&database.url()).await?;
    database.sql(POSTGRES_PRODUCER);
    service(wrap(&Store::new(engine).boxed()), clock).await
}

async fn service(store: BoxedStore, clock: Clock) -> Result<()> {
    // A spawned future must be `Send`.
    let running = tokio::spawn(async move {
        produced_by_sql(&store).await?;
        limits(&store, &clock).await?;
        groups(&store).await?;
        results(&store).await?;
        transactions(&store).await?;
        consumers(&store, &clock).await?;
        schedules(&store, &clock).await?;
        backup(&store).await?;
        store.close().await;
        Ok(())
    });
    running.await.expect("no panic")
}

async fn produced_by_sql(store: &BoxedStore) -> Result<()> {
    let job = queue(store, "sql")?.claim_one("w").await?.expect("a job");
    assert_eq!(
        (job.priority, job.max_attempts, job.visibility_timeout_s),
        (2, 4, 50)
    );
    assert_eq!((job.backoff_base_s, job.backoff_max_s), (6, Some(70)));
    assert_eq!(job.dead_letter_retention_s, Some(80));
    assert_eq!(job.expires_at, Some(job.created_at + 900));
    assert_eq!(job.unique_key.as_deref(), Some("key"));
    assert_eq!(
        [job.group.as_deref(), job.headers.get("to")],
        [Some("ann"); 2]
    );
    assert!(job.ack().await?);
    let event = &store.stream("sql")?.read_from_consumer("c", 1).await?[0];
    assert_eq!(
        [event.key.as_deref(), event.headers.get("to")],
        [Some("ann"); 2]
    );
    Ok(())
}

async fn limits(store: &BoxedStore, clock: &Clock) -> Result<()> {
    let calls = queue(store, "calls")?;
    let policy = Policy::default().limit(2).rate(10, DAY).burst(3);
    calls.set_policy(policy).await?;
    assert_eq!(calls.policy().await?, policy);
    calls.enqueue_batch(&[1, 2, 3, 4], plain()).await?;
    for allowed in [2, 1, 0] {
        let jobs = calls.claim_batch("w", 10).await?;
        assert_eq!(calls.ack_batch(&jobs).await?, allowed);
    }
    calls.set_policy(Policy::default()).await?;
    for has_lapsed in [false, true] {
        let job = calls.claim_one("w").await?.expect("a job");
        assert_eq!(job.has_lapsed(), has_lapsed);
        clock.advance(10 * MINUTE);
    }

    let small = queue(&store.clone().with_payload_limit(4), "calls")?;
    let refused = small.enqueue(&1000, plain()).await;
    assert!(matches!(refused, Err(Error::PayloadTooLarge { limit: 4 })));
    Ok(())
}

async fn groups(store: &BoxedStore) -> Result<()> {
    let sync = queue(store, "sync")?;
    sync.set_policy(Policy::default().group_limit(1).hold_on_dead())
        .await?;
    let ann = || plain().group("ann").header("to", "ann");
    let first = sync.enqueue(&1, ann()).await?;
    sync.enqueue_batch(&[2, 3], ann()).await?;
    sync.enqueue_unique("key", &4, ann(), OnConflict::Keep)
        .await?;
    let mut tx = store.begin_tx().await?;
    sync.enqueue_tx(&mut tx, &5, ann()).await?;
    tx.commit().await?;

    let job = sync.claim_one("w").await?.expect("a job");
    assert!(job.fail(Some("boom")).await?);
    assert!(sync.claim_one("w").await?.is_none());
    let held = &sync.held_groups(10).await?[0];
    assert_eq!(
        (&*held.group, held.dead_job, held.waiting),
        ("ann", first, 4)
    );
    let page = sync.jobs_within(JobState::Waiting, None, 10, 1000).await?;
    assert_eq!(page.jobs.len(), 4);
    sync.requeue(first).await?;

    let log = Log::default();
    let worker =
        store
            .worker("w", Arc::clone(&log))
            .queue_tx_fn(&sync, 4, async |_tx, attempt, n| {
                assert_eq!(Vec::from_iter(attempt.headers.iter()), [("to", "ann")]);
                locked(&attempt.state).push(n);
                Ok(())
            });
    assert_eq!(worker.drain().await?.done, 5);
    assert_eq!(*locked(&log), [1, 2, 3, 4, 5]);
    let again = sync
        .enqueue_unique("key", &6, ann(), OnConflict::Keep)
        .await?;
    assert_eq!(again.outcome, EnqueueOutcome::New);
    Ok(())
}

async fn results(store: &BoxedStore) -> Result<()> {
    let exports = queue(store, "exports")?;
    exports.set_policy(Policy::default().keep_done(DAY)).await?;
    let ids = exports
        .enqueue_batch(&[1, 2, -1], plain().max_attempts(1))
        .await?;
    let job = exports.claim_one("w").await?.expect("a job");
    assert!(job.ack_with(&10).await?);

    let (finish, stop) = (StopToken::new(), StopToken::new());
    let worker = store
        .worker("exporter", finish.clone())
        .prefetch_auto()
        .record_activity(true)
        .queue(&exports, 2, async |attempt, n| {
            let pages = u8::try_from(n).map_err(Failure::with_causes)?;
            attempt.progress(&50)?;
            attempt.state.cancelled().await;
            attempt.output(&(10 * pages))?;
            Ok(())
        });
    let running = tokio::spawn(worker.run(stop.clone()));
    let deadline = std::time::Instant::now() + MINUTE;
    loop {
        match exports.wait(ids[1], Duration::from_millis(50)).await? {
            Waited::Live(job) if job.progress_as()? == Some(50) => break,
            other => assert!(std::time::Instant::now() < deadline, "{other:?}"),
        }
    }
    finish.cancel();
    for (id, output) in [(ids[0], 10), (ids[1], 20)] {
        let waited = exports.wait(id, MINUTE).await?;
        assert!(matches!(waited, Waited::Done(job) if job.output_as()? == Some(output)));
    }
    assert!(matches!(
        exports.wait(ids[2], MINUTE).await?,
        Waited::Dead(_)
    ));
    assert!(matches!(exports.wait(0, MINUTE).await?, Waited::Unknown));
    stop.cancel();
    running.await.expect("no panic")?;

    let stats = store.stats().await?;
    let stats = stats.queues.iter().find(|queue| queue.name == "exports");
    assert_eq!(stats.expect("the queue").done.at_least, 2);
    let activity = store.activity().await?;
    let activity = activity.iter().find(|queue| queue.name == "exports");
    assert_eq!(
        activity.expect("the queue").last_hour(),
        AttemptCounts::new(1, 0, 1)
    );
    Ok(())
}

async fn transactions(store: &BoxedStore) -> Result<()> {
    let mail = queue(store, "mail")?;
    let id = mail.enqueue(&1, plain()).await?;
    mail.enqueue_unique("key", &2, plain(), OnConflict::Keep)
        .await?;
    let token = store.with_lock("books", 60, async |lock| {
        let mut tx = store.begin_tx().await?;
        assert!(tx.assert_lock(lock).await? && !lock.lost.is_cancelled());
        assert!(tx.cancel_tx("mail", id).await?);
        assert!(tx.cancel_unique_tx("mail", "key").await?);
        tx.commit().await.map(|()| lock.token())
    });
    let token = token.await?.expect("a free lock");
    let next = store.try_lock("books", "other", 60).await?;
    assert!(next.expect("a released lock").token() > token);
    refute_enqueued(&mail, |_| true).await;
    Ok(())
}

async fn book(tx: &mut Tx<BoxedEngine>, attempt: Attempt<Log>, n: i64) -> Result<(), Failure> {
    assert_eq!(attempt.event_offset(), Some(n));
    Ok(tx.append_tx("booked", attempt.event_key(), &n).await?)
}

async fn refuse_2(
    _: &mut Tx<BoxedEngine>,
    _: Log,
    events: Vec<(StreamEvent, i64)>,
) -> Result<(), Failure> {
    match events.iter().any(|(_, n)| *n == 2) {
        true => Err("refused".into()),
        false => Ok(()),
    }
}

async fn consumers(store: &BoxedStore, clock: &Clock) -> Result<()> {
    let (payments, booked) = (store.stream("payments")?, store.stream("booked")?);
    let mut tx = store.begin_tx().await?;
    for n in 1..=3 {
        tx.append_with_headers_tx("payments", Some("ann"), &Headers::new(), &n)
            .await?;
    }
    tx.commit().await?;

    let log = Log::default();
    let opts = ConsumerOpts::default()
        .batch(10)
        .max_attempts(1)
        .skip_to("skipped")
        .skip_opts(QueueOpts::default().max_attempts(9));
    let worker = store
        .worker("w", Arc::clone(&log))
        .max_backlog(100)
        .stream_by_key_tx(&payments, &queue(store, "ledger")?, 4, book)
        .stream_by_key(&booked, &queue(store, "log")?, 4, async |attempt, n| {
            assert_eq!(attempt.group.as_deref(), Some("ann"));
            locked(&attempt.state).push(n);
            Ok(())
        })
        .stream_batch(&payments, "audit", opts, refuse_2)
        .stream_fn(&payments, "copier", async |tx, _event, n: i64| {
            tx.enqueue_tx("copies", plain(), &n).await?;
            Ok(())
        });
    assert_eq!(worker.drain().await?.stopped, 0);
    assert!(payments.rewind("ledger", 1).await?);
    worker.drain().await?;
    assert_eq!(*locked(&log), [1, 2, 3, 2, 3]);
    assert_enqueued(&queue(store, "copies")?, |n| *n == 3).await;
    let skipped = store
        .queue("skipped", QueueOpts::default())?
        .typed::<SkippedEvent>();
    let job = assert_enqueued(&skipped, |event| event.offset == 2).await;
    assert_eq!(job.max_attempts, 9);

    let trimmer = store
        .worker("w", Log::default())
        .trim(
            &payments,
            TrimOpts::default().max_events(1).interval(MINUTE),
        )
        .trim(&booked, TrimOpts::default().max_age(DAY).past_consumers());
    for kept in [5, 0] {
        trimmer.drain().await?;
        assert_eq!(payments.read_from_consumer("new", 10).await?.len(), 1);
        assert_eq!(booked.read_from_consumer("new", 10).await?.len(), kept);
        clock.advance(2 * DAY);
    }
    Ok(())
}

async fn schedules(store: &BoxedStore, clock: &Clock) -> Result<()> {
    let reports = queue(store, "reports")?;
    let opts = CronOpts::default()
        .catch_up(CatchUp::All)
        .priority(1)
        .expires(30 * DAY);
    store
        .schedule_cron("report", "30 8 * * *", "Asia/Tokyo", &reports, &1, opts)
        .await?;
    let boundaries = store.schedules("", 1).await?[0].next_boundaries();
    assert_eq!(boundaries[0] % 86_400, 23 * 3600 + 1800);
    let log = Log::default();
    let worker = store.worker("w", Arc::clone(&log)).schedules().queue_tx_fn(
        &reports,
        1,
        async |_tx, attempt, _| {
            locked(&attempt.state).extend(attempt.boundary());
            Ok(())
        },
    );
    assert!(store.pause_schedule("report").await?);
    clock.advance(2 * DAY);
    assert_eq!(worker.drain().await?.done, 0);
    assert!(store.resume_schedule("report").await?);
    worker.drain().await?;
    assert_eq!(locked(&log)[..2], boundaries[..2]);

    let opts = ScheduleOpts::default().queue_opts(QueueOpts::default().backoff_max(MINUTE));
    store
        .schedule("tick", "@every 1h", "reports", &2, opts)
        .await?;
    let id = store.run_schedule("tick").await?.expect("a schedule");
    let job = reports.get_job(id).await?.expect("a job");
    assert_eq!((job.backoff_max_s, job.boundary()), (Some(60), None));
    Ok(())
}

async fn backup(store: &BoxedStore) -> Result<()> {
    let (mut file, mut written, mut read) = (Vec::new(), Vec::new(), Vec::new());
    let (mut export, mut writer) = (store.export(), ExportWriter::new(&mut file));
    while let Some(records) = export.next().await? {
        writer.write(&records).expect("a write");
        written.extend(records);
    }
    writer.finish().expect("a write");
    let mut reader = ExportReader::new(&file[..]).max_line_bytes(1 << 20);
    while let Some(records) = reader.next_page().expect("a whole export") {
        read.extend(records);
    }
    assert!(reader.is_verified());
    assert_eq!(read, written);
    Ok(())
}
