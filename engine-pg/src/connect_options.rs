//! Connect options for new connections.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use alkstore::{Error, Result};
use futures::future::BoxFuture;
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;
use tokio::time::timeout;

use crate::{error, tls_provider};

/// Identifies our sessions in `pg_stat_activity` and the server log, unless the user names them.
pub(crate) const APPLICATION_NAME: &str = "alkstore";

const REFRESHING: &str = "refreshing the connect options";

/// An error returned by the application's refresh callback.
pub(crate) type RefreshError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type Refreshed = BoxFuture<'static, Result<PgConnectOptions, RefreshError>>;
type RefreshFn = dyn Fn(PgConnectOptions) -> Refreshed + Send + Sync;

/// The callback given to [`connect_options`](crate::PostgresOptions::connect_options).
#[derive(Clone)]
pub(crate) struct Refresh(pub(crate) Arc<RefreshFn>);

impl fmt::Debug for Refresh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Refresh").finish_non_exhaustive()
    }
}

/// Where connect options come from. They are fetched for every new connection, because passwords
/// and certificates can be rotated.
#[derive(Clone)]
pub(crate) enum ConnectTarget {
    /// Options parsed from a URL, with an optional refresh callback.
    Url(Box<PgConnectOptions>, Option<Refresh>),
    /// The current options of the application's pool.
    Pool(PgPool),
}

impl fmt::Debug for ConnectTarget {
    /// Omits the password, which sqlx's `Debug` implementation would print.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Url(options, _) = self else {
            return f.write_str("Pool");
        };
        f.debug_struct("Url")
            .field("host", &options.get_host())
            .field("port", &options.get_port())
            .field("username", &options.get_username())
            .field("database", &options.get_database())
            .finish_non_exhaustive()
    }
}

impl ConnectTarget {
    /// Returns the options for one connection, and makes sure that rustls can use them.
    pub(crate) async fn options(&self, limit: Duration) -> Result<PgConnectOptions> {
        let options = self.current_options(limit).await?;
        tls_provider::install_if_needed(&options);
        Ok(options)
    }

    async fn current_options(&self, limit: Duration) -> Result<PgConnectOptions> {
        let (options, refresh) = match self {
            Self::Url(options, Some(refresh)) => (options, refresh),
            Self::Url(options, None) => return Ok(uncached(options)),
            Self::Pool(pool) => return Ok(for_extra_connection(pool)),
        };
        match timeout(limit, (refresh.0)(PgConnectOptions::clone(options))).await {
            Ok(Ok(fresh)) => Ok(uncached(&fresh)),
            Ok(Err(error)) => Err(Error::transient(REFRESHING, error)),
            Err(_) => Err(error::timed_out(REFRESHING, limit)),
        }
    }
}

/// Returns the options for a connection that the engine opens outside the application's pool.
pub(crate) fn for_extra_connection(pool: &PgPool) -> PgConnectOptions {
    let options = uncached(&pool.connect_options());
    match options.get_application_name() {
        Some(_) => options,
        None => options.application_name(APPLICATION_NAME),
    }
}

/// Returns a copy of `options` that reloads certificate and key files. In sqlx, clones share the
/// files cached by the first connection until a TLS option is set.
fn uncached(options: &PgConnectOptions) -> PgConnectOptions {
    options.clone().ssl_mode(options.get_ssl_mode())
}
