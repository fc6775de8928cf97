//! An application that uses every feature, and reports each number that the store tells it.

use std::sync::Arc;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{QueueOpts, Result, StopToken, Store};
use alkstore_sqlite::Sqlite;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::{NEWEST_ORDER, order, queue};

/// Receives a number and its kind. The kind's first word says what the number counts.
pub(crate) type Told = Arc<dyn Fn(&str, i64) + Send + Sync>;

/// The number of kinds that [`produce`] and [`observe`] report.
pub(crate) const PRODUCED_KINDS: usize = 6;
pub(crate) const OBSERVED_KINDS: usize = 11;

/// Calls `call` again and again, and reports its results.
fn repeat<F>(
    tasks: &mut JoinSet<()>,
    (store, told): (&Store<Sqlite>, &Told),
    kind: &'static str,
    call: impl Fn(Store<Sqlite>) -> F + Send + 'static,
) where
    F: Future<Output = Result<i64>> + Send,
{
    let (store, told) = (store.clone(), Arc::clone(told));
    tasks.spawn(async move {
        loop {
            match call(store.clone()).await {
                Ok(number) => told(kind, number),
                Err(error) => assert!(error.is_transient(), "{kind}: {error:#}"),
            }
            sleep(Duration::from_millis(fastrand::u64(..30))).await;
        }
    });
}

/// Starts the tasks that commit rows, jobs, events and notifications.
pub(crate) fn produce(tasks: &mut JoinSet<()>, store: &Store<Sqlite>, told: &Told) {
    let app = (store, told);
    for _ in 0..2 {
        repeat(tasks, app, "job sent", async |store| {
            queue(&store, "q").job(&0).send().await
        });
    }
    repeat(tasks, app, "row committed", async |store| {
        order(&store).await
    });
    repeat(tasks, app, "row written by alkstore-sql", async |store| {
        let insert = alkstore_sql::query_scalar("INSERT INTO orders DEFAULT VALUES RETURNING id");
        Ok(insert.fetch_one(&store).await.unwrap_or(0))
    });
    repeat(tasks, app, "event published", async |store| {
        store.stream("s")?.publish(&0).await
    });
    repeat(tasks, app, "note committed", async |store| {
        let mut tx = store.begin_tx().await?;
        let note = sqlx::query("INSERT INTO notes DEFAULT VALUES");
        let note = note.execute(tx.connection()).await.expect("inserted");
        tx.notify_tx("c", "x").await?;
        tx.commit().await?;
        sleep(Duration::from_millis(50)).await;
        Ok(note.last_insert_rowid())
    });
    // Large jobs fill the log, so that it is checkpointed and restarted often.
    repeat(tasks, app, "job of 200 kB", async |store| {
        let large = store.queue("large", QueueOpts::default())?;
        let id = large
            .clone()
            .typed()
            .job(&"x".repeat(200_000))
            .send()
            .await?;
        large.cancel(id).await?;
        Ok(id)
    });
}

/// Starts the tasks that act on what any process has committed.
pub(crate) async fn observe(tasks: &mut JoinSet<()>, store: &Store<Sqlite>, told: &Told) {
    let app = (store, told);
    repeat(tasks, app, "token granted", async |store| {
        let Some(lock) = store.try_lock("l", "me", 60).await? else {
            return Ok(0);
        };
        let token = lock.token();
        lock.release().await?;
        Ok(token)
    });
    repeat(tasks, app, "row read by alkstore-sql", async |store| {
        let newest = alkstore_sql::query_scalar(NEWEST_ORDER);
        Ok(newest.fetch_one(&store).await.expect("read"))
    });
    repeat(tasks, app, "offset read", async |store| {
        store.stream("s")?.get_offset("worker").await
    });
    repeat(tasks, app, "saved by hand", async |store| {
        let stream = store.stream("s")?;
        let offset = stream.get_offset("worker").await?;
        stream.save_offset("by hand", offset).await?;
        Ok(offset)
    });
    repeat(tasks, app, "ack written", async |store| {
        queue(&store, "acked").job(&0).send().await?;
        let acked = store.queue("acked", QueueOpts::default())?;
        let job = acked.claim_one("w").await?.expect("a job");
        let id = job.job().id;
        assert!(job.ack().await?);
        Ok(id)
    });

    let mut wakes = store.listen("c").await.expect("a receiver");
    let tell = Arc::clone(told);
    tasks.spawn(async move {
        for count in 1.. {
            wakes.recv().await.expect("open");
            tell("note notified", count);
        }
    });
    let stream = store.stream("s").expect("a stream");
    let mut events = stream.subscribe("reader").await.expect("a subscription");
    let tell = Arc::clone(told);
    tasks.spawn(async move {
        while let Some(event) = events.recv().await {
            tell("event received", event.expect("an event").offset);
        }
    });

    let workflows = queue(store, "workflows");
    workflows.job(&0).send().await.expect("sent");
    let worker = store
        .worker("w", Arc::clone(told))
        .handle(queue(store, "q").slots(8), async |attempt, _| {
            (attempt.state)("job started", attempt.job().id);
            Ok(())
        })
        .handle(
            stream.typed::<u32>().consumer("worker"),
            async |event, _| {
                (event.state)("event handled", event.offset);
                Ok(())
            },
        )
        .handle(workflows.slots(1), async |run, _| {
            for step in 1..900 {
                run.step(&format!("plain {step}"), async || Ok::<_, Failure>(()))
                    .await?;
                (run.state)("step saved", 2 * step - 1);
                run.step_tx::<Sqlite, _, _>(&format!("tx {step}"), async |_| Ok(()))
                    .await?;
                (run.state)("step committed", 2 * step);
                sleep(Duration::from_millis(40)).await;
            }
            std::future::pending::<Result<(), Failure>>().await
        });
    tasks.spawn(async move {
        worker.run(StopToken::new()).await.expect("it runs");
    });
}
