//! SQL that sets a statement's lock timeout from its parameter.

use const_format::formatcp;

/// An always-true SQL condition that sets the transaction's `lock_timeout` without an extra round
/// trip, for [`Statement::waiting`](crate::statement::Statement::waiting). `$lock_timeout` is in
/// milliseconds, and 0 keeps the current setting.
///
/// It must be evaluated before any row is locked, so put it in the `WHERE` clause that selects the
/// rows to lock or insert.
pub(crate) fn set_lock_timeout() -> &'static str {
    formatcp!("(SELECT {LOCK_TIMEOUT_SETTER}) IS NOT NULL")
}

/// Like [`set_lock_timeout`], but evaluated for each row. That is cheaper if there is only one.
pub(crate) fn set_lock_timeout_per_row() -> &'static str {
    formatcp!("{LOCK_TIMEOUT_SETTER} IS NOT NULL")
}

const LOCK_TIMEOUT_SETTER: &str = "CASE WHEN $lock_timeout::bigint > 0 \
     THEN set_config('lock_timeout', $lock_timeout::bigint::text, true) ELSE '' END";
