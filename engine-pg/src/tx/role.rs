//! Making a handler's last writes with the store's role.
//!
//! For row-level security, a handler may switch to a role that has no access to our schema. We
//! switch back for its ack, step or offset. We then resume the handler's role before committing, so
//! that the application's deferred triggers don't run with the store's privileges.

use crate::sql::literal;

/// Returns SQL that switches to `role` and remembers the current one. It returns no row if they are
/// the same.
pub(crate) fn restore(role: &str) -> String {
    let role = literal(role);
    format!(
        "SELECT WHERE CASE WHEN current_setting('role') <> {role}
            THEN set_config('alkstore.handler_role', current_setting('role'), true) || set_config('role', {role}, true)
        END IS NOT NULL; "
    )
}

/// An expression that undoes [`restore`]. It is null if there is nothing to undo.
pub(super) const RESUME: &str = "CASE WHEN current_setting('alkstore.handler_role', true) <> ''
    THEN set_config('role', current_setting('alkstore.handler_role', true), true) END";
