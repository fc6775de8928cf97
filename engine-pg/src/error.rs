//! Classifying sqlx errors and converting them to [`Error`].
//!
//! Callers use these predicates to decide whether a statement may have taken effect, whether to
//! retry it, and whether its connection is still usable. The constants are SQLSTATE codes.

use std::time::Duration;

use alkstore::Error;
use sqlx::postgres::{PgDatabaseError, PgSeverity};

const SERIALIZATION_FAILURE: &str = "40001";
const DEADLOCK: &str = "40P01";
const CONFLICTS: [&str; 2] = [SERIALIZATION_FAILURE, DEADLOCK];
const LOCK_NOT_AVAILABLE: &str = "55P03";
const INSUFFICIENT_PRIVILEGE: &str = "42501";
const QUERY_CANCELED: &str = "57014";
const READ_ONLY_TRANSACTION: &str = "25006";
const NO_TRANSACTION: &str = "25P01";
const FAILED_TRANSACTION: &str = "25P02";
/// `idle_in_transaction_session_timeout` and `transaction_timeout`, which both end the session.
const TRANSACTION_TIMEOUTS: [&str; 2] = ["25P03", "25P04"];
const IDLE_SESSION_TIMEOUT: &str = "57P05";
const TOO_MANY_CONNECTIONS: &str = "53300";
/// Invalid authorization, and a wrong password.
const LOGIN_REFUSED: [&str; 2] = ["28000", "28P01"];
/// Transient only if fatal, as when an operator has disallowed connections to the database. The
/// code is also used for permanent errors.
const OBJECT_NOT_READY: &str = "55000";
/// Connection exceptions, insufficient resources, and operator intervention (a cancelled query, or
/// a server starting or stopping).
const TRANSIENT_CLASSES: [&str; 3] = ["08", "53", "57"];

pub(crate) const NOTIFY_QUEUE_FULL: &str = "the server's NOTIFY queue is full: end the LISTEN session whose open transaction is \
     blocking it";

/// Classifies a sqlx error, adding the operation's name and a hint if there is one.
pub(crate) fn failed(operation: &str, error: sqlx::Error) -> Error {
    if matches!(error, sqlx::Error::PoolClosed) {
        return Error::store_closed();
    }
    let context = match hint(&error) {
        Some(hint) => format!("{operation} failed, {hint}"),
        None => format!("{operation} failed"),
    };
    if is_lock_timeout(&error) || code(&error) == Some(DEADLOCK) {
        Error::locked(context, error)
    } else if is_transient(&error) {
        Error::transient(context, error)
    } else {
        Error::database(context, error)
    }
}

/// The error for a timeout while waiting for the server.
pub(crate) fn timed_out(operation: &str, limit: Duration) -> Error {
    Error::transient(format!("{operation} timed out"), NoAnswer(limit))
}

/// Like [`timed_out`], but tells the caller to roll back the transaction.
pub(crate) fn timed_out_in_tx(operation: &str, limit: Duration) -> Error {
    Error::transient(format!("{operation} timed out"), NoAnswerInTx(limit))
}

/// The error for a timeout while waiting for a free connection.
pub(crate) fn no_free_connection(operation: &str, limit: Duration) -> Error {
    Error::not_started(format!("{operation} timed out"), NoFreeConnection(limit))
}

#[derive(Debug, thiserror::Error)]
#[error("the server did not answer within {0:?}; the operation may still have taken effect")]
struct NoAnswer(Duration);

#[derive(Debug, thiserror::Error)]
#[error(
    "the server did not answer within {0:?}: another transaction, possibly in the same task, \
     may hold a lock that this one needs; roll this one back"
)]
struct NoAnswerInTx(Duration);

#[derive(Debug, thiserror::Error)]
#[error("no connection was free within {0:?}: shorten transactions or increase the pool size")]
struct NoFreeConnection(Duration);

/// Returns whether the statement hit its lock timeout. It changed nothing.
pub(crate) fn is_lock_timeout(error: &sqlx::Error) -> bool {
    code(error) == Some(LOCK_NOT_AVAILABLE)
}

/// Returns whether the server cancelled the statement, which changed nothing.
pub(crate) fn is_cancel(error: &sqlx::Error) -> bool {
    code(error) == Some(QUERY_CANCELED)
}

/// Returns whether the transaction or the server is read-only. The statement changed nothing.
pub(crate) fn is_read_only(error: &sqlx::Error) -> bool {
    code(error) == Some(READ_ONLY_TRANSACTION)
}

