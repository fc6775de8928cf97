//! Frozen: a service that uses each mechanism, each form of a worker and both engines' options.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use alkstore::testing::{Clock, assert_enqueued, assert_published, refute_enqueued};
use alkstore::worker::{Attempt, ConsumerOpts, Done, Failure, Outcome, Received};
use alkstore::{
    BoxedEngine, BoxedStore, EnqueueOpts, EnqueueOutcome, Error, Headers, JobState, Migrate,
    OnConflict, QueueOpts, Result, ScheduleOpts, StopToken, Store, Tx,
};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::{SqliteOptions, Synchronous, sqlx};

const MINUTE: Duration = Duration::from_secs(60);

/// Sum of the payloads that handlers have received.
type Sum = Arc<AtomicI64>;

fn plain() -> EnqueueOpts {
    EnqueueOpts::default()
}

#[tokio::test]
async fn the_service_runs_on_sqlite() -> Result<()> {
    let (folder, clock) = (tempfile::tempdir().expect("a folder"), Clock::new());
    let engine = SqliteOptions::new()
        .synchronous(Synchronous::Full)
        .migrate(Migrate::Apply)
        .busy_timeout(MINUTE)
        .readers(2)
        .reread_interval(MINUTE)
        .wake_debounce(Duration::from_millis(1))
        .clock_offset(clock.offset())
        .open(&folder.path().join("app.db").to_string_lossy())
        .await?;
    assert_eq!(SqliteOptions::migrations()[0].version, 1);
    let mut tx = engine.pool().begin().await.expect("a transaction");
    let store = Store::new(engine).boxed();
    store.join_tx(&mut tx).publish_tx("joined", &1).await?;
    tx.commit().await.expect("a commit");
    service(store, clock).await
}

#[tokio::test]
async fn the_service_runs_on_postgres() -> Result<()> {
    let (database, clock) = (PostgresServer::shared().create_database(), Clock::new());
    let options = PostgresOptions::new()
        .schema("shop")
        .migrate(Migrate::Apply)
        .pool(8)
        .acquire_timeout(MINUTE)
        .operation_timeout(MINUTE)
        .reread_interval(MINUTE)
        .probe_interval(MINUTE)
        .wake_debounce(Duration::from_millis(1))
        .listener_url(&database.url())
        .connect_options(|options| async { Ok(options) })
        .listen(true)
        .statement_cache(true)
        .clock_offset(clock.offset());
    assert_eq!(options.migrations()?[0].version, 1);
    let store = Store::new(options.open(&database.url()).await?).boxed();
    let pool = sqlx::PgPool::connect(&database.url())
        .await
        .expect("a pool");
    let mut tx = pool.begin().await.expect("a transaction");
    store.join_tx(&mut tx).publish_tx("joined", &1).await?;
    tx.commit().await.expect("a commit");
    service(store, clock).await
}

async fn service(store: BoxedStore, clock: Clock) -> Result<()> {
    let store = store.with_headers(|headers| headers.insert("service", "shop"));
    store.ping().await?;
    assert_published(&store.stream("joined")?, |n: &i64| *n == 1).await;
    jobs(&store).await?;
    events(&store).await?;
    // A spawned future must be `Send`.
    tokio::spawn(work(store.clone(), clock))
        .await
        .expect("no panic")?;
    store.close().await;
    assert!(store.is_closed());
    Ok(())
}

async fn jobs(store: &BoxedStore) -> Result<()> {
    let opts = QueueOpts::default()
        .visibility_timeout(MINUTE)
        .max_attempts(5)
        .backoff_base(MINUTE)
        .backoff_max(MINUTE)
        .dead_letter_retention(MINUTE);
    let mail = store.queue("mail", opts)?.typed::<i64>();
    let id = mail
        .enqueue(&1, plain().priority(3).expires(MINUTE).header("to", "ann"))
        .await?;
    let job = assert_enqueued(&mail, |n| *n == 1).await;
    assert_eq!((job.id, job.priority, job.max_attempts), (id, 3, 5));
    assert_eq!(
        Vec::from_iter(job.headers.iter()),
        [("service", "shop"), ("to", "ann")]
    );

    assert!(mail.pause().await?);
    assert!(mail.claim_one("w").await?.is_none());
    assert!(mail.resume().await?);
    let claim = async || mail.claim_one("w").await.map(|job| job.expect("a job"));
    assert!(claim().await?.release().await?);
    assert!(claim().await?.snooze(0).await?);
    assert!(claim().await?.retry("again", Some(0)).await?);
    let job = claim().await?;
    assert_eq!((job.claims, job.attempts), (4, 2));
    assert!(job.heartbeat(60).await?);
    assert!(job.fail(Some("boom")).await?);
    assert_eq!(mail.jobs(JobState::Dead, None, 10).await?.jobs[0].id, id);
    assert_eq!(store.stats().await?.queues[0].dead.at_least, 1);
    assert!(mail.requeue(id).await?.is_some());
    mail.enqueue_batch(&[2, 3], plain()).await?;
    assert_eq!(mail.ack_batch(&mail.claim_batch("w", 10).await?).await?, 3);

    let opts = plain().delay(MINUTE).unique_for(MINUTE);
    let first = mail
        .enqueue_unique("key", &4, opts, OnConflict::Keep)
        .await?;
    let second = mail
        .enqueue_unique("key", &5, plain(), OnConflict::Replace)
        .await?;
    assert_eq!(
        (second.id, second.outcome),
        (first.id, EnqueueOutcome::Replaced)
    );
    assert!(mail.cancel(first.id).await?);
    let mut tx = store.begin_tx().await?;
    mail.enqueue_tx(&mut tx, &6, plain()).await?;
    tx.rollback().await?;
    refute_enqueued(&mail, |_| true).await;
    assert_eq!(mail.sweep_expired().await?.expired, 0);
    Ok(())
}

