//! SQL statements, their execution flags and their arguments.
//!
//! Postgres binds parameters by position, so two swapped `bigint`s would compile and run. Our SQL
//! therefore names them, as in `$queue`. A statement declares the names once, in the order in which
//! they are bound, and they become numbers when it is built. Debug builds check the names in the SQL
//! and in each call's [`Arguments`] against that declaration.

mod ad_hoc;
mod binding;
mod parameters;

use std::fmt;
use std::sync::Arc;

use sqlx::PgConnection;

pub(crate) use ad_hoc::Sql;
pub(crate) use binding::{Arguments, arguments};
use parameters::Declared;
pub(crate) use parameters::number_parameters;

/// Ends every statement, so that the SQL function `fires_triggers` can tell our writes from
/// those of a replication tool. It must stay the same across releases.
pub(crate) const TAG: &str = "/* alkstore */";

/// Whether a statement auto-commits or runs in the caller's transaction.
pub(crate) type Scope<'c> = alkstore::engine::Scope<'c, PgConnection>;

/// Reborrows a scope so that it can be used for several statements.
pub(crate) fn reborrow<'c>(scope: &'c mut Scope<'_>) -> Scope<'c> {
    match scope {
        Scope::AutoCommit => Scope::AutoCommit,
        Scope::InTx(connection) => Scope::InTx(connection),
    }
}

/// A statement's SQL, with the schema name filled in and its parameters numbered, and flags for how to execute it.
#[derive(Clone)]
pub(crate) struct Statement {
    pub(crate) text: Arc<str>,
    pub(crate) parameters: Declared,
    /// Name of the operation for error messages, such as `claiming`.
    pub(crate) operation: &'static str,
    pub(crate) reads_only: bool,
    /// Whether the last parameter is for [`set_lock_timeout`](crate::sql::set_lock_timeout).
    pub(crate) waits: bool,
    pub(crate) may_use_reserved: bool,
    pub(crate) outlives_pool: bool,
    pub(crate) is_replanned: bool,
    pub(crate) needs_planner: bool,
}

impl Statement {
    /// Creates a write statement that doesn't set its own lock timeout. `parameters` is a
    /// comma-separated list of names.
    pub(crate) fn new(operation: &'static str, parameters: &str, text: String) -> Self {
        let text = number_parameters(parameters, &text);
        Self {
            text: format!("{text} {TAG}").into(),
            parameters: Declared::new(parameters),
            operation,
            reads_only: false,
            waits: false,
            may_use_reserved: false,
            outlives_pool: false,
            is_replanned: false,
            needs_planner: true,
        }
    }

    /// Lets the statement use the reserved connection when transactions fill the pool, as lease
    /// operations must.
    pub(crate) fn allow_reserved(self) -> Self {
        Self {
            may_use_reserved: true,
            ..self
        }
    }

    /// Lets the statement run on the reserved connection after the application has closed its pool.
    ///
    /// Handlers may still be running then. Unless we renew their leases and record their results,
    /// another process runs the same jobs. Statements that take new work must fail instead, which
    /// is what stops the workers.
    pub(crate) fn outliving_pool(self) -> Self {
        Self {
            outlives_pool: true,
            ..self
        }
    }

    /// Plans the statement on every call inside a transaction, at the cost of a round trip.
    ///
    /// The application's transactions use its planner settings, under which a plan cached for an empty
    /// table could later scan all of it. Frequent statements avoid the cost by calling a SQL
    /// function with its own settings instead. The store's own transactions have the engine's settings.
    pub(crate) fn replanned(self) -> Self {
        Self {
            is_replanned: true,
            ..self
        }
    }

    /// Marks a statement that works equally well under any planner settings, because it only inserts
    /// or calls a function with its own. This saves changing them on an application's connection.
    pub(crate) fn with_any_planner(self) -> Self {
        Self {
            needs_planner: false,
            ..self
        }
    }

    /// Creates a statement that only reads. It is retried after a lost connection.
    pub(crate) fn reading(operation: &'static str, parameters: &str, text: String) -> Self {
        Self {
            reads_only: true,
            ..Self::new(operation, parameters, text)
        }
    }

    /// Creates a statement that may wait for a row lock. Its SQL must use `$lock_timeout`, which is
    /// declared and bound automatically.
    pub(crate) fn waiting(operation: &'static str, parameters: &str, text: String) -> Self {
        Self {
            waits: true,
            ..Self::new(operation, &format!("{parameters}, lock_timeout"), text)
        }
    }
}

impl fmt::Debug for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.operation)
    }
}
