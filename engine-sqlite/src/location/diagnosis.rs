//! Reasons why a path cannot be opened or should not be used.

use std::path::{Path, PathBuf};

use sqlx::sqlite::SqliteConnectOptions;

use super::Location;
use crate::error::{SqlError, SqlResult};
use crate::system::{FileSystem, Sharing, has_no_file_handles, is_mount_point};

/// Linux's limit for a chain of symlinks. It also ends a loop.
const MAX_LINKS: usize = 40;

/// Returns the file that SQLite opens for `path`. Unlike `canonicalize`, this works before that file exists.
fn follow_links(mut path: PathBuf) -> PathBuf {
    for _ in 0..MAX_LINKS {
        let Ok(target) = std::fs::read_link(&path) else {
            break;
        };
        path.pop();
        path.push(target);
    }
    path
}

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
            Some(format!(
                "check that this user can write the database's files, and also their folder {folder:?}, \
                 where SQLite creates the write-ahead log"
            ))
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

    /// Fails if WAL mode would lose commits at this path. This neither opens nor creates the database.
    pub(crate) fn check_storage(&self) -> SqlResult<()> {
        let Some(file) = self.file() else {
            return Ok(());
        };
        if is_mount_point(&file) {
            return Err(SqlError::new(
                "the file is a mount point, so its write-ahead log would be outside the mount, and \
                 commits would be lost with the container: mount its folder instead. If an old \
                 process has used this mount, close it cleanly before you remove its container, \
                 which holds the latest commits",
            ));
        }
        let Some(folder) = file.parent().filter(|_| !self.is_single_host) else {
            return Ok(());
        };
        // On Windows, `of` looks at both forms, because the canonical one can hide a share.
        let canonical = folder.canonicalize().ok().filter(|_| !cfg!(windows));
        match FileSystem::of(canonical.as_deref().unwrap_or(folder)).sharing {
            Sharing::Local => {}
            Sharing::Network(kind) => {
                return Err(SqlError::new(format!(
                    "it is on a network file system ({kind}), where processes on two hosts would \
                     corrupt it: close the old process cleanly and move the database to a local \
                     disk. If only one host ever opens it, set `SqliteOptions::single_host`, or \
                     use a URL such as sqlite://app.db?single_host=true"
                )));
            }
            Sharing::Unknown(kind) => tracing::warn!(
                path = %file.display(),
                file_system = kind,
                "the database is on a FUSE or virtual machine file system, where SQLite's WAL mode \
                 can damage it if another machine opens it too: set `single_host` if none does",
            ),
        }
        Ok(())
    }
}
