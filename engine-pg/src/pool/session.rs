//! Sessions of the engine's own connections.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use alkstore::Error;
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};
use tokio::runtime::{Handle, Id};
use tokio::time::timeout;

use crate::connect_options::ConnectTarget;
use crate::error::{self, failed};
use crate::pooler;

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) connection: PgConnection,
    /// Id of the server process, if the session has one of its own.
    pub(super) pid: Option<i32>,
    /// The runtime that made the connection. The connection works on this runtime only.
    pub(super) runtime: Id,
    /// Time of the last check that the server accepts writes.
    pub(super) checked: Instant,
    /// The session has the statements of [`last_writes`](crate::tx::last_writes).
    pub(super) has_last_writes: bool,
}

/// Resets the settings and the role that a transaction changed without `LOCAL`. The settings that
/// the session started with, the engine's own included, are kept.
const RESET: &str = "; RESET ALL; RESET ROLE";

/// Makes sessions.
#[derive(Debug)]
pub(crate) struct Connector {
    target: ConnectTarget,
    settings: Vec<(&'static str, &'static str)>,
    /// Each session has a server process of its own.
    dedicated: bool,
    /// Connections have no statement cache, see [`pooler::learn_types`].
    pub(crate) learns_types: bool,
    /// Settings are made by `SET`, because a pooler refuses or ignores them at the start of a session.
    set_later: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct ConnectError {
    pub(crate) error: Error,
    /// The server had no free connection.
    pub(crate) server_full: bool,
}

impl Connector {
    /// Makes sessions that each have a server process of their own, with these settings.
    pub(crate) fn dedicated(
        target: ConnectTarget,
        settings: Vec<(&'static str, &'static str)>,
    ) -> Self {
        Self {
            dedicated: true,
            settings,
            ..Self::pooled(target)
        }
    }

    /// Makes sessions whose transactions may run on different server processes.
    pub(crate) fn pooled(target: ConnectTarget) -> Self {
        Self {
            target,
            settings: Vec::new(),
            dedicated: false,
            learns_types: false,
            set_later: AtomicBool::new(false),
        }
    }

    pub(crate) async fn connect(&self, limit: Duration) -> Result<Session, ConnectError> {
        let fail = |error, server_full| ConnectError { error, server_full };
        let options = self.target.options(limit).await;
        let options = options.map_err(|error| fail(error, false))?;
        match timeout(limit, self.establish(&options)).await {
            Ok(Ok(session)) => Ok(session),
            Ok(Err(error)) => {
                let server_full = error::is_server_full(&error);
                Err(fail(connect_failed(&options, error), server_full))
            }
            Err(_) => Err(fail(error::timed_out(&connecting(&options), limit), false)),
        }
    }

    async fn establish(&self, options: &PgConnectOptions) -> sqlx::Result<Session> {
        let mut connection = self.log_in(options).await?;
        let pid = match self.dedicated {
            true => Some(self.apply_settings(&mut connection).await?),
            false => None,
        };
        if self.learns_types {
            pooler::learn_types(&mut connection).await?;
        }
        Ok(Session {
            connection,
            pid,
            runtime: Handle::current().id(),
            checked: Instant::now(),
            has_last_writes: false,
        })
    }

    /// Connects with the settings, or without them if that is refused. Each proxy has its own words for that.
    async fn log_in(&self, options: &PgConnectOptions) -> sqlx::Result<PgConnection> {
        if !self.settings.is_empty() && !self.set_later.load(Ordering::Acquire) {
            let with_settings = options.clone().options(self.settings.iter().copied());
            match PgConnection::connect_with(&with_settings).await {
                Err(error) if error::may_refuse_settings(&error) => {}
                connected => return connected,
            }
        }
        PgConnection::connect_with(options).await
    }

    /// Reads the settings back, and sets them unless the session has started with them. Returns its process.
    async fn apply_settings(&self, connection: &mut PgConnection) -> sqlx::Result<i32> {
        let has =
            |(name, value): &(&str, &str)| format!(" AND current_setting('{name}') = '{value}'");
        let has_all: String = self.settings.iter().map(has).collect();
        let text = AssertSqlSafe(format!("SELECT pg_backend_pid(), true{has_all}"));
        let row = sqlx::raw_sql(text).fetch_one(&mut *connection).await?;
        if !row.try_get::<bool, _>(1)? {
            self.set_later.store(true, Ordering::Release);
            connection.execute(AssertSqlSafe(self.set())).await?;
        }
        row.try_get(0)
    }

    /// Returns SQL that follows the end of a transaction and restores the session's settings.
    pub(super) fn reset(&self) -> Cow<'static, str> {
        match (self.dedicated, self.set_later.load(Ordering::Acquire)) {
            (false, _) => "".into(),
            (true, false) => RESET.into(),
            (true, true) => [RESET, "; ", &self.set()].concat().into(),
        }
    }

    fn set(&self) -> String {
        let set = |(name, value): &(&str, &str)| format!("SET {name} = '{value}'; ");
        self.settings.iter().map(set).collect()
    }
}

/// State of a session that the application used, or whose server may have changed.
#[derive(Debug)]
pub(super) struct State {
    pub(super) pid: i32,
    pub(super) in_transaction: bool,
    pub(super) is_read_only: bool,
}

/// Reads the state of a session. Fails in a failed transaction.
pub(super) async fn state(connection: &mut PgConnection) -> sqlx::Result<State> {
    // In the simple protocol, a statement outside of a transaction starts at the same time as its
    // implicit transaction.
    let row = sqlx::raw_sql(
        "SELECT pg_backend_pid() AS pid, now() <> statement_timestamp() AS in_transaction,
             current_setting('transaction_read_only')::bool AS is_read_only",
    )
    .fetch_one(connection)
    .await?;
    Ok(State {
        pid: row.try_get("pid")?,
        in_transaction: row.try_get("in_transaction")?,
        is_read_only: row.try_get("is_read_only")?,
    })
}

/// Creates the error of a connection that was not made.
pub(super) fn connect_failed(options: &PgConnectOptions, error: sqlx::Error) -> Error {
    if error::is_login_refused(&error) {
        let (role, address) = (options.get_username(), address(options));
        let context = format!("authentication failed for role {role} at {address}");
        return Error::database(context, error);
    }
    failed(&connecting(options), error)
}

fn connecting(options: &PgConnectOptions) -> String {
    let role = options.get_username();
    let database = options.get_database().unwrap_or(role);
    let address = address(options);
    format!("connecting to database {database} at {address} as role {role}")
}

fn address(options: &PgConnectOptions) -> String {
    let port = options.get_port();
    match options.get_socket() {
        Some(folder) => format!("{}:{port}", folder.display()),
        None => format!("{}:{port}", options.get_host()),
    }
}
