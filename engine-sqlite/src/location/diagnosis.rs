//! Reasons why a path cannot be opened or should not be used.

use std::path::{Path, PathBuf};

use sqlx::sqlite::SqliteConnectOptions;

use super::Location;
use super::access::{follow_links, write_problems};
use crate::error::SqlError;
use crate::system::{FileSystem, has_no_file_handles};

impl Location {
    /// Adds the reason why SQLite cannot open or write the database, if it can be found.
    pub(crate) fn add_open_reason(&self, mut failure: SqlError) -> SqlError {
        if failure.reason.is_some() {
            return failure;
        }
        if failure.is_cannot_open() && has_no_file_handles() {
            failure.is_exhausted = true;
            failure.reason = Some("no file handles are left".to_owned());
        } else if failure.may_lack_access() {
            failure.reason = self.open_reason();
        }
        failure
    }

    fn open_reason(&self) -> Option<String> {
        let file = self.file()?;
        let folder = file.parent()?;
        // Unlike `exists`, this doesn't mistake a lack of permission for a missing file.
        let is_missing = |path: &Path| match path.try_exists() {
            Ok(exists) => !exists,
            Err(error) => error.kind() == std::io::ErrorKind::NotADirectory,
        };
        if file.is_dir() {
            Some("it is a folder".to_owned())
        } else if is_missing(folder) {
            Some(format!("its folder {folder:?} does not exist"))
        } else if !self.create && is_missing(&file) {
            Some("the file does not exist: use the mode `rwc` to create it".to_owned())
        } else {
            write_problems(&file)
        }
    }

    /// Returns the absolute path of the file that SQLite opens, even if it doesn't exist.
    pub(super) fn file(&self) -> Option<PathBuf> {
        if self.memory {
            return None;
        }
        let Some(uri) = self
            .name
            .to_str()
            .and_then(|name| name.strip_prefix("file:"))
        else {
            return Some(follow_links(self.name.clone()));
        };
        // sqlx's URLs encode a path in the same way as SQLite's URIs.
        let path = uri.strip_prefix("//localhost").unwrap_or(uri);
        let options: SqliteConnectOptions = format!("sqlite:{path}").parse().ok()?;
        std::path::absolute(options.get_filename())
            .ok()
            .map(follow_links)
    }

    /// Warns if the file is a mount point, as when a container mounts it without its folder. The
    /// WAL is then created in the container, and its commits are lost with it.
    pub(crate) fn warn_about_mounted_file(&self) {
        if let Some(path) = self.identity.database()
            && self.identity.is_mount_point() == Some(true)
        {
            tracing::warn!(
                path = %path.display(),
                "the database file is a mount point, so its write-ahead log is outside the mount \
                 and commits can be lost with the container: mount its folder instead",
            );
        }
    }

    /// Warns if the database is on a network file system, because WAL mode's locks and shared
    /// memory don't work across hosts.
    pub(crate) fn warn_about_network(&self) {
        if let Some(path) = self.identity.database()
            && let Some(kind) = FileSystem::of(path).network
        {
            tracing::warn!(
                path = %path.display(),
                file_system = kind,
                "the database is on a network or FUSE file system, where SQLite's WAL mode may \
                 lose or damage data; use a local file system",
            );
        }
    }
}
