//! Failures of the server, and maintenance on it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::engine::{ClaimId, Queues as _, Scope, Settlement};
use alkstore::{EnqueueOpts, Error, LISTENER_RECONNECTED, ScheduleOpts, Store, WakeReceiver};
use alkstore_contract_tests::postgres_server::{
    Database, PostgresServer, Proxy, ServerOptions, Stop,
};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection as _, Executor as _, PgConnection};
use tokio::time::sleep;

use crate::logs::Logs;
use crate::support::{
    assert_works, empty_database, enqueue, eventually, open, open_with, queue, soon,
};

/// Returns options whose re-read interval cannot hide a lost wake.
fn wakes_only() -> PostgresOptions {
    PostgresOptions::new().reread_interval(Duration::from_secs(100_000))
}

async fn heard_reconnect(wakes: &mut WakeReceiver) {
    while soon(wakes.recv()).await.unwrap().channel() != LISTENER_RECONNECTED {}
}

/// Starts a primary, its standby, and a proxy that leads to either.
fn primary_and_standby() -> Option<(PostgresServer, PostgresServer, Proxy)> {
    let primary = PostgresServer::start_or_skip(&ServerOptions::new())?;
    let standby = primary.start_standby();
    let proxy = Proxy::to(primary.address());
    Some((primary, standby, proxy))
}

/// Opens a store through the proxy, and waits until the standby has its schema.
async fn open_through(
    proxy: &Proxy,
    database: &Database<'_>,
    standby: &PostgresServer,
) -> Store<Postgres> {
    let url = format!(
        "postgres://postgres@127.0.0.1:{}/{}",
        proxy.port(),
        database.name()
    );
    let store = Store::new(wakes_only().open(&url).await.unwrap());
    assert_works(&store).await;
    database.sql("CREATE TABLE last ()");
    let there = "SELECT count(*) FROM pg_class WHERE relname = 'last'";
    eventually(async || standby.try_sql(database.name(), there) == Ok("1".into())).await;
    store
}

/// A standby does not support `LISTEN`.
#[tokio::test]
async fn receivers_survive_a_switch_to_a_standby() {
    let Some((primary, standby, proxy)) = primary_and_standby() else {
        return;
    };
    let database = primary.create_database();
    let store = open_through(&proxy, &database, &standby).await;
    let mut wakes = store.listen("channel").await.unwrap();
    let served = proxy.served();
    proxy.lead_to(standby.address());
    eventually(async || proxy.served() > served + 1).await;
    proxy.lead_to(primary.address());
    heard_reconnect(&mut wakes).await;
    open(&database).await.notify("channel", &1).await.unwrap();
    assert_eq!(soon(wakes.recv()).await.unwrap().channel(), "channel");
}

/// They work again as soon as the address leads to the primary.
#[tokio::test]
async fn writes_on_a_standby_are_transient_errors() {
    let Some((primary, standby, proxy)) = primary_and_standby() else {
        return;
    };
    let database = primary.create_database();
    let store = open_through(&proxy, &database, &standby).await;
    let stream = store.stream("events").unwrap();
    proxy.lead_to(standby.address());
    for _ in 0..20 {
        let error = stream.publish(&1).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(store.begin_tx().await.is_err() || stream.publish(&1).await.is_err());
    }
    assert!(!stream.read_since(0, 1).await.unwrap().is_empty());
    proxy.lead_to(primary.address());
    eventually(async || stream.publish(&2).await.is_ok()).await;
    for _ in 0..20 {
        stream.publish(&2).await.unwrap();
        assert_works(&store).await;
    }
}

#[tokio::test]
async fn an_outage_is_logged_a_few_times() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let warnings = Logs::warnings();
    let database = server.create_database();
    let store = open_with(&database, wakes_only()).await;
    let mut wakes = store.listen("channel").await.unwrap();
    server.stop(Stop::Fast);
    // Pauses of 50, 100, 200, 400, 800 ms and so on.
    sleep(Duration::from_millis(2500)).await;
    server.restart();
    heard_reconnect(&mut wakes).await;
    let count = warnings.count("the LISTEN connection was lost");
    assert!((1..=2).contains(&count), "{count} warnings");
}

