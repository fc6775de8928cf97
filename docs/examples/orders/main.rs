//! Runs the example shop's HTTP server and worker.
//!
//! ```text
//! cargo run -p alkstore-examples --bin orders -- orders.db 127.0.0.1:3000
//! cargo run -p alkstore-examples --bin orders -- postgres://app@localhost/app 127.0.0.1:3000
//!
//! curl -i localhost:3000/orders --json '{"customer": "ada", "item": "tea", "cents": 250}'
//! curl -i localhost:3000/customers/ada
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its work")]

use std::sync::Arc;
use std::time::Duration;

use alkstore::{Engine, StopToken, Store};
use alkstore_examples::orders::partner::Partner;
use alkstore_examples::orders::{App, BoxError, http, jobs};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{PgPool, SqlitePool};
use tokio::net::TcpListener;
use tokio::signal::ctrl_c;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};

/// How long a shutdown waits for open responses. axum has no limit, so a stalled client would
/// otherwise keep the worker running.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let database = arguments.next().unwrap_or("orders.db".to_owned());
    let address = arguments.next().unwrap_or("127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;
    // The store can share a pool that the application already has.
    if database.starts_with("postgres") {
        let options = PostgresOptions::new();
        let pool = PgPool::connect_with(options.parse_url(&database)?).await?;
        let engine = options.over_pool(pool.clone()).await?;
        serve(Store::new(engine), listener).await?;
        pool.close().await;
    } else {
        let file = database.parse::<SqliteConnectOptions>()?;
        // With a lazy pool, the store creates the file, and makes it private.
        let pool = SqlitePool::connect_lazy_with(file.create_if_missing(true));
        let engine = SqliteOptions::new().over_pool(pool.clone()).await?;
        serve(Store::new(engine), listener).await?;
        pool.close().await;
    }
    Ok(())
}

/// Serves requests and runs jobs until a signal arrives.
async fn serve<E: Engine>(store: Store<E>, listener: TcpListener) -> Result<(), BoxError> {
    #[cfg(unix)]
    let mut terminate = signal(SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_close()?; // The console was closed.
    let shutdown_signal = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = ctrl_c() => {}
        }
    };
    let address = listener.local_addr()?;
    let app = App::open(store, address).await?;
    let routes = http::router(Arc::clone(&app)).merge(Partner::default().router());
    println!("listening on {address}");

    // Shut down the HTTP server first, then the worker. If either fails, exit so that the process
    // can be restarted.
    let stop = StopToken::new();
    let requests = async {
        let shutdown = StopToken::new();
        let signal = shutdown.clone();
        let server = axum::serve(listener, routes)
            .with_graceful_shutdown(async move { signal.cancelled().await });
        let deadline = async {
            shutdown_signal.await;
            shutdown.cancel();
            tokio::time::sleep(RESPONSE_TIMEOUT).await;
        };
        tokio::select! {
            result = server => result?,
            () = deadline => {}
        }
        stop.cancel();
        Ok::<_, BoxError>(())
    };
    let jobs = async { Ok(jobs::worker(&app).run(stop.clone()).await?) };
    let ((), summary) = tokio::try_join!(requests, jobs)?;
    app.store.close().await;
    println!("stopped after {} jobs and events", summary.done);
    Ok(())
}