async fn events(store: &BoxedStore) -> Result<()> {
    let orders = store.stream("orders")?;
    let mut wakes = store.listen("news").await?;
    let lock = store
        .try_lock("night", "me", 60)
        .await?
        .expect("a free lock");
    store
        .with_tx(async |tx| {
            assert!(tx.assert_lock(&lock).await?);
            tx.publish_with_key_tx("orders", Some("ann"), &1).await?;
            tx.outbox_enqueue_tx("invoices", plain(), &1).await?;
            tx.notify_tx("news", &1).await
        })
        .await?;
    assert!(lock.renew(60).await? && lock.release().await?);
    assert_eq!(
        wakes.recv_timeout(MINUTE).await?.expect("a wake").channel(),
        "news"
    );
    let invoices = store.outbox("invoices")?;
    assert!(
        invoices
            .run_once("w", async |message| message.heartbeat(60).await.map(drop))
            .await?
    );

    assert_eq!(
        orders
            .publish_with_headers(None, &Headers::new(), &2)
            .await?,
        2
    );
    assert_eq!(orders.publish_batch(&[(None, 3)]).await?, [3]);
    let mut events = orders.subscribe("billing").await?;
    assert_eq!(
        events.recv().await.expect("an event")?.key.as_deref(),
        Some("ann")
    );
    assert!(events.save_offset().await?);
    assert_eq!(orders.read_from_consumer("billing", 10).await?.len(), 2);
    assert_eq!(orders.trim_to(1).await?, 1);
    assert!(orders.delete_consumer("billing").await?);
    assert!(matches!(store.stream(""), Err(Error::InvalidName { .. })));
    Ok(())
}

async fn add(attempt: Attempt<Sum>, n: i64) -> Result<Outcome, Failure> {
    if attempt.cancel.is_cancelled() {
        return Err("interrupted".into());
    }
    attempt.state.fetch_add(n, SeqCst);
    Ok(Outcome::Done)
}

async fn forward(tx: &mut Tx<BoxedEngine>, _: Attempt<Sum>, n: i64) -> Result<Done, Failure> {
    tx.publish_tx("numbers", &n).await?;
    Ok(Done)
}

async fn consume(tx: &mut Tx<BoxedEngine>, _: Received<Sum>, n: i64) -> Result<Done, Failure> {
    tx.enqueue_tx("single", plain(), &n).await?;
    Ok(Done)
}

async fn work(store: BoxedStore, clock: Clock) -> Result<()> {
    let queue = |name| {
        store
            .queue(name, QueueOpts::default())
            .map(|queue| queue.typed::<i64>())
    };
    let (single, batched, in_tx) = (queue("single")?, queue("batched")?, queue("in_tx")?);
    let (hooks, numbers) = (
        store.outbox_with("hooks", QueueOpts::outbox())?,
        store.stream("numbers")?,
    );
    let sum = Sum::default();
    let consumer = ConsumerOpts::default().max_attempts(3).skip_to("skipped");
    let worker = store
        .worker("shop", Arc::clone(&sum))
        .queue(&single, 2, add)
        .outbox(&hooks, 1, add)
        .queue_tx(&in_tx, 1, forward)
        .batch(&batched, 10, async |jobs| {
            for (attempt, n) in &jobs {
                attempt.state.fetch_add(*n, SeqCst);
            }
            jobs.iter().map(|_| Ok(Done)).collect()
        })
        .stream(&numbers, "first", consume)
        .stream_with(&numbers, "second", consumer, consume)
        .schedules()
        .sweep(MINUTE)
        .grace(MINUTE)
        .abort_after(MINUTE)
        .run_limit(MINUTE)
        .prefetch(4)
        .around(|_job, attempt| attempt)
        .prepare_span(|_span, _headers, _attempt| {});

    single.enqueue(&1, plain()).await?;
    assert_eq!(worker.drain().await?.done, 1);
    hooks.enqueue(&10, plain()).await?;
    batched.enqueue_batch(&[100, 200], plain()).await?;
    in_tx.enqueue(&1000, plain()).await?;
    let opts = ScheduleOpts::default().priority(1).max_attempts(2);
    store
        .schedule("tick", "@every 1h", "single", &10_000, opts)
        .await?;
    clock.advance(61 * MINUTE);

    let stop = StopToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    let deadline = std::time::Instant::now() + MINUTE;
    while sum.load(SeqCst) < 12_311 && std::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    stop.cancel();
    let summary = running.await.expect("no panic")?;
    assert_eq!(
        (sum.load(SeqCst), summary.dead, summary.lost),
        (12_311, 0, 0)
    );
    assert!(store.unschedule("tick").await?);
    Ok(())
}