/// A role whose password changes.
struct Role<'d> {
    database: &'d Database<'static>,
    name: String,
}

impl<'d> Role<'d> {
    fn new(database: &'d Database<'static>) -> Self {
        let name = format!("{}_role", database.name());
        database.sql(&format!(
            "CREATE ROLE {name} LOGIN PASSWORD 'first'; CREATE SCHEMA alkstore AUTHORIZATION {name}"
        ));
        Self { database, name }
    }

    fn url(&self, password: &str) -> String {
        let server = self.database.server();
        server.url_of_role(&self.name, password, self.database.name())
    }

    /// Changes the password, and terminates the sessions that used the old one.
    fn change_password(&self) {
        self.database
            .sql(&format!("ALTER ROLE {} PASSWORD 'second'", self.name));
        self.database
            .terminate(&format!("usename = '{}'", self.name));
    }
}

impl Drop for Role<'_> {
    fn drop(&mut self) {
        let name = &self.name;
        let dropped = format!("DROP OWNED BY {name}; DROP ROLE {name}");
        self.database.try_sql(&dropped).ok();
    }
}

async fn assert_recovers(store: &Store<Postgres>, wakes: &mut WakeReceiver) {
    heard_reconnect(wakes).await;
    let mut others = store.listen("other").await.unwrap();
    eventually(async || store.notify("other", &1).await.is_ok()).await;
    assert_eq!(soon(others.recv()).await.unwrap().channel(), "other");
    eventually(async || {
        let jobs = queue(store, "work");
        jobs.enqueue(&1, EnqueueOpts::default()).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn the_listening_session_uses_the_pools_current_password() {
    let database = empty_database();
    let role = Role::new(&database);
    let pool = PgPoolOptions::new()
        .connect(&role.url("first"))
        .await
        .unwrap();
    let engine = wakes_only().over_pool(pool.clone()).await.unwrap();
    let store = Store::new(engine);
    let mut wakes = store.listen("channel").await.unwrap();
    role.change_password();
    let fresh: PgConnectOptions = role.url("second").parse().unwrap();
    pool.set_connect_options(fresh);
    assert_recovers(&store, &mut wakes).await;
    store.close().await;
    pool.close().await;
}

#[tokio::test]
async fn refreshed_connect_options_are_used_by_all_connections() {
    let database = empty_database();
    let role = Role::new(&database);
    let password = Arc::new(Mutex::new("first"));
    let known = Arc::clone(&password);
    let options = wakes_only().connect_options(move |options| {
        let password = *known.lock().unwrap();
        async move { Ok(options.password(password)) }
    });
    let engine = options.open(&role.url("wrong")).await.unwrap();
    assert!(
        !format!("{engine:?}").contains("wrong"),
        "a log must not have it"
    );
    let store = Store::new(engine);
    assert_works(&store).await;
    let mut wakes = store.listen("channel").await.unwrap();
    *password.lock().unwrap() = "second";
    role.change_password();
    assert_recovers(&store, &mut wakes).await;
    store.close().await;
}

#[tokio::test]
async fn a_failed_refresh_is_a_transient_error() {
    let options =
        PostgresOptions::new().connect_options(|_| async { Err("the vault is sealed".into()) });
    let error = options.open(&empty_database().url()).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
}

#[tokio::test]
async fn a_session_on_a_distant_server_can_listen() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let proxy = Proxy::to(server.address());
    let far = format!(
        "postgres://postgres@127.0.0.1:{}/{}",
        proxy.port(),
        database.name()
    );
    let options = wakes_only().listener_url(&far);
    let store = open_with(&database, options).await;
    proxy.set_delay(Duration::from_millis(450));
    let mut wakes = store.listen("channel").await.unwrap();
    store.notify("channel", &1).await.unwrap();
    assert_eq!(soon(wakes.recv()).await.unwrap().channel(), "channel");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reconnected_session_listens_to_very_many_channels() {
    const CHANNELS: usize = 20_000;
    let database = empty_database();
    let store = open_with(&database, wakes_only()).await;
    let mut receivers = Vec::new();
    let names: Vec<_> = (0..CHANNELS).map(|n| format!("channel {n}")).collect();
    for some in names.chunks(1000) {
        let listening = some.iter().map(|name| store.listen(name));
        for receiver in futures::future::join_all(listening).await {
            receivers.push(receiver.unwrap());
        }
    }
    let listener =
        "application_name = 'alkstore' AND (query LIKE 'LISTEN%' OR query LIKE 'SELECT 1%')";
    assert!(database.terminate(listener) >= 1);
    for wakes in &mut receivers {
        heard_reconnect(wakes).await;
    }
    open(&database)
        .await
        .notify("channel 19999", &1)
        .await
        .unwrap();
    let last = receivers.last_mut().unwrap();
    assert_eq!(soon(last.recv()).await.unwrap().channel(), "channel 19999");
}

/// Returns the time for which this thread has waited for a processor, or zero if the system does not tell.
fn time_without_processor() -> Duration {
    let figures = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = figures.split(' ').nth(1).and_then(|text| text.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

#[tokio::test]
async fn a_flood_of_notifications_holds_up_no_other_task() {
    let database = Arc::new(empty_database());
    // On a slow machine, a `listen` during the flood can take longer than the default timeout.
    let options = wakes_only().acquire_timeout(Duration::from_secs(60));
    let store = open_with(&database, options).await;
    let mut flooded = store.listen("flooded").await.unwrap();
    let late = Arc::new(Mutex::new(Duration::ZERO));
    let worst = Arc::clone(&late);
    let ticking = tokio::spawn(async move {
        loop {
            let (before, began) = (time_without_processor(), Instant::now());
            sleep(Duration::from_millis(5)).await;
            let this = began.elapsed() - Duration::from_millis(5);
            let this = this.saturating_sub(time_without_processor().saturating_sub(before));
            let mut worst = worst.lock().unwrap();
            *worst = this.max(*worst);
        }
    });
    let flooding = Arc::clone(&database);
    let flood = tokio::task::spawn_blocking(move || {
        flooding
            .sql("SELECT count(pg_notify('flooded', n::text)) FROM generate_series(1, 200000) n")
    });
    let began = Instant::now();
    assert!(soon(flooded.recv()).await.is_some());
    // The flood has begun.
    sleep(Duration::from_millis(30)).await;
    let mut other = store.listen("other").await.unwrap();
    assert_eq!(flood.await.unwrap(), "200000");
    open(&database).await.notify("other", &1).await.unwrap();
    while soon(other.recv()).await.unwrap().channel() != "other" {}
    ticking.abort();
    // A blocked task would be late by the time of the whole flood. A busy machine delays it by a
    // part.
    let (late, most) = (*late.lock().unwrap(), began.elapsed() / 4);
    let most = most.max(Duration::from_millis(250));
    assert!(late < most, "a timer was late by {late:?}");
}

/// Fills the server's `NOTIFY` queue. Dropping the returned connection frees it.
async fn fill_notify_queue(database: &Database<'_>) -> PgConnection {
    // A session that listens but doesn't read keeps the queue from being emptied. From Postgres 19,
    // that only holds for its own database and channels.
    let mut stuck = PgConnection::connect(&database.url()).await.unwrap();
    stuck.execute("LISTEN filling").await.unwrap();
    stuck.execute("BEGIN; SELECT 1").await.unwrap();
    let fill = "SELECT count(pg_notify('filling', repeat('x', 7000) || n))
        FROM generate_series(1, 5) n";
    while database.try_sql(fill).is_ok() {}
    stuck
}

/// The log names the cause.
#[tokio::test]
async fn a_full_notify_queue_delays_only_wakes() {
    // Version 17 made the size of the queue configurable.
    let options = ServerOptions::new()
        .oldest(17)
        .setting("max_notify_queue_pages", "64");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let database = server.create_database();
    let warnings = Logs::warnings();
    let (store, other) = (
        open_with(&database, wakes_only()).await,
        open_with(&database, wakes_only()).await,
    );
    let jobs = queue(&store, "work");
    let mut heard = [
        queue(&other, "work").listen().await.unwrap(),
        other.stream("stream").unwrap().listen().await.unwrap(),
        queue(&other, "in a transaction").listen().await.unwrap(),
        other.listen("channel").await.unwrap(),
    ];
    let stuck = fill_notify_queue(&database).await;
    enqueue(&jobs, 1).await;
    jobs.clone().typed().each(&[1; 5]).send().await.unwrap();
    store.stream("stream").unwrap().publish(&1).await.unwrap();
    let spec = ScheduleOpts::default();
    store
        .schedule("s", "@every 1h", "work", &1, spec)
        .await
        .unwrap();
    store
        .with_tx(async |tx| {
            tx.enqueue_tx("in a transaction", EnqueueOpts::default(), &1)
                .await?;
            tx.publish_tx("stream", &2).await?;
            tx.notify_tx("channel", &1).await
        })
        .await
        .unwrap();
    let mut own = PgConnection::connect(&database.url()).await.unwrap();
    let mut tx = own.begin().await.unwrap();
    store
        .join_tx(&mut tx)
        .publish_tx("stream", &3)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let job = jobs.claim_one("w").await.unwrap().unwrap();
    let (queue, id, claims) = ("work", job.id, job.claims);
    let release = [Settlement::release(ClaimId { queue, id, claims })];
    let mut tx = store.begin_tx().await.unwrap();
    let scope = Scope::InTx(tx.connection());
    let released = store.engine().settle_claims(scope, &release).await;
    assert_eq!(*released.unwrap(), [true]);
    tx.commit().await.unwrap();
    let error = store.notify("channel", &1).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    let counts = "SELECT (SELECT count(*) FROM alkstore.jobs), (SELECT head FROM alkstore.streams)";
    assert_eq!(database.sql(counts), "7|3");
    assert!((1..=2).contains(&warnings.count("NOTIFY queue is full")));

    drop(stuck);
    for wakes in &mut heard {
        assert!(soon(wakes.recv()).await.is_some());
    }
}

#[tokio::test]
async fn extreme_option_values_work_or_are_refused() {
    let database = empty_database();
    let endless = PostgresOptions::new()
        .pool(u32::MAX)
        .acquire_timeout(Duration::MAX)
        .operation_timeout(Duration::MAX)
        .reread_interval(Duration::MAX)
        .probe_interval(Duration::MAX)
        .wake_debounce(Duration::MAX);
    let store = open_with(&database, endless.clone()).await;
    assert_works(&store).await;
    store.close().await;
    assert_works(&open_with(&database, endless.clone().listen(false)).await).await;
    let days = Duration::from_secs(100 * 24 * 3600);
    let long = PostgresOptions::new()
        .acquire_timeout(days)
        .operation_timeout(days)
        .reread_interval(days)
        .probe_interval(days)
        .wake_debounce(days);
    assert_works(&open_with(&database, long).await).await;
    let none = PostgresOptions::new()
        .pool(0)
        .reread_interval(Duration::ZERO)
        .probe_interval(Duration::ZERO)
        .wake_debounce(Duration::ZERO);
    assert_works(&open_with(&database, none.clone()).await).await;
    assert_works(&open_with(&database, none.listen(false)).await).await;
    for refused in [
        PostgresOptions::new().acquire_timeout(Duration::ZERO),
        PostgresOptions::new().operation_timeout(Duration::ZERO),
    ] {
        let error = refused.open(&database.url()).await.unwrap_err();
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    }
}

#[tokio::test]
async fn an_interval_of_zero_does_not_keep_the_process_busy() {
    let database = empty_database();
    let options = PostgresOptions::new()
        .listen(false)
        .reread_interval(Duration::ZERO);
    let store = open_with(&database, options).await;
    let mut wakes = store.listen("channel").await.unwrap();
    let began = Instant::now();
    for _ in 0..10 {
        assert!(soon(wakes.recv()).await.is_some());
    }
    assert!(
        began.elapsed() >= Duration::from_millis(40),
        "{:?}",
        began.elapsed()
    );
}

#[test]
fn opening_outside_of_a_runtime_is_an_error() {
    let opening = PostgresOptions::new().open("postgres://postgres@127.0.0.1:1/postgres");
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    let std::task::Poll::Ready(opened) = std::pin::pin!(opening).poll(&mut context) else {
        panic!("it waits for what never comes");
    };
    let error = opened.unwrap_err();
    assert!(!error.is_transient(), "{error}");
}
