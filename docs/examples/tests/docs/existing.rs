//! Runs the guide's code for existing applications and for streams, whose server-sent events take
//! part in the shutdown. `addons/drivers/web` runs the parts that need actix-web or sqlx's macros.

#[rustfmt::skip] // Formatted for the page.
mod application;
#[rustfmt::skip]
mod browsers;
#[rustfmt::skip]
mod payments;
mod shutdown;
#[rustfmt::skip]
mod template;

use std::sync::{Arc, Mutex};

use alkstore::testing::{assert_enqueued, refute_enqueued};
use alkstore::worker::Failure;
use alkstore::{HOUR, MINUTE, QueueDef, SECOND, StopToken, Store};
use alkstore_postgres::PostgresOptions;
use alkstore_test::TestDb;
use alkstore_test_postgres::{Database, Mode, PostgresServer, Proxy, ServerOptions};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use sqlx::migrate::Migrator;
use sqlx::{Connection, PgConnection};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use application::{Task, enqueue, run_jobs, serve, worker};

const PAGE: &str = include_str!("../../../guide/existing-application.md");
/// What the page says that a `QueueDef` allows by default.
const ATTEMPTS_IN_A_DAY: i64 = 58;

#[derive(Clone, Default)]
struct App {
    started: Arc<Mutex<Vec<String>>>,
    /// Handlers can't finish while a test holds this lock.
    gate: Arc<tokio::sync::Mutex<()>>,
}

impl App {
    async fn work_on(&self, name: &str) -> Result<()> {
        self.started.lock().expect("a lock").push(name.to_owned());
        drop(self.gate.lock().await);
        Ok(())
    }

    fn started(&self) -> Vec<String> {
        let mut names = self.started.lock().expect("a lock").clone();
        names.sort();
        names
    }
}

#[derive(Serialize, Deserialize)]
struct Welcome(String);

impl Task for Welcome {
    const QUEUE: QueueDef<Self> = QueueDef::new("welcome");
    const PRIORITY: i64 = 1;

    async fn run(&self, app: App) -> Result<()> {
        app.work_on(&self.0).await
    }
}

#[derive(Serialize, Deserialize)]
struct Reindex(String);

impl Task for Reindex {
    const QUEUE: QueueDef<Self> = QueueDef::new("reindex");

    fn unique_key(&self) -> Option<String> {
        Some(self.0.clone())
    }

    async fn run(&self, app: App) -> Result<()> {
        app.work_on(&self.0).await
    }
}

fn blocks(page: &'static str, language: &str) -> Vec<&'static str> {
    let blocks = page.split("```");
    Vec::from_iter(blocks.filter_map(|block| block.strip_prefix(language)))
}

async fn until(condition: impl AsyncFn() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(SECOND / 50).await;
        }
    };
    timeout(MINUTE, polling).await.expect("the condition holds");
}

/// Installs the schema with sqlx's migrator, without opening a store.
async fn migrate(database: &Database<'_>) -> Result<PgConnection> {
    let folder = tempfile::tempdir()?;
    let sql = PostgresOptions::new().install_sql()?;
    std::fs::write(folder.path().join("1_alkstore.sql"), sql)?;
    let mut db = PgConnection::connect(&database.url()).await?;
    Migrator::new(folder.path()).await?.run(&mut db).await?;
    Ok(db)
}

#[tokio::test]
async fn tasks_commit_with_the_callers_transaction() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let mut db = migrate(&database).await?;
    let mut tx = db.begin().await?;
    enqueue(&Welcome("bob".into()), &mut tx).await?;
    tx.rollback().await?;
    for _ in 0..2 {
        enqueue(&Welcome("ada".into()), &mut db).await?;
        enqueue(&Reindex("home".into()), &mut db).await?;
    }

    let (store, app) = (Store::open(&database.url()).await?, App::default());
    let job = assert_enqueued(&store.queue_of(Welcome::QUEUE), |_| true).await;
    assert_eq!(job.max_attempts, ATTEMPTS_IN_A_DAY);
    assert_eq!(worker(&store, app.clone()).drain_now().await?.done, 3);
    assert_eq!(app.started(), ["ada", "ada", "home"]);
    store.close().await;
    Ok(())
}

