//! Server-side TCP settings that end the sessions of a vanished or frozen client.
//!
//! They only help on direct connections. Behind a pooler, they would watch the pooler's connection.

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

/// Selects whether the server received sqlx's startup message directly. A pooler applies these
/// settings with `SET`, which changes their `source`.
///
/// PgBouncer can be configured to send the first two itself, so one of the others is needed too.
/// Our own connections always have a name, and sqlx sends `extra_float_digits` by default.
pub(crate) const IS_DIRECT: &str =
    "SELECT count(*) FILTER (WHERE name IN ('DateStyle', 'client_encoding')) = 2
        AND count(*) FILTER (WHERE name IN ('application_name', 'extra_float_digits')) > 0
    FROM pg_settings WHERE source = 'client'";

/// These make the server close a session 25 seconds after its host has vanished. The application's
/// own transactions have no lease, so nothing else would end them.
const KEEPALIVES: [(&str, u32); 3] = [
    ("tcp_keepalives_idle", 10),
    ("tcp_keepalives_interval", 5),
    ("tcp_keepalives_count", 3),
];

/// Longer than a listener's own default timeout, so a live listener reconnects before the server ends its session.
const LISTENER_TIMEOUT_MS: u32 = 10_000;

/// Returns a SQL condition for whether to set `name` to `value`. We override a looser server-wide
/// setting, which is often a host's default, but never one for the role, database or connection.
fn should_apply(name: &str, value: u32) -> String {
    format!(
        "EXISTS (SELECT FROM pg_settings WHERE CASE WHEN name = '{name}'
            THEN source IN ('default', 'configuration file', 'command line') AND setting::int NOT BETWEEN 1 AND {value} END)"
    )
}

/// Returns those of the [`KEEPALIVES`] that direct sessions like `connection` should set.
pub(crate) async fn keepalives(
    connection: &mut PgConnection,
) -> sqlx::Result<Vec<(&'static str, String)>> {
    let columns =
        KEEPALIVES.map(|(name, value)| format!("{} AS {name}", should_apply(name, value)));
    let row = connection
        .fetch_one(AssertSqlSafe(format!("SELECT {}", columns.join(", "))))
        .await?;
    let mut settings = Vec::new();
    for (name, value) in KEEPALIVES {
        if row.try_get::<bool, _>(name)? {
            settings.push((name, value.to_string()));
        }
    }
    Ok(settings)
}

/// Returns SQL that makes the server end a `LISTEN` session whose client has stopped reading. Once the
/// socket is full, its backend holds a snapshot, which blocks vacuum in the whole database.
pub(crate) fn limit_listener() -> String {
    format!(
        "SELECT set_config('tcp_user_timeout', '{LISTENER_TIMEOUT_MS}', false) WHERE ({IS_DIRECT}) AND {}",
        should_apply("tcp_user_timeout", LISTENER_TIMEOUT_MS)
    )
}
