//! Giving SQLite a place for its temporary files.
//!
//! A statement that changes more than 64 KB inside a transaction needs a temporary file for its
//! journal. In a read-only container, none of the folders that SQLite tries is writable.

use std::path::Path;
use std::sync::Mutex;

use alkstore::engine::locked;
use rusqlite::{Connection, OptionalExtension as _};

use super::Location;
use crate::error::SqlResult;

/// The setting applies to the whole process. That is what we need, since our statements also run on
/// the application's connections.
const FOLDER: &str = "temp_store_directory";

impl Location {
    /// Makes SQLite put temporary files next to the database if it can't create them elsewhere.
    pub(crate) fn provide_temp_folder(&self, connection: &Connection) -> SqlResult<()> {
        static CHANGING: Mutex<()> = Mutex::new(());
        let file = connection.path().filter(|_| !self.memory);
        let Some(folder) = file.and_then(|file| Path::new(file).parent()?.to_str()) else {
            return Ok(());
        };
        let Err(failure) = write_temp_file() else {
            return Ok(());
        };
        if self.add_open_reason(failure).is_exhausted {
            return Ok(());
        }
        // Never replace a folder. Older SQLite versions would free its name while other threads
        // may be reading it.
        let _changing = locked(&CHANGING);
        let chosen = connection.pragma_query_value(None, FOLDER, |_| Ok(()));
        if chosen.optional()?.is_none() {
            connection.pragma_update(None, FOLDER, folder)?;
        }
        Ok(())
    }
}

/// Fills a temporary database beyond its cache, which makes SQLite create the file.
fn write_temp_file() -> SqlResult<()> {
    let fill = "PRAGMA cache_size = 1; CREATE TABLE probe AS SELECT zeroblob(65536)";
    Ok(Connection::open("")?.execute_batch(fill)?)
}
