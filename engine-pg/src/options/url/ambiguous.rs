//! URLs whose password may have been parsed as something else.
//!
//! In `postgres://app:12/34@db`, either the password is `12/34` or the database is `34@db`. We connect
//! to such a URL as parsed, but hide connection errors, because they quote the host, role and database.
//! A successful login shows that those names are real, so later errors may quote them.

use std::error::Error as _;
use std::io;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use alkstore::Error;
use sqlx::error::DatabaseError;
use sqlx::postgres::PgConnectOptions;
use sqlx_core::Url;

use super::parameters::is_driver_parameter;
use crate::connect_options::{ConnectTarget, LoginFailed, Refresh, Refreshed};
use crate::pool::{Connector, disconnect};

pub(super) const ADVICE: &str = "details are hidden because they could show the password: write \
    `postgres://role:password@host:port/database?name=value&name=value`, and percent-encode any \
    `/`, `?`, `#`, `@` or `=` within a part";

pub(super) fn is_ambiguous(url: &Url) -> bool {
    let sets_password = |text: &str| {
        let text = text.to_ascii_lowercase().replace("%3d", "=");
        let text = text.replace("%20", "").replace(' ', "");
        text.contains("password=") || text.contains("pwd=")
    };
    let before_query = url.as_str().split('?').next().unwrap_or_default();
    // `options` may contain a server setting such as `app.password=x`.
    let mut others = url
        .query_pairs()
        .filter(|(name, _)| name != "password" && !name.starts_with("options"));
    if sets_password(before_query) || others.any(|(_, value)| sets_password(&value)) {
        return true;
    }
    let has_at_after_host = url.path().contains('@')
        || url.fragment().is_some_and(|text| text.contains('@'))
        || url
            .query_pairs()
            .any(|(name, value)| !is_driver_parameter(&name) && value.contains('@'));
    // The first `:` ends the scheme, and a password would start at the second.
    let before_at = url.as_str().rsplit_once('@').unwrap_or_default().0;
    has_at_after_host && before_at.matches(':').count() > 1
}

/// Replaces a connection error's text. Keeps its code, and whether it is transient.
pub(crate) fn redact(error: &Error) -> Error {
    let code = successors(error.source(), |&cause| cause.source()).find_map(|cause| {
        if let Some(server) = cause.downcast_ref::<Box<dyn DatabaseError>>() {
            return Some(format!(" (SQLSTATE {})", server.code()?));
        }
        Some(format!(" ({})", cause.downcast_ref::<io::Error>()?.kind()))
    });
    let context = format!(
        "connecting to the database failed{}",
        code.unwrap_or_default()
    );
    if error.is_transient() {
        Error::transient(context, ADVICE)
    } else {
        Error::database(context, ADVICE)
    }
}

/// Wraps a listener's target so that it only reveals its options after a trial login. The listener
/// connects in the background, and logs its errors.
pub(crate) fn with_trial_login(target: ConnectTarget, limit: Duration) -> ConnectTarget {
    let log_in = move |_: PgConnectOptions| -> Refreshed {
        let target = target.clone();
        Box::pin(async move {
            let session = Connector::pooled(target.clone()).connect(limit).await;
            let session = session.map_err(|failure| LoginFailed(redact(&failure.error)))?;
            disconnect(session.connection).await;
            Ok(target.options(limit).await?)
        })
    };
    // Only `Debug` output uses these options.
    let placeholder = PgConnectOptions::new_without_pgpass()
        .host("…")
        .username("…");
    ConnectTarget::Url(Box::new(placeholder), Some(Refresh(Arc::new(log_in))))
}
