use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, QueueDef, SECOND, StopToken, Store};
use alkstore_sql::query;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

#[derive(Serialize, Deserialize)]
struct Bill {
    order: i64,
    cents: i64,
}

const BILLS: QueueDef<Bill> =
    QueueDef::outbox("bills").retry_for(DAY.saturating_mul(3));

async fn main<E: alkstore::Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
    let billing = start_billing_service().await?;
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
    let worker = store.worker("shop", billing).handle(source, deliver);
    // A service calls `run` instead, which keeps waiting for more messages.
    let summary = worker.run_until_idle(StopToken::new()).await?;
    assert_eq!(summary.done, 1);
    store.close().await;
    Ok(())
}

async fn deliver(attempt: Attempt<SocketAddr>, bill: Bill) -> Result<(), Failure> {
    // Every attempt sends the same key, so the receiver can ignore repeats.
    let key = format!("bill-{}", bill.order);
    match post(attempt.state, &key, &serde_json::to_string(&bill)?).await? {
        200..300 => Ok(()),
        400 | 422 => Err(Failure::permanent("the bill was rejected")),
        status => Err(format!("the billing service answered {status}").into()),
    }
}

/// Sends a request and returns its status. Use your own HTTP client here.
async fn post(to: SocketAddr, key: &str, json: &str) -> Result<u16, Failure> {
    let length = json.len();
    let request = format!(
        "POST /bills HTTP/1.1\r\nHost: {to}\r\nIdempotency-Key: {key}\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{json}"
    );
    let mut socket = BufReader::new(TcpStream::connect(to).await?);
    socket.write_all(request.as_bytes()).await?;
    let mut line = String::new();
    socket.read_line(&mut line).await?;
    Ok(line.split(' ').nth(1).ok_or("no response")?.parse()?)
}

/// Stands in for the other service, and prints what it receives.
async fn start_billing_service() -> std::io::Result<SocketAddr> {
    let print = async |headers: axum::http::HeaderMap, body: String| {
        println!("received {:?}: {body}", headers["idempotency-key"]);
    };
    let app = axum::Router::new().route("/bills", axum::routing::post(print));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(axum::serve(listener, app).into_future());
    Ok(address)
}
