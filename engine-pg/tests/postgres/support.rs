//! Helpers of the tests.

use std::sync::LazyLock;
use std::time::Duration;

use alkstore::engine::Backend as _;
use alkstore::{EnqueueOpts, Queue, QueueOpts, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{Connection as _, Executor as _, PgConnection};

/// Creates a database on the shared server.
pub(crate) fn empty_database() -> Database<'static> {
    PostgresServer::shared().create_database()
}

/// Creates a copy of a database that was migrated once, which takes longer than most tests. An
/// external server would keep the original for good, so there the database is empty.
pub(crate) fn database() -> Database<'static> {
    static ORIGINAL: LazyLock<Database<'static>> = LazyLock::new(|| {
        let database = empty_database();
        database.sql(&PostgresOptions::new().install_sql().unwrap());
        database
    });
    match PostgresServer::shared().is_own() {
        true => ORIGINAL.duplicate(),
        false => empty_database(),
    }
}

/// Starts a server for a test that an old snapshot would break. Returns `None` if the test must be skipped.
///
/// Transaction ids are server-wide, so on the shared server another test's open write transaction makes every snapshot
/// look old. Claims then skip their fast paths, and cleanups wait.
pub(crate) fn isolated_server() -> Option<PostgresServer> {
    // Turn off autovacuum, because its `ANALYZE` would also hold a snapshot.
    PostgresServer::start_or_skip(&ServerOptions::new().setting("autovacuum", "off"))
}

pub(crate) async fn open(database: &Database<'_>) -> Store<Postgres> {
    open_with(database, PostgresOptions::new()).await
}

pub(crate) async fn open_with(
    database: &Database<'_>,
    options: PostgresOptions,
) -> Store<Postgres> {
    Store::new(options.open(&database.url()).await.unwrap())
}

/// Opens a store with a short timeout, which the migration could exceed.
pub(crate) async fn open_migrated(
    database: &Database<'_>,
    options: PostgresOptions,
) -> Store<Postgres> {
    open(database).await.close().await;
    Store::new(in_time(async || options.clone().open(&database.url()).await).await)
}

/// Repeats a call while it times out. On a busy machine, connecting or compiling a function can
/// exceed the short timeout that the test has configured. Such a call may have taken effect.
pub(crate) async fn in_time<T>(mut call: impl AsyncFnMut() -> alkstore::Result<T>) -> T {
    soon(async {
        loop {
            match call().await {
                Err(error) if error.is_transient() && error.to_string().contains("timed out") => {}
                result => return result.unwrap(),
            }
        }
    })
    .await
}

/// Holds a snapshot that counts as old from the beginning, and locks no table.
pub(crate) async fn hold_old_snapshot(database: &Database<'_>) -> PgConnection {
    let mut connection = PgConnection::connect(&database.url()).await.unwrap();
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT";
    connection.execute(begin).await.unwrap();
    database.sql(
        "DO 'BEGIN FOR n IN 0..1000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END'",
    );
    connection
}

/// A role that can log in. Dropping it removes it from the server.
pub(crate) struct Role {
    name: String,
    database: String,
    pub(crate) url: String,
}

impl Role {
    pub(crate) fn new(database: &Database<'static>) -> Self {
        let name = format!("{}_{}", database.name(), fastrand::u32(..));
        database.sql(&format!("CREATE ROLE {name} LOGIN PASSWORD 'secret'"));
        Self {
            url: (database.server()).url_of_role(&name, "secret", database.name()),
            database: database.name().to_owned(),
            name,
        }
    }

    /// Creates a role with the grants that the guide lists for services and for producers in SQL.
    pub(crate) fn with_documented_grants(database: &Database<'static>) -> Self {
        let role = Self::new(database);
        let guides = [
            include_str!("../../../docs/guide/postgres.md"),
            include_str!("../../../docs/guide/sql.md"),
        ];
        // Older revisions lack this function.
        let has_apply = database.sql("SELECT count(to_regproc('alkstore.apply'))") == "1";
        for line in guides.into_iter().flat_map(str::lines) {
            if let Some((grant, _)) = line.split_once(" TO ")
                && grant.starts_with("GRANT ")
                && (has_apply || !grant.ends_with("alkstore.apply"))
            {
                database.sql(&format!("{grant} TO {role}"));
            }
        }
        role
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        let text = format!("DROP OWNED BY {self}; DROP ROLE {self}");
        PostgresServer::shared().try_sql(&self.database, &text).ok();
    }
}

pub(crate) fn queue(store: &Store<Postgres>, name: &str) -> Queue<Postgres> {
    store.queue(name, QueueOpts::default()).unwrap()
}

pub(crate) async fn enqueue(queue: &Queue<Postgres>, number: i64) -> i64 {
    queue
        .enqueue(&number, EnqueueOpts::default())
        .await
        .unwrap()
}

/// Enqueues a job from the background runtime, whose calls use the reserved connection.
pub(crate) async fn use_reserved_connection(store: &Store<Postgres>) {
    let background = store.engine().background().unwrap().spawner().unwrap();
    let work = queue(store, "work");
    background
        .run(async move { enqueue(&work, 1).await })
        .await
        .unwrap();
}

