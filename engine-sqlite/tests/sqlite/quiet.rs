//! A service with little traffic.

use std::time::Duration;

use alkstore::{QueueOpts, Result, ScheduleOpts, StopToken, Store};
use alkstore_sqlite::SqliteOptions;
use tokio::sync::mpsc::unbounded_channel;

use crate::meter::Meter;
use crate::support::{Files, PATIENCE};

#[rstest::rstest]
#[tokio::test]
async fn a_quiet_service_opens_no_connections(
    #[values(false, true)] over_pool: bool,
) -> Result<()> {
    let files = Files::new();
    let meter = Meter::attach(&files);
    // Further readers open whenever reads first overlap, which could be after the warm-up.
    let options = SqliteOptions::new().readers(1);
    let store = match over_pool {
        true => Store::new(options.over_pool(files.pool().await).await?),
        false => files.open_with(options).await,
    };
    let queue = store.queue("q", QueueOpts::default())?.typed::<i64>();
    let stream = store.stream("s")?;
    // This fills the WAL enough to start the checkpointer, which has a connection of its own.
    for _ in 0..3 {
        store.stream("large")?.publish(&"x".repeat(600_000)).await?;
    }
    let mut events = stream.subscribe("c").await?;
    let (sender, mut handled) = unbounded_channel();
    let worker = store.worker("w", sender).schedules();
    let worker = worker.handle(queue.slots(1), async |run, _| {
        run.step("one", async || Ok(1)).await?;
        Ok(run.state.send(())?)
    });
    let stop = StopToken::new();
    let mut connections_opened_after = async |idle: Duration| -> Result<u32> {
        tokio::time::sleep(idle).await;
        store.begin_tx().await?.rollback().await?;
        drop(store.begin_tx().await?);
        let mut tx = store.begin_tx().await?;
        queue.job(&1).send_tx(&mut tx).await?;
        tx.commit().await?;
        tokio::time::timeout(PATIENCE, handled.recv())
            .await
            .expect("the job runs");
        stream.publish(&1).await?;
        events.recv().await.expect("an event")?;
        store.notify("c", &1).await?;
        store
            .try_lock("l", "o", 60)
            .await?
            .expect("a free lock")
            .release()
            .await?;
        store
            .schedule("tick", "@every 1s", "ticks", &1, ScheduleOpts::default())
            .await?;
        store.stats().await?;
        Ok(meter.take().connections)
    };
    let calls = async {
        assert!(connections_opened_after(Duration::ZERO).await? > 0);
        // On a busy machine, a commit can stall, so that the next transaction opens a second
        // connection. Retry in that case: a store that closes connections reopens them every time.
        let mut tries = Vec::new();
        while tries.last() != Some(&(0, 0)) {
            assert!(tries.len() < 5, "opened connections: {tries:?}");
            tries.push((
                connections_opened_after(Duration::from_millis(1300)).await?,
                connections_opened_after(Duration::from_millis(2600)).await?,
            ));
        }
        stop.cancel();
        Ok(())
    };
    tokio::try_join!(worker.run(stop.clone()), calls).map(drop)
}
