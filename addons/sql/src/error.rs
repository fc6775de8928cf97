//! Reporting the store's errors as sqlx's.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

use sqlx::error::{BoxDynError, DatabaseError, ErrorKind};

/// A failure to begin or commit the transaction of a statement that runs on `&store`.
///
/// It arrives as a [`sqlx::Error::Database`] with the driver's kind and code, so that a deferred
/// constraint's violation is recognized like any other.
///
/// ```
/// use alkstore_sql::StoreError;
///
/// fn store_is_unavailable(error: &sqlx::Error) -> bool {
///     let database = error.as_database_error();
///     let store = database.and_then(|error| error.try_downcast_ref::<StoreError>());
///     store.is_some_and(|store| store.get_ref().is_transient())
/// }
/// ```
#[derive(Debug)]
pub struct StoreError {
    error: alkstore::Error,
    message: String,
}

impl StoreError {
    pub(crate) fn new(error: alkstore::Error) -> Self {
        let message = format!("{error:#}");
        Self { error, message }
    }

    /// Returns the store's error.
    #[must_use]
    pub fn get_ref(&self) -> &alkstore::Error {
        &self.error
    }

    fn driver(&self) -> Option<&dyn DatabaseError> {
        let mut causes = std::iter::successors(self.error.source(), |&cause| cause.source());
        causes.find_map(|cause| match cause.downcast_ref::<sqlx::Error>() {
            Some(error) => error.as_database_error(),
            None => (cause.downcast_ref::<Box<dyn DatabaseError>>()).map(AsRef::as_ref),
        })
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// The message already includes the causes, so this has no `source`.
impl Error for StoreError {}

impl DatabaseError for StoreError {
    fn message(&self) -> &str {
        self.driver().map_or(&self.message, DatabaseError::message)
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        self.driver()?.code()
    }

    fn constraint(&self) -> Option<&str> {
        self.driver()?.constraint()
    }

    fn table(&self) -> Option<&str> {
        self.driver()?.table()
    }

    fn kind(&self) -> ErrorKind {
        self.driver().map_or(ErrorKind::Other, DatabaseError::kind)
    }

    fn as_error(&self) -> &(dyn Error + Send + Sync + 'static) {
        self
    }

    fn as_error_mut(&mut self) -> &mut (dyn Error + Send + Sync + 'static) {
        self
    }

    fn into_error(self: Box<Self>) -> BoxDynError {
        self
    }
}
