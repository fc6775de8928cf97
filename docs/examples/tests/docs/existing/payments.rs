use alkstore::{Engine, StopToken, Store, StreamDef, worker::Failure};
use alkstore_sql::{query, query_scalar};
use alkstore_sqlite::Sqlite;

const PAYMENTS: StreamDef<i64> = StreamDef::new("payments");

#[tokio::main]
pub(super) async fn main() -> Result<(), Failure> {
    let store = Store::<Sqlite>::open(":memory:").await?;
    assert_eq!(keep_books(&store).await?, [300, 100]);
    store.close().await;
    Ok(())
}

pub(super) async fn keep_books<E: Engine>(store: &Store<E>) -> Result<Vec<i64>, Failure> {
    query("CREATE TABLE payments (account TEXT, cents BIGINT)")
        .execute(store)
        .await?;
    query("CREATE TABLE totals (account TEXT PRIMARY KEY, cents BIGINT)")
        .execute(store)
        .await?;
    let payments = store.stream_of(PAYMENTS);

    // Each payment and its event commit together, or neither does.
    for (account, cents) in [("ada", 250), ("bob", 100), ("ada", 50)] {
        let mut tx = store.begin_tx().await?;
        query("INSERT INTO payments VALUES ($1, $2)")
            .bind(account)
            .bind(cents)
            .execute(&mut tx)
            .await?;
        payments.event(&cents).key(account).send_tx(&mut tx).await?;
        tx.commit().await?;
    }

    let totals = payments.consumer("totals");
    let worker = store.worker("books", ());
    let worker = worker.handle_tx(totals, async |tx, event, cents| {
        let add = "INSERT INTO totals VALUES ($1, $2)
            ON CONFLICT (account) DO UPDATE SET cents = totals.cents + $2";
        query(add).bind(&event.key).bind(cents).execute(tx).await?;
        Ok(())
    });
    // A service calls `run` instead, which keeps waiting for more events.
    worker.run_until_idle(StopToken::new()).await?;

    let select = query_scalar("SELECT cents FROM totals ORDER BY account");
    Ok(select.fetch_all(store).await?)
}
