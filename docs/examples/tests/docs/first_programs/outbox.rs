use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, QueueDef, SECOND, StopToken, Store};
use alkstore_sql::query;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Bill {
    order: i64,
    cents: i64,
}

const BILLS: QueueDef<Bill> =
    QueueDef::outbox("bills").retry_for(DAY.saturating_mul(3));

async fn main<E: alkstore::Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
    query("CREATE TABLE orders (id BIGINT PRIMARY KEY, cents BIGINT)")
        .execute(&store)
        .await?;
    let bills = store.queue_of(BILLS);

    // The order and its message commit together, or neither does.
    let (order, cents) = (1, 250);
    let mut tx = store.begin_tx().await?;
    let insert = query("INSERT INTO orders VALUES ($1, $2)");
    insert.bind(order).bind(cents).execute(&mut tx).await?;
    bills.job(&Bill { order, cents }).send_tx(&mut tx).await?;
    tx.commit().await?;

    // Deliver up to four messages at once, and give each call 30 seconds.
    let source = bills.slots(4).run_limit(30 * SECOND);
    let worker = store.worker("shop", ()).handle(source, deliver);
    // A service calls `run` instead, which keeps waiting for more messages.
    let summary = worker.run_until_idle(StopToken::new()).await?;
    assert_eq!(summary.done, 1);
    store.close().await;
    Ok(())
}

async fn deliver(_: Attempt<()>, bill: Bill) -> Result<(), Failure> {
    // Every attempt sends the same key, so the receiver can ignore repeats.
    let key = format!("bill-{}", bill.order);
    match post(&key, &serde_json::to_string(&bill)?).await? {
        200..300 => Ok(()),
        400 | 422 => Err(Failure::permanent("the bill was rejected")),
        status => Err(format!("the billing service answered {status}").into()),
    }
}

/// Stands in for your HTTP client, and returns the response's status.
async fn post(key: &str, json: &str) -> Result<u16, Failure> {
    println!("POST with key {key}: {json}");
    Ok(200)
}
