//! A PgBouncer, and other clients that keep it busy.
//!
//! `ALKSTORE_TEST_PGBOUNCER` names another program than Debian's.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use alkstore::StopToken;
use alkstore_contract_tests::postgres_server::Database;
use sqlx::{Connection as _, Executor as _, PgConnection, Row as _, SqlSafeStr as _};

pub(crate) struct Bouncer {
    process: Child,
    folder: std::path::PathBuf,
    pub(crate) port: u16,
    pub(crate) url: String,
}

impl Bouncer {
    /// Starts a pooler with two sessions. `mode` may be followed by further lines of its configuration.
    pub(crate) fn before(database: &Database<'_>, mode: &str) -> Self {
        let (_, server_port) = database.server().address();
        Self::before_port(server_port, "postgres", database.name(), mode)
    }

    /// Like [`Bouncer::before`], for the database `name` at a local port, and a role that needs no password.
    pub(crate) fn before_port(server_port: u16, role: &str, name: &str, mode: &str) -> Self {
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let folder = std::env::temp_dir().join(format!("alkpgb-{}-{port}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let config = format!(
            "[databases]\n* = host=127.0.0.1 port={server_port} user={role}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nauth_type = any\nignore_startup_parameters = extra_float_digits\n\
             default_pool_size = 2\nunix_socket_dir =\npool_mode = {mode}\n"
        );
        let path = folder.join("pgbouncer.ini");
        fs::write(&path, config).unwrap();
        let mut process = Self::run(&path);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(process.try_wait().unwrap().is_none(), "pgbouncer exited");
            std::thread::sleep(Duration::from_millis(5));
        }
        let url = format!("postgres://{role}@127.0.0.1:{port}/{name}?sslmode=disable");
        Self {
            process,
            folder,
            port,
            url,
        }
    }

    fn run(config: &Path) -> Child {
        let mut bouncer = Command::new(
            std::env::var("ALKSTORE_TEST_PGBOUNCER")
                .as_deref()
                .unwrap_or("/usr/sbin/pgbouncer"),
        );
        bouncer
            .arg("-q")
            .arg(config)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // pgbouncer refuses to run as root.
        if fs::metadata("/proc/self")
            .is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0)
        {
            bouncer.uid(65_534).gid(65_534);
        }
        bouncer.spawn().expect("pgbouncer is installed")
    }
}

impl Drop for Bouncer {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        fs::remove_dir_all(&self.folder).ok();
    }
}

/// Asserts that the session that a new client gets has its default state.
pub(crate) async fn assert_clean_session(bouncer: &Bouncer) {
    let mut connection = PgConnection::connect(&bouncer.url).await.unwrap();
    let state = sqlx::raw_sql(SESSION_STATE).fetch_one(&mut connection);
    assert_eq!(state.await.unwrap().get::<&str, _>(0), CLEAN_SESSION);
}

/// The state of a session that one client could leave to the next.
const SESSION_STATE: &str = "SELECT concat_ws(' ', current_user, current_setting('lock_timeout'),
    current_setting('statement_timeout'), current_setting('enable_seqscan'), current_setting('plan_cache_mode'),
    current_setting('default_transaction_read_only'), (SELECT max(name) FROM pg_listening_channels() AS name),
    (SELECT max(name) FROM pg_prepared_statements WHERE name NOT LIKE 'PGBOUNCER%'))";
const CLEAN_SESSION: &str = "postgres 0 0 on auto off";

/// Clients that insert rows with unnamed statements. Dropping them asserts that nothing has disturbed them.
pub(crate) struct Neighbours(StopToken, Option<JoinHandle<()>>);

impl Neighbours {
    pub(crate) fn start(database: &Database<'_>, bouncer: &Bouncer, pause: Duration) -> Self {
        // Otherwise the pooler's own `SET` would replace the unnamed statement of a session.
        database.sql(&format!(
            "ALTER DATABASE {} SET timezone = 'UTC'",
            database.name()
        ));
        database.sql("CREATE TABLE theirs (note text)");
        let (url, stop) = (
            format!(
                "{}&application_name=alkstore&statement-cache-capacity=0",
                bouncer.url
            ),
            StopToken::new(),
        );
        let stopped = stop.clone();
        let clients = async move {
            let clients = [(); 2].map(|()| insert_rows(&url, pause, &stopped));
            let inserted: i64 = futures::future::join_all(clients).await.iter().sum();
            let mut connection = PgConnection::connect(&url).await.unwrap();
            let found = sqlx::raw_sql("SELECT count(*) FROM theirs")
                .fetch_one(&mut connection)
                .await;
            assert_eq!(found.unwrap().get::<i64, _>(0), inserted);
        };
        let thread = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.unwrap().block_on(clients);
        });
        Self(stop, Some(thread))
    }
}

async fn insert_rows(url: &str, pause: Duration, stop: &StopToken) -> i64 {
    let mut connection = PgConnection::connect(url).await.unwrap();
    let mut inserted = 0;
    loop {
        let is_last = stop.is_cancelled();
        let mut tx = connection.begin().await.unwrap();
        let state = sqlx::raw_sql(SESSION_STATE)
            .fetch_one(&mut *tx)
            .await
            .unwrap();
        assert_eq!(state.get::<&str, _>(0), CLEAN_SESSION);
        let insert = sqlx::query("INSERT INTO theirs VALUES ($1)").persistent(false);
        insert.bind("theirs").execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
        // Leaves an unnamed statement in a session, as drivers do that send Parse and Bind together.
        connection
            .prepare("INSERT INTO theirs VALUES ($1)".into_sql_str())
            .await
            .unwrap();
        inserted += 1;
        if is_last {
            return inserted;
        }
        tokio::time::sleep(pause).await;
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        self.0.cancel();
        let ended = self.1.take().map(JoinHandle::join);
        assert!(
            std::thread::panicking() || matches!(ended, Some(Ok(()))),
            "other clients were disturbed"
        );
    }
}