#[tokio::test]
async fn pending_rows_move_together_or_not_at_all() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    migrate(&database).await?;
    database.sql(
        r#"CREATE TABLE old_jobs (id bigint, kind text, payload jsonb, run_at timestamptz);
        INSERT INTO old_jobs VALUES
            (1, 'welcome', '"ada"', now() - interval '1 hour'),
            (2, 'welcome', '"bob"', now() + interval '2 hours'),
            (3, '', '"home"', now() - interval '1 hour')"#,
    );
    let move_rows = blocks(PAGE, "sql\n")[0];
    assert!(database.try_sql(move_rows).is_err());
    assert_eq!(database.sql("SELECT count(*) FROM old_jobs"), "3");
    database.sql("UPDATE old_jobs SET kind = 'reindex' WHERE id = 3");
    database.sql(move_rows);
    database.sql(move_rows);

    let (store, app) = (Store::open(&database.url()).await?, App::default());
    worker(&store, app.clone()).drain_now().await?;
    assert_eq!(app.started(), ["ada", "home"]);
    let delayed = assert_enqueued(&store.queue_of(Welcome::QUEUE), |task| task.0 == "bob").await;
    assert!(delayed.run_time() > store.now().await? + HOUR);
    assert_eq!(delayed.max_attempts, ATTEMPTS_IN_A_DAY);
    store.close().await;
    Ok(())
}

#[tokio::test]
async fn the_service_starts_during_an_outage_and_finishes_its_job_on_shutdown() -> Result<()> {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return Ok(());
    };
    let database = server.create_database();
    enqueue(&Welcome("ada".into()), &mut migrate(&database).await?).await?;
    let proxy = Proxy::to(server.address());
    proxy.set(Mode::Refuse);
    let ports = [server.address().1, proxy.port()].map(|port| format!(":{port}/"));
    let url = database.url().replace(&ports[0], &ports[1]);

    let (app, shutdown) = (App::default(), StopToken::new());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let routes = axum::Router::new();
    let service = serve(listener, routes, &url, app.clone(), shutdown.clone());
    let operator = async {
        let _gate = app.gate.lock().await;
        until(async || proxy.served() >= 2).await;
        let mut client = TcpStream::connect(address).await?;
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        // The server already answers.
        timeout(MINUTE, client.read_to_end(&mut Vec::new())).await??;
        proxy.set(Mode::Pass);
        until(async || app.started() == ["ada"]).await;
        shutdown.cancel();
        until(async || TcpStream::connect(address).await.is_err()).await;
        Ok(())
    };
    tokio::try_join!(service, operator)?;
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "0");

    // A shutdown also ends the wait for the database.
    proxy.set(Mode::Silent);
    Ok(timeout(MINUTE, run_jobs(&url, app, shutdown)).await??)
}

#[tokio::test]
async fn a_missing_schema_is_not_retried() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    let url = database.url();
    let jobs = tokio::spawn(async move { run_jobs(&url, App::default(), StopToken::new()).await });
    assert!(timeout(MINUTE, jobs).await??.is_err());
    Ok(())
}

#[tokio::test]
async fn copies_of_a_template_are_independent() -> Result<()> {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return Ok(());
    };
    let options = server.url("postgres").parse()?;
    template::create_template(&options).await?;
    for name in ["first", "second"] {
        let store = template::test_store(&options, name).await?;
        let queue = store.queue_of(Welcome::QUEUE);
        refute_enqueued(&queue, |_| true).await;
        queue.job(&Welcome("ada".into())).send().await?;
        store.close().await;
    }
    Ok(())
}

#[alkstore_test::test]
async fn the_first_stream_program_adds_up_the_payments(db: TestDb) -> Result<(), Failure> {
    assert_eq!(payments::keep_books(db.store()).await?, [300, 100]);
    Ok(())
}

#[test]
fn the_first_stream_program_passes_its_own_assertion() -> Result<(), Failure> {
    payments::main()
}

#[test]
fn the_streams_page_shows_the_tested_code() {
    let shown = blocks(include_str!("../../../guide/streams.md"), "rust\n");
    let code = include_str!("existing/payments.rs").replace("pub(super) ", "");
    assert!(shown.contains(&code.as_str()), "{code}");
}

#[test]
fn the_pages_show_the_tested_code() {
    let sources = concat!(
        include_str!("existing/application.rs"),
        include_str!("testing.rs"),
        include_str!("../../../../addons/drivers/web/tests/web/guide.rs"),
    )
    .replace("pub(super) ", "");
    for page in [PAGE, include_str!("../../../guide/testing.md")] {
        let blocks = blocks(page, "rust,ignore\n");
        assert!(!blocks.is_empty());
        for code in blocks {
            assert!(sources.contains(code), "{code}");
        }
    }
}
