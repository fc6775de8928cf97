use alkstore::{MINUTE, QueueDef, StopToken, Store};
use alkstore_sql::query;

const CLEANUPS: QueueDef<()> = QueueDef::new("cleanups");
const REPORTS: QueueDef<()> = QueueDef::new("reports");

async fn main<E: alkstore::Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
    for table in [
        "CREATE TABLE IF NOT EXISTS sessions (expires_at BIGINT)",
        "CREATE TABLE IF NOT EXISTS orders (placed_at BIGINT)",
        "CREATE TABLE IF NOT EXISTS reports (until BIGINT, orders BIGINT)",
    ] {
        query(table).execute(&store).await?;
    }

    let cleanups = store.queue_of(CLEANUPS);
    cleanups.job(&()).every("cleanup", 10 * MINUTE).await?;

    let reports = store.queue_of(REPORTS);
    reports
        .job(&())
        .cron("report", "30 8 * * mon-fri", "Europe/Berlin")
        .await?;

    let worker = store
        .worker("shop", ())
        .handle_tx(cleanups.slots(1), async |tx, attempt, ()| {
            let delete = query("DELETE FROM sessions WHERE expires_at < $1");
            delete.bind(attempt.created_at).execute(tx).await?;
            Ok(())
        })
        .handle_tx(reports.slots(1), async |tx, attempt, ()| {
            // A late or repeated attempt reports on the same period.
            let until = attempt.boundary().unwrap_or(attempt.created_at);
            let report = "INSERT INTO reports
                SELECT $1, count(*) FROM orders WHERE placed_at < $1";
            query(report).bind(until).execute(tx).await?;
            Ok(())
        });
    worker.run(StopToken::new()).await?;
    store.close().await;
    Ok(())
}
