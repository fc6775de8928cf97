//! Temporary Postgres servers for tests.
//!
//! [`PostgresServer::shared`] is one server for the whole test process. Each test creates a
//! database on it. A test that stops or kills a server starts its own with
//! [`PostgresServer::start`].
//!
//! A server runs in a temporary folder, as an unprivileged user if the process runs as root. Its
//! binaries are searched in `PATH`, in the folders of Linux packages, Homebrew, Postgres.app, MacPorts
//! and EDB's installer, and by `pg_config`. To test
//! another version, set `ALKSTORE_TEST_POSTGRES_BIN` to the folder of its binaries. When the test
//! process ends or is killed, a separate process stops the server and removes the folder.
//!
//! If `ALKSTORE_TEST_POSTGRES_URL` is set, that server is the shared one. Its role must be able to create
//! databases, and to connect to `postgres`. alkstore's own tests need a superuser. That server cannot be stopped.
//! Binaries are then needed only by tests that start a server of their own,
//! see [`PostgresServer::start_or_skip`].
//!
//! ```no_run
//! # #[cfg(unix)] {
//! use alkstore_test_postgres::PostgresServer;
//!
//! let server = PostgresServer::shared();
//! let database = server.create_database();
//! assert_eq!(database.sql("SELECT 1 + 1"), "2");
//! println!("connect to {}", database.url());
//! # }
//! ```

#![cfg(unix)]
#![deny(missing_docs)]
#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test can't go on without its server"
)]

mod binaries;
mod cleanup;
mod cluster;
mod database;
mod overrides;
mod proxy;
mod sql;

use std::io::Write as _;
use std::sync::OnceLock;

pub use database::Database;
pub use proxy::{Mode, Proxy};
pub use sql::SqlError;

use binaries::Binaries;
use cluster::Cluster;

/// Variable with the URL of a server to use instead of a temporary one.
const URL_VARIABLE: &str = "ALKSTORE_TEST_POSTGRES_URL";

/// A server for tests.
#[derive(Debug)]
pub struct PostgresServer(Server);

#[derive(Debug)]
enum Server {
    Own(Cluster),
    /// The URL from the environment.
    External(String),
}

/// Way to stop a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Terminates the sessions and writes a checkpoint.
    Fast,
    /// Exits without a checkpoint. The next start recovers from the write-ahead log.
    Immediate,
    /// Kills the processes. The next start recovers from the write-ahead log.
    Kill,
}

/// Options of a server.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct ServerOptions {
    min_version: u32,
    durable: bool,
    settings: Vec<(String, String)>,
}

impl ServerOptions {
    /// Creates options for a server that does not flush to disk, with its defaults otherwise.
    ///
    /// ```
    /// use alkstore_test_postgres::ServerOptions;
    ///
    /// let options = ServerOptions::new().durable(true).setting("max_connections", "20");
    /// ```
    pub fn new() -> Self {
        Self::default()
    }

    /// Enables flushing to disk, so that commits survive a loss of power. Disabled by default;
    /// commits survive a killed server in either case.
    pub fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// Sets the oldest version that the test supports. [`PostgresServer::start_or_skip`] skips it
    /// on older ones.
    pub fn oldest(mut self, version: u32) -> Self {
        self.min_version = version;
        self
    }

    /// Adds a setting of `postgresql.conf`.
    pub fn setting(mut self, name: &str, value: &str) -> Self {
        self.settings.push((name.to_owned(), value.to_owned()));
        self
    }
}

