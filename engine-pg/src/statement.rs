//! SQL statements, their execution flags and their arguments.

use std::fmt;
use std::sync::Arc;

use sqlx::encode::Encode;
use sqlx::error::BoxDynError;
use sqlx::postgres::PgArguments;
use sqlx::{PgConnection, Type};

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

/// A statement's SQL, with the schema name filled in, and flags for how to execute it.
#[derive(Clone)]
pub(crate) struct Statement {
    pub(crate) text: Arc<str>,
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
    /// Creates a write statement that doesn't set its own lock timeout.
    pub(crate) fn new(operation: &'static str, text: String) -> Self {
        Self {
            text: format!("{text} {TAG}").into(),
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
    pub(crate) fn reading(operation: &'static str, text: String) -> Self {
        Self {
            reads_only: true,
            ..Self::new(operation, text)
        }
    }

    /// Creates a statement that may wait for a row lock. Its last parameter must be the lock
    /// timeout, which is bound automatically.
    pub(crate) fn waiting(operation: &'static str, text: String) -> Self {
        Self {
            waits: true,
            ..Self::new(operation, text)
        }
    }
}

impl fmt::Debug for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.operation)
    }
}

/// Builds [`Arguments`] from a list of values. `arguments![existing; a, b]` appends to `existing`.
macro_rules! arguments {
    ($before:expr; $($value:expr),* $(,)?) => { $before$(.add($value))* };
    ($($value:expr),* $(,)?) => { $crate::statement::Arguments::default()$(.add($value))* };
}
pub(crate) use arguments;

/// The arguments of a statement, in order.
pub(crate) struct Arguments(pub(crate) Result<PgArguments, BoxDynError>);

impl Default for Arguments {
    fn default() -> Self {
        Self(Ok(PgArguments::default()))
    }
}

impl Arguments {
    #[must_use]
    pub(crate) fn add<'t, T>(mut self, value: T) -> Self
    where
        T: Encode<'t, sqlx::Postgres> + Type<sqlx::Postgres>,
    {
        use sqlx::Arguments as _;
        if let Ok(arguments) = &mut self.0
            && let Err(error) = arguments.add(value)
        {
            self.0 = Err(error);
        }
        self
    }

    /// Adds an array with one value for each item.
    #[must_use]
    pub(crate) fn add_column<'t, I, T>(self, items: &'t [I], value: impl Fn(&'t I) -> T) -> Self
    where
        Vec<T>: Encode<'t, sqlx::Postgres> + Type<sqlx::Postgres>,
    {
        self.add(items.iter().map(value).collect::<Vec<_>>())
    }
}
