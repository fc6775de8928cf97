//! Tests of the orders service: its requests without a socket, its jobs by hand, and the program.

use std::io::{BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use alkstore::testing::{
    Clock, assert_enqueued, assert_enqueued_tx, assert_published, refute_enqueued,
};
use alkstore::{Engine, HOUR, JobState};
use alkstore_examples::orders::partner::{self, Partner};
use alkstore_examples::orders::shop::{self, Customer};
use alkstore_examples::orders::{App, BILLS, EXPORTS, MAIL, ORDERS, Order, PACKING, http, jobs};
use alkstore_sql::query_scalar;
use alkstore_test::TestDb;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use tokio::net::TcpListener;
use tower::ServiceExt as _;

fn order(cents: i64) -> Order {
    Order {
        id: 0,
        customer: "ada".to_owned(),
        item: "tea".to_owned(),
        cents,
    }
}

/// Starts a partner and returns its address.
async fn start(partner: &Partner) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    let routes = partner.router();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    address
}

#[alkstore_test::test]
async fn orders_are_processed<E: Engine>(db: TestDb<E>) {
    let clock = db.clock();
    // The next midnight in UTC is far from the closing of a day.
    let now = std::time::UNIX_EPOCH.elapsed().expect("a time").as_secs();
    clock.advance(Duration::from_secs(86_400 - now % 86_400));
    let partner = Partner::default();
    let app = App::open(db.store().clone(), start(&partner).await)
        .await
        .expect("the database opens");
    let send = async |order: &Order| {
        let body = serde_json::to_string(order).expect("an order is JSON");
        let request = Request::post("/orders").header("content-type", "application/json");
        let request = request.body(Body::from(body)).expect("a request");
        let response = http::router(app.clone()).oneshot(request).await;
        response.expect("the router cannot fail").status()
    };
    assert_eq!(send(&order(250)).await, StatusCode::CREATED);
    assert_eq!(send(&order(150)).await, StatusCode::CREATED);
    assert_eq!(send(&order(-1)).await, StatusCode::UNPROCESSABLE_ENTITY);

    let (packing, bills) = (app.store.queue_of(PACKING), app.store.queue_of(BILLS));
    let job = assert_enqueued(&packing, |order| order.cents == 250).await;
    assert_eq!(job.attempts, 0);
    assert_published(&app.store.stream_of(ORDERS), |order: &Order| {
        order.cents == 150
    })
    .await;
    refute_enqueued(&packing, |order| order.cents < 0).await;

    let second = assert_enqueued(&bills, |order| order.cents == 150).await;
    assert_eq!(second.state, JobState::Waiting);
    let mut tx = app.store.begin_tx().await.expect("a transaction");
    assert_enqueued_tx(&mut tx, &bills, |order| order.cents == 150).await;
    tx.commit().await.expect("a commit");

    let worker = jobs::worker(&app);
    let summary = worker.drain_now().await.expect("the jobs run");
    // Two parcels and two events. The partner has refused the first bill, and the second waits for it.
    assert_eq!((summary.done, summary.retried), (4, 1));
    let totals = shop::customer(&app.store, "ada")
        .await
        .expect("the totals are read");
    assert_eq!(
        totals,
        Some(Customer {
            orders: 2,
            cents: 400
        })
    );
    assert_enqueued(&app.store.queue_of(MAIL), |mail| mail.to == "ada").await;

    let summary = worker.drain_for(clock, HOUR).await.expect("the jobs run");
    assert_eq!(
        (summary.done, summary.dead),
        (3, 0),
        "one mail and two bills"
    );
    assert_eq!(partner.billed(), [1, 2]);
    let summary = worker
        .drain_for(clock, 24 * HOUR)
        .await
        .expect("the jobs run");
    assert_eq!(summary.done, 1, "the day is closed");
    orders_are_exported(&app, clock).await;
    orders_are_imported(&app, clock).await;
}