impl PostgresServer {
    /// Returns the server that all tests of this process share.
    ///
    /// # Panics
    ///
    /// Panics if the server does not start. Without binaries, the message says what to install.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::PostgresServer;
    ///
    /// let database = PostgresServer::shared().create_database();
    /// ```
    #[must_use]
    pub fn shared() -> &'static Self {
        static SHARED: OnceLock<PostgresServer> = OnceLock::new();
        SHARED.get_or_init(|| match std::env::var(URL_VARIABLE) {
            Ok(url) => {
                assert!(
                    url.contains("://"),
                    "{URL_VARIABLE} must be a postgres:// URL, or unset"
                );
                Self(Server::External(url))
            }
            Err(_) => Self::start(&ServerOptions::new()),
        })
    }

    /// Starts a server. Dropping it stops the server and removes its folder.
    ///
    /// # Panics
    ///
    /// Panics if the server does not start. Without binaries, the message says what to install.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::{PostgresServer, ServerOptions, Stop};
    ///
    /// let server = PostgresServer::start(&ServerOptions::new());
    /// server.stop(Stop::Immediate);
    /// server.restart();
    /// ```
    #[must_use]
    pub fn start(options: &ServerOptions) -> Self {
        let binaries = Binaries::find().unwrap_or_else(|missing| panic!("{missing}"));
        Self(Server::Own(Cluster::start(binaries, options)))
    }

    /// Starts a server, or returns `None` and prints the reason if the test cannot run here: the
    /// binaries are too old, or missing while the shared server comes from the environment.
    ///
    /// # Panics
    ///
    /// Panics if the server does not start, or if there are neither binaries nor an external
    /// server.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::{PostgresServer, ServerOptions};
    ///
    /// let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
    ///     return;
    /// };
    /// let database = server.create_database();
    /// ```
    #[must_use]
    pub fn start_or_skip(options: &ServerOptions) -> Option<Self> {
        match Binaries::find() {
            Err(missing) if std::env::var_os(URL_VARIABLE).is_some() => {
                skip(&format!("it starts a server of its own, and {missing}"));
                None
            }
            Ok(binaries) if binaries.version() < options.min_version => {
                let (min, found) = (options.min_version, binaries.version());
                skip(&format!(
                    "it needs a server of version {min} or newer, and found {found}"
                ));
                None
            }
            _ => Some(Self::start(options)),
        }
    }

    /// Starts a hot standby of this server. This server is restarted in the process.
    ///
    /// # Panics
    ///
    /// Panics if this server is external, or the standby does not start.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::{PostgresServer, ServerOptions};
    ///
    /// let primary = PostgresServer::start(&ServerOptions::new());
    /// let standby = primary.start_standby();
    /// assert_eq!(standby.sql("postgres", "SELECT pg_is_in_recovery()"), "t");
    /// ```
    #[must_use]
    pub fn start_standby(&self) -> Self {
        self.stop(Stop::Fast);
        let standby = self.cluster().copy_as_standby();
        self.restart();
        Self(Server::Own(standby.started()))
    }

    /// Returns whether this process started the server and can stop it.
    #[must_use]
    pub fn is_own(&self) -> bool {
        matches!(self.0, Server::Own(_))
    }

    /// Creates a database. Dropping the value drops the database and terminates its sessions.
    ///
    /// # Panics
    ///
    /// Panics if the server does not create it.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::PostgresServer;
    ///
    /// let database = PostgresServer::shared().create_database();
    /// assert_eq!(database.sql("SELECT current_database()"), database.name());
    /// ```
    #[must_use]
    pub fn create_database(&self) -> Database<'_> {
        self.create_database_with("")
    }

    /// Creates a database with options of `CREATE DATABASE`.
    ///
    /// # Panics
    ///
    /// Panics if the server does not create it.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::PostgresServer;
    ///
    /// let server = PostgresServer::shared();
    /// let database = server.create_database_with("ENCODING 'LATIN1' LOCALE 'C'");
    /// ```
    #[must_use]
    pub fn create_database_with(&self, options: &str) -> Database<'_> {
        Database::create(self, options)
    }

    /// Returns the URL of a database for the superuser, over TCP.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        match &self.0 {
            Server::Own(cluster) => {
                let (port, query) = (cluster.port(), overrides::query(cluster));
                format!("postgres://postgres@127.0.0.1:{port}/{database}{query}")
            }
            Server::External(url) => with_database(url, database),
        }
    }

    /// Returns the URL of a database for a role with a password, over TCP.
    #[must_use]
    pub fn url_of_role(&self, role: &str, password: &str, database: &str) -> String {
        let url = self.url(database);
        let address = url.rsplit_once('@').map_or_else(
            || {
                url.split_once("://")
                    .map_or(url.as_str(), |(_, address)| address)
            },
            |(_, address)| address,
        );
        format!("postgres://{role}:{password}@{address}")
    }

    /// Returns the URL of a database for the superuser, over a Unix socket, which halves the time
    /// of a round trip. It is that of [`PostgresServer::url`] on an external server, and if the
    /// temporary folder's path is too long for a socket or has special characters.
    #[must_use]
    pub fn socket_url(&self, database: &str) -> String {
        if let Server::Own(cluster) = &self.0
            && let Some(folder) = cluster.sockets()
        {
            let (folder, port, query) = (
                folder.replace('/', "%2F"),
                cluster.port(),
                overrides::query(cluster),
            );
            format!("postgres://postgres@{folder}:{port}/{database}{query}")
        } else {
            self.url(database)
        }
    }

    /// Returns the TCP address, for a [`Proxy`].
    ///
    /// # Panics
    ///
    /// Panics if the server is external.
    #[must_use]
    pub fn address(&self) -> (String, u16) {
        ("127.0.0.1".to_owned(), self.cluster().port())
    }

    /// Stops the server and waits until it has exited.
    ///
    /// # Panics
    ///
    /// Panics if the server is external, or does not stop.
    pub fn stop(&self, how: Stop) {
        self.cluster().stop(how);
    }

    /// Starts the stopped server again on the same port, and waits until it is ready.
    ///
    /// # Panics
    ///
    /// Panics if the server is external, or does not start.
    pub fn restart(&self) {
        self.restart_under(&[]);
    }

    /// Like [`PostgresServer::restart`], but through a program such as `valgrind`, given with its
    /// arguments. The server must keep that program's process id.
    #[doc(hidden)]
    pub fn restart_under(&self, wrapper: &[&str]) {
        self.cluster().run(wrapper);
    }

    /// Runs SQL in a database as the superuser. Returns a line for each row, with `|` between
    /// columns. Waits up to 30 seconds if the server has no free connection.
    ///
    /// # Panics
    ///
    /// Panics if the SQL fails.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::PostgresServer;
    ///
    /// assert_eq!(PostgresServer::shared().sql("postgres", "SELECT 1, 'a'"), "1|a");
    /// ```
    pub fn sql(&self, database: &str, text: &str) -> String {
        self.try_sql(database, text)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs SQL as [`PostgresServer::sql`] does, and returns its error.
    ///
    /// # Errors
    ///
    /// Returns the server's error.
    pub fn try_sql(&self, database: &str, text: &str) -> Result<String, SqlError> {
        sql::run(&self.socket_url(database), text)
    }

    /// Returns the server's major version.
    ///
    /// # Panics
    ///
    /// Panics if the server does not answer.
    #[must_use]
    pub fn version(&self) -> u32 {
        let number = self.sql("postgres", "SHOW server_version_num");
        number.parse::<u32>().expect("a version is a number") / 10_000
    }

    fn cluster(&self) -> &Cluster {
        match &self.0 {
            Server::Own(cluster) => cluster,
            Server::External(_) => {
                panic!("an external server cannot be stopped: unset {URL_VARIABLE}")
            }
        }
    }
}