/// Uses each mechanism of a store once.
pub(crate) async fn assert_works(store: &Store<Postgres>) {
    let queue = queue(store, "work");
    let mut wakes = queue.listen().await.unwrap();
    enqueue(&queue, 1).await;
    assert!(wakes.recv().await.is_some());
    assert_eq!(
        queue
            .clone()
            .typed()
            .each(&[1; 3])
            .send()
            .await
            .unwrap()
            .len(),
        3
    );
    let job = queue.claim_one("w").await.unwrap().unwrap();
    assert!(job.retry("again", Some(0)).await.unwrap());
    let job = queue.claim_one("w").await.unwrap().unwrap();
    assert!(job.fail(None).await.unwrap());
    let stream = store.stream("events").unwrap();
    let offset = stream.publish(&1).await.unwrap();
    assert_eq!(stream.read_since(offset - 1, 1).await.unwrap().len(), 1);
    let lock = store.try_lock("lock", "me", 10).await.unwrap().unwrap();
    assert!(lock.release().await.unwrap());
    store
        .schedule(
            "s",
            "@every 1h",
            "work",
            &1,
            alkstore::ScheduleOpts::default(),
        )
        .await
        .unwrap();
    store
        .with_tx(async |tx| tx.notify_tx("channel", &1).await)
        .await
        .unwrap();
}

/// Waits for a future that must be ready within 20 seconds.
pub(crate) async fn soon<F: Future>(what: F) -> F::Output {
    within(Duration::from_secs(20), what).await
}

pub(crate) async fn within<F: Future>(most: Duration, what: F) -> F::Output {
    tokio::time::timeout(most, what)
        .await
        .unwrap_or_else(|_| panic!("not within {most:?}"))
}

/// Asserts that `measure` returns less than `limit` in one of five tries.
///
/// Use this only if the test can't configure the wrong behaviour to take much longer. A call that
/// waits for the wrong timer is slow every time, unlike one that a busy machine has delayed.
pub(crate) async fn assert_faster_than(
    limit: Duration,
    mut measure: impl AsyncFnMut() -> Duration,
) {
    let mut times = Vec::new();
    for _ in 0..5 {
        let time = measure().await;
        if time < limit {
            return;
        }
        times.push(time);
    }
    panic!("every try took {limit:?} or more: {times:?}");
}

/// Asserts that each duration that `scenario` returns is less than `limit` in one of five tries.
///
/// The scenario must open its own store. Otherwise a retry could pass only because the first try
/// had opened a connection or finished a cleanup.
pub(crate) async fn assert_each_faster_than(
    limit: Duration,
    mut scenario: impl AsyncFnMut() -> Vec<Duration>,
) {
    let mut tries = Vec::new();
    for _ in 0..5 {
        tries.push(scenario().await);
        if (0..tries[0].len()).all(|step| tries.iter().any(|times| times[step] < limit)) {
            return;
        }
    }
    panic!("a step took {limit:?} or more in every try: {tries:?}");
}

/// Waits until `done` returns `true`.
pub(crate) async fn eventually<F: AsyncFnMut() -> bool>(mut done: F) {
    soon(async {
        while !done().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Repeats a query until `accepts` returns `true` for its value.
///
/// Use this to see a statement wait for a lock. [`Database::sql`] blocks the runtime while it
/// connects, which on a busy machine takes longer than the statement's lock timeout.
pub(crate) async fn poll_sql(database: &Database<'_>, query: &str, accepts: fn(&str) -> bool) {
    use sqlx::{AssertSqlSafe, Connection as _, PgConnection, Row as _};

    let mut connection = PgConnection::connect(&database.socket_url()).await.unwrap();
    eventually(async || {
        let row = sqlx::raw_sql(AssertSqlSafe(query)).fetch_one(&mut connection);
        accepts(row.await.unwrap().get_unchecked(0))
    })
    .await;
    connection.close().await.unwrap();
}

/// Returns the number of sessions that idle in a transaction.
pub(crate) fn open_transactions(database: &Database<'_>) -> String {
    database.sql(
        "SELECT count(*) FROM pg_stat_activity
         WHERE datname = current_database() AND state LIKE 'idle in transaction%'",
    )
}

/// Sends an event, a grouped job, a fan-in and a signal in an application's transaction. `job` must be
/// a live job in the queue `work`.
pub(crate) async fn send_each_kind(
    store: &Store<Postgres>,
    connection: &mut sqlx::PgConnection,
    job: i64,
) {
    let work = queue(store, "work").typed::<i64>();
    let events = store.stream("events").unwrap().typed();
    let tx = &mut store.join_tx(connection);
    events.event(&1).send_tx(tx).await.unwrap();
    work.job(&1).group("g").send_tx(tx).await.unwrap();
    let fan_in = work.each(&[1]).then(work.job(&1));
    fan_in.send_tx(tx).await.unwrap();
    let workflow = work.workflow(job);
    let _ = workflow.signal_untyped_tx(tx, "paid", &()).await.unwrap();
}
