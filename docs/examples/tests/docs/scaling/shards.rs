use alkstore::{QueueDef, Result, SECOND, StopToken, Store};
use alkstore_postgres::Postgres;

pub(super) const RECEIPTS: QueueDef<u64> = QueueDef::new("receipts");

pub(super) async fn run_shards(urls: &[String], stop: &StopToken) {
    let shards = urls.iter().enumerate().map(|(shard, url)| async move {
        // A running worker reconnects by itself, but `open` fails if the server is down.
        while !stop.is_cancelled() && let Err(error) = run_shard(url, stop).await {
            tracing::error!(shard, "shard unavailable: {error:#}");
            tokio::time::sleep(SECOND).await;
        }
    });
    futures::future::join_all(shards).await;
}

async fn run_shard(url: &str, stop: &StopToken) -> Result<()> {
    let store = Store::<Postgres>::open(url).await?;
    let receipts = store.queue_of(RECEIPTS);
    let worker = store.worker("mailer", ()).handle(receipts.slots(8), async |_attempt, order| {
        println!("sending the receipt for order {order}");
        Ok(())
    });
    worker.run(stop.clone()).await?;
    store.close().await;
    Ok(())
}