/// One row is not valid. The order of another is never packed, and is refunded.
async fn orders_are_imported<E: Engine>(app: &App<E>, clock: &Clock) {
    let rows = [30, -1, 40].map(|cents| Order {
        customer: "bob".to_owned(),
        ..order(cents)
    });
    let request =
        Request::post("/customers/eve/imports").header("content-type", "application/json");
    let request = request.body(Body::from(serde_json::to_string(&rows).expect("JSON")));
    let send = async |request| {
        http::router(app.clone())
            .oneshot(request)
            .await
            .expect("the router cannot fail")
    };
    let started = send(request.expect("a request")).await;
    let read = Request::get(started.headers()["location"].to_str().expect("a path"));
    let progress = send(read.body(Body::empty()).expect("a request")).await;
    let progress = to_bytes(progress.into_body(), 99).await.expect("a body");
    let progress: serde_json::Value = serde_json::from_slice(&progress).expect("JSON");
    assert_eq!(progress, serde_json::json!({ "rows": 3, "ended": 0 }));

    let (mail, packing) = (app.store.queue_of(MAIL), app.store.queue_of(PACKING));
    for queue in [&*mail, &*packing] {
        queue.pause().await.expect("a pause");
    }
    let worker = jobs::worker(app);
    worker.drain_now().await.expect("the jobs run");
    let summary = "imported 70 cents, skipped rows [2]";
    assert_enqueued(&mail, |mail| mail.to == "eve" && mail.text == summary).await;

    packing.resume().await.expect("no pause");
    let first = packing
        .claim_one("test")
        .await
        .expect("a claim")
        .expect("a job");
    let first_cents = first.payload_as::<Order>().expect("an order").cents;
    assert!(first.fail(Some("out of tea")).await.expect("a death"));
    worker.drain_for(clock, HOUR).await.expect("the jobs run");
    let totals = shop::customer(&app.store, "bob")
        .await
        .expect("the totals are read");
    assert_eq!(
        totals.map(|totals| (totals.orders, totals.cents + first_cents)),
        Some((3, 70))
    );
}

async fn orders_are_exported<E: Engine>(app: &App<E>, clock: &Clock) {
    let send = async |method: &str, path: &str| {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .body(Body::empty());
        let response = http::router(app.clone())
            .oneshot(request.expect("a request"))
            .await;
        let (head, body) = response.expect("the router cannot fail").into_parts();
        (head, to_bytes(body, usize::MAX).await.expect("a body"))
    };
    let (started, _) = send("POST", "/customers/ada/exports").await;
    let path = started.headers["location"].to_str().expect("a path");
    let (head, progress) = send("GET", path).await;
    assert_eq!(head.status, StatusCode::ACCEPTED);
    assert_eq!(progress, r#"{"exported":0}"#);

    let (worker, waiting) = (jobs::worker(app), format!("{path}?wait=5"));
    let ((head, result), summary) = tokio::join!(send("GET", &waiting), worker.drain_now());
    assert_eq!(
        (head.status, summary.expect("the job runs").done),
        (StatusCode::OK, 1)
    );
    let orders: Vec<Order> = serde_json::from_slice(&result).expect("orders");
    assert_eq!(
        Vec::from_iter(orders.iter().map(|order| order.cents)),
        [250, 150]
    );
    refute_enqueued(&app.store.queue_of(EXPORTS), |_| true).await;

    clock.advance(25 * HOUR);
    assert_eq!(send("GET", path).await.0.status, StatusCode::NOT_FOUND);
}

#[alkstore_test::test]
async fn a_stopped_service_loses_no_order(db: TestDb) {
    const COUNT: i64 = 20;
    let mut service = Command::new(env!("CARGO_BIN_EXE_orders"))
        .arg(db.url())
        .arg("127.0.0.1:0")
        .stdout(Stdio::piped())
        .spawn()
        .expect("the service starts");
    let mut output = BufReader::new(service.stdout.take().expect("its output"));
    let mut line = String::new();
    output.read_line(&mut line).expect("its first line");
    let address = line
        .trim()
        .strip_prefix("listening on ")
        .expect("its address");
    let address: SocketAddr = address.parse().expect("its address");
    for _ in 0..COUNT {
        let status = partner::post(address, "/orders", &order(100)).await;
        assert_eq!(status.expect("a response"), 201);
    }
    let stop = Command::new("sh")
        .args(["-c", &format!("kill -TERM {}", service.id())])
        .status();
    assert!(stop.expect("kill runs").success());
    let mut rest = String::new();
    output.read_to_string(&mut rest).expect("its output");
    assert!(service.wait().expect("its end").success(), "{rest}");

    // Another instance does what the first one has left.
    let address = start(&Partner::default()).await;
    let app = App::open(db.store().clone(), address)
        .await
        .expect("it opens");
    let summary = jobs::worker(&app)
        .drain_for(db.clock(), HOUR)
        .await
        .expect("the jobs run");
    assert_eq!(summary.dead, 0);
    let totals = shop::customer(&app.store, "ada")
        .await
        .expect("the totals are read");
    assert_eq!(
        totals,
        Some(Customer {
            orders: COUNT,
            cents: 100 * COUNT
        })
    );
    let packed_once = query_scalar("SELECT count(*) FROM orders WHERE parcels = 1");
    let packed_once: i64 = packed_once.fetch_one(db.store()).await.expect("a count");
    assert_eq!(packed_once, COUNT);
}