/// Prints that the current test was skipped, and why. The text bypasses the captured output of the
/// test.
///
/// ```
/// use alkstore_test_postgres::skip;
///
/// skip("it needs a server of version 17 or newer");
/// ```
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    writeln!(std::io::stderr(), "SKIPPED {test}: {reason}").ok();
}

/// Replaces the database of a URL.
fn with_database(url: &str, database: &str) -> String {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    // This parameter would override the path, and tests would then run in that database.
    let is_kept = |parameter: &&str| !parameter.is_empty() && !parameter.starts_with("dbname=");
    let query = Vec::from_iter(query.split('&').filter(is_kept)).join("&");
    let separator = if query.is_empty() { "" } else { "?" };
    let authority = address.find("://").map_or(0, |at| at + 3);
    let end = address[authority..]
        .find('/')
        .map_or(address.len(), |at| authority + at);
    format!("{}/{database}{separator}{query}", &address[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_of_a_url_is_replaced() {
        let given = "postgres://me:pw@host:5433/postgres?sslmode=disable";
        assert_eq!(
            with_database(given, "t"),
            "postgres://me:pw@host:5433/t?sslmode=disable"
        );
        assert_eq!(with_database("postgres://host", "t"), "postgres://host/t");
        assert_eq!(
            with_database("postgres://?host=h&dbname=shop&user=me", "t"),
            "postgres:///t?host=h&user=me"
        );
    }

    #[test]
    fn dropping_the_value_drops_the_database() {
        let server = PostgresServer::shared();
        let database = server.create_database();
        let name = database.name().to_owned();
        assert_eq!(database.sql("SELECT current_database()"), name);
        let there = format!("SELECT count(*) FROM pg_database WHERE datname = '{name}'");
        assert_eq!(server.sql("postgres", &there), "1");
        drop(database);
        assert_eq!(server.sql("postgres", &there), "0");
        assert!(server.try_sql("postgres", "SELEC").is_err());
    }

    #[test]
    fn a_given_server_needs_no_binaries() {
        let url = PostgresServer::shared().url("postgres");
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args([
                "dropping_the_value",
                "a_stopped_or_killed_server",
                "--nocapture",
            ])
            .env(URL_VARIABLE, url)
            .env(binaries::FOLDER_VARIABLE, "/nonexistent")
            .output();
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{text}");
        assert!(text.contains("SKIPPED"), "{text}");
    }

    #[test]
    fn a_stopped_or_killed_server_starts_again() {
        let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
            return;
        };
        let folder = server.cluster().folder().to_owned();
        server.sql("postgres", "CREATE TABLE kept (n int)");
        for how in [Stop::Fast, Stop::Immediate, Stop::Kill] {
            server.stop(how);
            assert!(server.try_sql("postgres", "SELECT 1").is_err());
            server.restart();
            assert_eq!(server.sql("postgres", "SELECT count(*) FROM kept"), "0");
        }
        drop(server);
        assert!(!folder.exists());
    }

    #[test]
    fn a_proxy_leads_to_the_primary_or_its_standby() {
        let Some(primary) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
            return;
        };
        let standby = primary.start_standby();
        primary.sql("postgres", "CREATE TABLE followed (n int)");
        let there = "SELECT count(*) FROM pg_tables WHERE tablename = 'followed'";
        while standby.sql("postgres", there) != "1" {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert!(standby.try_sql("postgres", "DROP TABLE followed").is_err());
        let proxy = Proxy::to(primary.address());
        let url = format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port());
        let follows = || sql::run(&url, "SELECT pg_is_in_recovery()").expect("a server answers");
        assert_eq!(proxy.round_trips(), 0);
        assert_eq!(follows(), "f");
        assert!(proxy.round_trips() > 1, "a login and a query");
        proxy.lead_to(standby.address());
        assert_eq!(follows(), "t");
        proxy.lead_to(primary.address());
        assert_eq!(follows(), "f");
    }
}
