//! Errors that name a file and a line.

use std::borrow::Cow;
use std::error::Error;
use std::fmt::{self, Display};

use sqlx::error::{BoxDynError, DatabaseError, ErrorKind};
use sqlx::migrate::{MigrateError, Migration};

/// A file, or one of its lines.
#[derive(Clone, Copy)]
pub(super) struct Place<'m> {
    pub(super) file: &'m Migration,
    pub(super) line: Option<usize>,
}

impl Place<'_> {
    /// Refuses a file that can't run.
    pub(super) fn refuse(self, reason: impl Display) -> MigrateError {
        let error = sqlx::Error::InvalidArgument(format!("{self}: {reason}"));
        MigrateError::ExecuteMigration(error, self.file.version)
    }

    /// Refuses a file that the caller could accept.
    pub(super) fn object(self, reason: impl Display) -> MigrateError {
        self.refuse(format_args!(
            "{reason}. If the file is already released, and you have checked it, pass `&[{}]` to `migrate_accepting`",
            self.file.version
        ))
    }

    pub(super) fn fail(self, error: sqlx::Error) -> MigrateError {
        let error = match error {
            sqlx::Error::Database(cause) => {
                let message = format!("{self}: {}", cause.message());
                Located { message, cause }.into()
            }
            other => other,
        };
        MigrateError::ExecuteMigration(error, self.file.version)
    }
}

impl Display for Place<'_> {
    /// sqlx doesn't keep the file's name, so this lacks any leading zeros.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.file.description.replace(' ', "_");
        let (version, suffix) = (self.file.version, self.file.migration_type.suffix());
        write!(f, "{version}_{name}{suffix}")?;
        self.line.map_or(Ok(()), |line| write!(f, ", line {line}"))
    }
}

/// It has no `source`, because sqlx would print a line number from the server's own source code.
#[derive(Debug)]
struct Located {
    message: String,
    cause: Box<dyn DatabaseError>,
}

impl Display for Located {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Located {}

// Downcasts reach the driver's error.
impl DatabaseError for Located {
    fn message(&self) -> &str {
        &self.message
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        self.cause.code()
    }

    fn constraint(&self) -> Option<&str> {
        self.cause.constraint()
    }

    fn table(&self) -> Option<&str> {
        self.cause.table()
    }

    fn kind(&self) -> ErrorKind {
        self.cause.kind()
    }

    fn as_error(&self) -> &(dyn Error + Send + Sync + 'static) {
        self.cause.as_error()
    }

    fn as_error_mut(&mut self) -> &mut (dyn Error + Send + Sync + 'static) {
        self.cause.as_error_mut()
    }

    fn into_error(self: Box<Self>) -> BoxDynError {
        self.cause.into_error()
    }
}