/// Returns whether the statement needs a transaction and none is open.
pub(crate) fn is_no_transaction(error: &sqlx::Error) -> bool {
    code(error) == Some(NO_TRANSACTION)
}

/// Returns whether the session's prepared statement is gone or outdated. The statement changed
/// nothing.
pub(crate) fn is_stale(error: &sqlx::Error) -> bool {
    server_error(error).is_some_and(|server| match server.code() {
        "26000" => true,
        // `0A000` has other causes and messages are localized, so check the routine.
        "0A000" => server.routine() == Some("RevalidateCachedQuery"),
        _ => false,
    })
}

/// Returns whether the session's state caused the error. The statement changed nothing and may
/// succeed on another connection.
pub(crate) fn is_session_error(error: &sqlx::Error) -> bool {
    let codes = [FAILED_TRANSACTION, IDLE_SESSION_TIMEOUT];
    is_stale(error) || is_read_only(error) || code(error).is_some_and(|code| codes.contains(&code))
}

/// Returns whether the server has no free connection.
pub(crate) fn is_server_full(error: &sqlx::Error) -> bool {
    code(error) == Some(TOO_MANY_CONNECTIONS)
}

/// Returns whether the server refused the role or its password.
pub(crate) fn is_login_refused(error: &sqlx::Error) -> bool {
    code(error).is_some_and(|code| LOGIN_REFUSED.contains(&code))
}

/// Returns whether a pooler rejected a startup parameter.
pub(crate) fn is_startup_refused(error: &sqlx::Error) -> bool {
    server_error(error).is_some_and(|server| {
        server.code() == "08P01" && server.message().contains("startup parameter")
    })
}

/// Returns whether startup parameters could be the reason that connecting failed.
pub(crate) fn may_refuse_settings(error: &sqlx::Error) -> bool {
    let is_unavailable = |code: &str| code.starts_with("53") || code.starts_with("57");
    !is_login_refused(error) && code(error).is_some_and(|code| !is_unavailable(code))
}

/// Returns whether either side rejected the other's certificate. This matches on the message,
/// because sqlx wraps rustls errors in I/O errors and doesn't export their type.
fn is_certificate_refused(error: &sqlx::Error) -> bool {
    let sqlx::Error::Io(error) = error else {
        return false;
    };
    let names = |word: &&str| error.to_string().to_ascii_lowercase().contains(word);
    error.kind() == std::io::ErrorKind::InvalidData
        && ["certificate", "unknownca"].iter().any(names)
}

/// Returns whether the server has no TLS, or a certificate was refused. Neither is transient.
pub(crate) fn is_tls_failure(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Tls(_)) || is_certificate_refused(error)
}

/// While connecting, sqlx's only configuration error is for a client certificate or key on its own.
pub(crate) fn lacks_file(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => error.kind() == std::io::ErrorKind::NotFound,
        other => matches!(other, sqlx::Error::Configuration(_)),
    }
}

/// Returns whether the connection can no longer be used.
pub(crate) fn is_lost(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Database(_) => {
            let fatal = [PgSeverity::Fatal, PgSeverity::Panic];
            server_error(error).is_none_or(|server| fatal.contains(&server.severity()))
        }
        // These are client-side errors that leave no response half read.
        sqlx::Error::Encode(_)
        | sqlx::Error::Decode(_)
        | sqlx::Error::ColumnDecode { .. }
        | sqlx::Error::ColumnIndexOutOfBounds { .. }
        | sqlx::Error::ColumnNotFound(_)
        | sqlx::Error::RowNotFound => false,
        _ => true,
    }
}

/// Returns whether a retry of the same operation can succeed.
pub(crate) fn is_transient(error: &sqlx::Error) -> bool {
    match error {
        _ if is_certificate_refused(error) => false,
        sqlx::Error::Io(_) | sqlx::Error::PoolTimedOut => true,
        _ if server_error(error).is_some_and(is_notify_queue_full) => true,
        _ if is_startup_refused(error) => false,
        _ if code(error) == Some(OBJECT_NOT_READY) => is_lost(error),
        _ => code(error).is_some_and(|code| {
            CONFLICTS.contains(&code)
                || TRANSACTION_TIMEOUTS.contains(&code)
                || [LOCK_NOT_AVAILABLE, READ_ONLY_TRANSACTION].contains(&code)
                || is_stale(error)
                || TRANSIENT_CLASSES
                    .iter()
                    .any(|class| code.starts_with(class))
        }),
    }
}

/// Returns whether a commit was rolled back because the `NOTIFY` queue, which all databases of the
/// server share, was full.
fn is_notify_queue_full(server: &PgDatabaseError) -> bool {
    // `54000` covers other limits too and messages are localized, so check the routine.
    server.code() == "54000" && server.routine() == Some("PreCommit_Notify")
}

