//! Databases of tests.

use std::io::Write as _;

use super::{PostgresServer, Server, SqlError};

/// A temporary database. Dropping the value drops it.
#[derive(Debug)]
pub struct Database<'s> {
    server: &'s PostgresServer,
    name: String,
}

impl<'s> Database<'s> {
    pub(super) fn create(server: &'s PostgresServer, options: &str) -> Self {
        Self::from_template(server, "template0", options)
    }

    /// Creates a copy of this database, to which nothing may be connected.
    ///
    /// # Panics
    ///
    /// Panics if the server does not create it.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        Self::from_template(self.server, &self.name, "")
    }

    fn from_template(server: &'s PostgresServer, template: &str, options: &str) -> Self {
        // Processes in several containers may share an external server, and have the same process id.
        let random = getrandom::u64().expect("the system has random numbers");
        let name = format!("alkstore_test_{random:016x}");
        let strategy = match &server.0 {
            Server::Own(cluster) if options.is_empty() => cluster.copy_strategy(),
            _ => "",
        };
        server.sql(
            "postgres",
            &format!("CREATE DATABASE {name} TEMPLATE {template} {options}{strategy}"),
        );
        Self { server, name }
    }

    /// Returns its server.
    #[must_use]
    pub fn server(&self) -> &'s PostgresServer {
        self.server
    }

    /// Returns its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its URL, see [`PostgresServer::url`].
    #[must_use]
    pub fn url(&self) -> String {
        self.server.url(&self.name)
    }

    /// Returns its URL over a Unix socket, see [`PostgresServer::socket_url`].
    #[must_use]
    pub fn socket_url(&self) -> String {
        self.server.socket_url(&self.name)
    }

    /// Runs SQL in it, see [`PostgresServer::sql`].
    ///
    /// # Panics
    ///
    /// Panics if the SQL fails.
    pub fn sql(&self, text: &str) -> String {
        self.server.sql(&self.name, text)
    }

    /// Runs SQL as [`Database::sql`] does, and returns its error.
    ///
    /// # Errors
    ///
    /// Returns the server's error.
    pub fn try_sql(&self, text: &str) -> Result<String, SqlError> {
        self.server.try_sql(&self.name, text)
    }

    /// Terminates the sessions that satisfy a condition on `pg_stat_activity`, and returns their
    /// number.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::PostgresServer;
    ///
    /// let database = PostgresServer::shared().create_database();
    /// let listeners = database.terminate("query LIKE 'LISTEN%'");
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if the condition is invalid SQL.
    pub fn terminate(&self, condition: &str) -> u64 {
        let count = self.sql(&format!(
            "SELECT count(pg_terminate_backend(pid, 10000)) FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid() AND ({condition})"
        ));
        count.parse().expect("a count is a number")
    }
}

impl Drop for Database<'_> {
    fn drop(&mut self) {
        let name = &self.name;
        let run = |text: String| self.server.try_sql("postgres", &text);
        // `FORCE` fails for an ordinary role while autovacuum runs in the database. A plain drop
        // stops autovacuum itself, but needs the test's own sessions to have ended.
        let dropped = run(format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)")).or_else(|_| {
            // A pool that has outlived the test would reconnect.
            run(format!("ALTER DATABASE {name} ALLOW_CONNECTIONS false"))?;
            run(format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                 WHERE datname = '{name}' AND usename = current_user"
            ))?;
            run(format!("DROP DATABASE IF EXISTS {name}"))
        });
        // A server of our own may have been stopped by the test, and its folder is removed anyway.
        if let Err(error) = dropped
            && !self.server.is_own()
        {
            writeln!(std::io::stderr(), "can't drop the database {name}: {error}").ok();
        }
    }
}
