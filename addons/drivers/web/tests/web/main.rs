//! Runs the guide's advice on actix-web and `#[sqlx::test]`.

#[rustfmt::skip] // Formatted for the page.
mod guide;

use std::net::SocketAddr;
use std::process::Command;

use actix_web::{App, HttpServer, dev::Server, web};
use alkstore::{MINUTE, QueueOpts, StopToken, Store, TypedQueue};
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_test_postgres::PostgresServer;
use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A service with one job, whose handler holds its transaction open until `may_finish` fires.
#[derive(Clone)]
struct Service {
    store: Store<Postgres>,
    queue: TypedQueue<Postgres, ()>,
    enqueued: StopToken,
    started: StopToken,
    may_finish: StopToken,
    stop: StopToken,
}

impl Service {
    fn new(engine: Postgres) -> Result<Self> {
        let store = Store::new(engine);
        Ok(Self {
            queue: store.queue("mail", QueueOpts::default())?.typed(),
            store,
            enqueued: StopToken::new(),
            started: StopToken::new(),
            may_finish: StopToken::new(),
            stop: StopToken::new(),
        })
    }

    /// Also opens several connections on actix's runtime, which the worker then finds in the pool.
    async fn enqueue(self) -> &'static str {
        let begin = || self.store.begin_tx();
        let mut all: [_; 4] = tokio::try_join!(begin(), begin(), begin(), begin())
            .unwrap()
            .into();
        self.queue.job(&()).send_tx(&mut all[0]).await.unwrap();
        for tx in all {
            tx.commit().await.unwrap();
        }
        self.enqueued.cancel();
        "enqueued"
    }

    fn server(&self) -> Result<(Server, SocketAddr)> {
        let service = self.clone();
        let server = HttpServer::new(move || {
            let service = service.clone();
            App::new()
                .route("/enqueue", web::to(move || service.clone().enqueue()))
                .route("/health", web::to(async || "up"))
        });
        let server = server.workers(1).bind("127.0.0.1:0")?;
        let address = server.addrs()[0];
        Ok((server.disable_signals().shutdown_timeout(5).run(), address))
    }

    async fn complete_the_job(&self) -> alkstore::Result<()> {
        self.enqueued.cancelled().await;
        let worker = self.store.worker("test", self.clone());
        let worker = worker.handle_tx(self.queue.slots(1), async |tx, attempt, ()| {
            attempt.state.started.cancel();
            attempt.state.may_finish.cancelled().await;
            sqlx::query("SELECT 1").execute(tx.connection()).await?;
            Ok(())
        });
        assert_eq!(worker.run(self.stop.clone()).await?.done, 1);
        Ok(())
    }
}

async fn get(address: SocketAddr, path: &str) -> Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_pool_is_safe_if_the_worker_stops_first() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let pool = sqlx::PgPool::connect(&database.url()).await?;
    let service = Service::new(PostgresOptions::new().over_pool(pool).await?)?;
    let (server, address) = service.server()?;
    let operator = async {
        get(address, "/enqueue").await?;
        service.started.cancelled().await;
        service.stop.cancel();
        get(address, "/health").await?;
        service.may_finish.cancel();
        Ok(())
    };
    let serving = guide::serve(server, service.complete_the_job());
    timeout(MINUTE, async { tokio::try_join!(serving, operator) }).await??;
    service.store.close().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_opened_by_url_outlives_the_server() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let service = Service::new(PostgresOptions::new().open(&database.url()).await?)?;
    let (server, address) = service.server()?;
    let handle = server.handle();
    let server = tokio::spawn(server);
    let operator = async {
        get(address, "/enqueue").await?;
        service.started.cancelled().await;
        handle.stop(true).await;
        server.await??;
        service.stop.cancel();
        service.may_finish.cancel();
        anyhow::Ok(())
    };
    let jobs = async { Ok(service.complete_the_job().await?) };
    timeout(MINUTE, async { tokio::try_join!(jobs, operator) }).await??;
    service.store.close().await;
    Ok(())
}

/// `#[sqlx::test]` finds its server in the environment, so it runs in a child process.
#[test]
fn the_sqlx_test_passes_and_its_database_is_dropped() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let child = Command::new(std::env::current_exe()?)
        .arg("--ignored")
        .env("DATABASE_URL", database.url())
        .output()?;
    assert!(child.status.success(), "{child:?}");
    assert_eq!(
        database.sql("SELECT count(*) FROM _sqlx_test.databases"),
        "0"
    );
    Ok(())
}
