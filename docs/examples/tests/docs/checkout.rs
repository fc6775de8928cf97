//! The checkout of the orders service, under a crash at each of its points.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use alkstore::testing::{Clock, Effects, Explorer, Finding};
use alkstore::worker::Failure;
use alkstore::{JobState, Store};
use alkstore_examples::orders::checkout::{Charge, checkout};
use alkstore_examples::orders::{App, CHECKOUTS, MAIL, Mail, PACKING, http, shop};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::{Json, Router, routing};
use sqlx::SqlitePool;
use sqlx::sqlite::SqliteConnectOptions;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

/// Starts a partner whose charges are recorded.
async fn start_partner(effects: Effects) -> std::io::Result<SocketAddr> {
    let charge =
        async move |Json(charge): Json<Charge>| match effects.record("charge", &charge.key).await {
            Ok(_) => StatusCode::ACCEPTED,
            Err(_) => StatusCode::GATEWAY_TIMEOUT,
        };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr();
    let routes = Router::new().route("/charges", routing::post(charge));
    tokio::spawn(async move { axum::serve(listener, routes).await });
    address
}

async fn post(app: &App<Sqlite>, path: &str, body: &'static str) -> Result<StatusCode, Failure> {
    let request = Request::post(path).header("content-type", "application/json");
    let response = http::router(app.clone()).oneshot(request.body(Body::from(body))?);
    Ok(response.await?.status())
}

async fn explore(explorer: Explorer, is_paid: bool) -> Result<Vec<String>, Finding> {
    static DATABASES: AtomicU32 = AtomicU32::new(0);
    let set_up = async |clock: Clock, effects: Effects| {
        let name = format!(
            "file:/checkout{}?vfs=memdb",
            DATABASES.fetch_add(1, Ordering::Relaxed)
        );
        let pool = SqlitePool::connect_with(SqliteConnectOptions::new().filename(name)).await?;
        let (options, partner) = (
            SqliteOptions::new().clock(&clock),
            start_partner(effects.clone()).await?,
        );
        let app = App::open(Store::new(options.over_pool(pool).await?), partner).await?;
        let order = r#"{"customer": "ada", "item": "tea", "cents": 250}"#;
        assert_eq!(post(&app, "/checkouts", order).await?, StatusCode::ACCEPTED);
        assert_eq!(
            post(&app, "/checkouts/2/paid", "").await?,
            StatusCode::NOT_FOUND
        );
        if is_paid {
            assert_eq!(
                post(&app, "/checkouts/1/paid", "").await?,
                StatusCode::NO_CONTENT
            );
        }
        Ok((app.store.clone(), (app, effects)))
    };
    type World = (App<Sqlite>, Effects);
    let worker = |store: &Store<Sqlite>, (app, _): &World| {
        let (store, partner) = (store.clone(), app.partner);
        let checkouts = store.queue_of(CHECKOUTS).slots(8);
        let worker = store.clone().worker("test", App { store, partner });
        Ok(worker.handle(checkouts, checkout))
    };
    let check = async |_: &Store<Sqlite>, (app, effects): &World| {
        assert_eq!(effects.count("charge"), 1);
        assert_eq!(shop::orders(&app.store, "ada", 0).await?.len(), 1);
        let (packing, mail) = (app.store.queue_of(PACKING), app.store.queue_of(MAIL));
        let parcels = packing.jobs(JobState::Pending, None, 9).await?.jobs;
        assert_eq!(parcels.len(), usize::from(is_paid));
        let mails = mail.jobs(JobState::Pending, None, 9).await?.jobs;
        assert_eq!(mails.len(), 1);
        assert_eq!(
            mails[0].payload_as::<Mail>()?.text.contains("like"),
            is_paid
        );
        Ok(())
    };
    Ok(explorer.explore(set_up, worker, check).await?.trials)
}

#[tokio::test]
async fn a_checkout_survives_a_crash_at_each_point() -> Result<(), Finding> {
    let trials = explore(Explorer::new(), true).await?;
    for expected in [
        r#"death after the effect "charge" in step "charge" of job 1 in "checkouts""#,
        r#"a lost answer to the commit in step "pack" of job 1 in "checkouts""#,
        r#"a pause before the suspension in step "before the review" of job 1 in "checkouts""#,
    ] {
        assert!(trials.iter().any(|trial| trial == expected), "{trials:#?}");
    }
    explore(Explorer::new().only("a restart after each step"), false).await?;
    Ok(())
}