/// Returns whether an operation changed nothing because other transactions held a lock or
/// conflicted with it.
pub(crate) fn was_blocked(error: &Error) -> bool {
    server_error_in(error).is_some_and(|server| {
        let code = server.code();
        code == LOCK_NOT_AVAILABLE || CONFLICTS.contains(&code)
    })
}

/// Returns whether an operation failed because the role lacks a grant.
pub(crate) fn lacks_privilege(error: &Error) -> bool {
    server_error_in(error).is_some_and(|server| server.code() == INSUFFICIENT_PRIVILEGE)
}

/// Returns whether an operation failed because the transaction or the server is read-only.
pub(crate) fn found_read_only(error: &Error) -> bool {
    server_error_in(error).is_some_and(|server| server.code() == READ_ONLY_TRANSACTION)
}

pub(crate) fn divided_by_zero(error: &Error) -> bool {
    server_error_in(error).is_some_and(|server| server.code() == "22012")
}

/// Returns whether the server reported a permanent error other than a missing privilege.
pub(crate) fn is_rejected(error: &Error) -> bool {
    !error.is_transient() && server_error_in(error).is_some() && !lacks_privilege(error)
}

/// Returns whether a failed auto-commit statement may have taken effect. Only an ordinary error
/// from the server proves a rollback: a fatal one can arrive after the commit.
pub(crate) fn may_have_committed(error: &Error) -> bool {
    server_error_in(error).is_none_or(|server| server.severity() != PgSeverity::Error)
}

/// Returns whether a statement was never sent, because it got no connection.
pub(crate) fn got_no_connection(error: &Error) -> bool {
    std::iter::successors(std::error::Error::source(error), |cause| cause.source())
        .any(<dyn std::error::Error>::is::<NoFreeConnection>)
}

/// Returns whether an operation changed nothing because the server's `NOTIFY` queue was full.
pub(crate) fn found_notify_queue_full(error: &Error) -> bool {
    server_error_in(error).is_some_and(is_notify_queue_full)
}

/// Finds the Postgres error in the source chain. The chain skips wrappers that add no text, so the
/// error can appear as any of three types.
fn server_error_in(error: &Error) -> Option<&PgDatabaseError> {
    let mut source = std::error::Error::source(error);
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref::<sqlx::Error>() {
            return server_error(error);
        }
        if let Some(error) = error.downcast_ref::<Box<dyn sqlx::error::DatabaseError>>() {
            return error.try_downcast_ref();
        }
        if let Some(error) = error.downcast_ref() {
            return Some(error);
        }
        source = error.source();
    }
    None
}

fn hint(error: &sqlx::Error) -> Option<&'static str> {
    if server_error(error).is_some_and(is_notify_queue_full) {
        return Some(NOTIFY_QUEUE_FULL);
    }
    if is_startup_refused(error) {
        return Some(
            "a pooler refused this setting: remove it from the URL, or add it to pgbouncer's \
             ignore_startup_parameters",
        );
    }
    if is_certificate_refused(error) {
        return Some("a certificate was refused: check the host name, sslrootcert and sslcert");
    }
    Some(match code(error)? {
        "3D000" => "the database does not exist",
        INSUFFICIENT_PRIVILEGE => {
            "the role lacks privileges: see the alkstore-postgres documentation for what to grant"
        }
        READ_ONLY_TRANSACTION => "the server or the transaction is read-only",
        "42P01" | "3F000" => {
            "the schema no longer exists: open the store again or run `alkstore migrate` to create it"
        }
        "54000" | "54001" => "a server limit was exceeded",
        "53100" => "the server's disk is full",
        TOO_MANY_CONNECTIONS => "the server has no free connection: raise max_connections",
        SERIALIZATION_FAILURE | DEADLOCK => "it conflicted with another transaction",
        LOCK_NOT_AVAILABLE => {
            "another transaction, possibly in the same task, holds the lock that it needs"
        }
        QUERY_CANCELED => "the server cancelled it: raise statement_timeout if that was the reason",
        NO_TRANSACTION => {
            "the transaction has already ended: business SQL committed or rolled it back; end a Tx by \
             its methods"
        }
        FAILED_TRANSACTION => "an earlier statement of the transaction has failed: roll it back",
        _ => return None,
    })
}

fn code(error: &sqlx::Error) -> Option<&str> {
    server_error(error).map(PgDatabaseError::code)
}

fn server_error(error: &sqlx::Error) -> Option<&PgDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}
