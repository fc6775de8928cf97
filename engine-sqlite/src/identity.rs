//! Detecting a forked process, or database files that were deleted or replaced.
//!
//! SQLite connections can't be used after a fork, and writes to a deleted file would be silently
//! lost. We record the process id and the files' identities on open, and compare them around
//! writes.
//!
//! This module must never open the files in the ordinary way, because closing the descriptor would
//! drop SQLite's locks. See `docs/decisions/sqlite.md`.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::error::{SqlError, SqlResult};
use crate::system::{FileId, FileSystem, PathHandle, file_id};

/// How long a successful check lets later writes skip theirs. Every write is still checked after it
/// commits, before success is reported.
const CHECK_VALID_FOR: Duration = Duration::from_millis(2);
/// The check after a commit includes the WAL if the last full check is older than this.
const WAL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The process and the files that a store was opened with.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// Time of the last successful check of all files, in microseconds after `opened`.
    checked: Arc<AtomicU64>,
    opened: Instant,
    process: u32,
    /// Absolute path, unless the database is in memory.
    database: Option<PathBuf>,
    /// The database and its log, or nothing if they needn't be checked.
    files: Vec<OpenFile>,
    /// A handle for the database file, on Linux.
    handle: Option<Arc<PathHandle>>,
}

/// Returns the paths of a database and of its log.
pub(crate) fn files(database: &Path) -> [PathBuf; 2] {
    let mut wal = database.as_os_str().to_owned();
    wal.push("-wal");
    [database.to_owned(), wal.into()]
}

impl Identity {
    /// Records this process, and the files of the database at this absolute path. The log exists
    /// from the first read or write in WAL mode until the last connection is closed.
    pub(crate) fn of(database: Option<PathBuf>) -> Self {
        let file_system = database.as_deref().map(FileSystem::of);
        Self::on(&file_system.unwrap_or_default(), database)
    }

    fn on(file_system: &FileSystem, database: Option<PathBuf>) -> Self {
        // Windows can't delete or replace a file that SQLite has open, and each check would have to
        // open the file.
        let checked = database.iter().filter(|_| !cfg!(windows));
        let files = checked.flat_map(|path| files(path)).filter_map(|path| {
            let id = file_id(&std::fs::metadata(&path).ok()?);
            let id = (!file_system.has_unstable_inodes).then_some(id);
            Some(OpenFile { path, id })
        });
        Self {
            checked: Arc::default(),
            opened: Instant::now(),
            process: std::process::id(),
            files: files.collect(),
            handle: database.as_deref().and_then(PathHandle::open).map(Arc::new),
            database,
        }
    }

    /// Fails in a forked child: it shares the file handles of its parent, but has none of its
    /// threads and locks.
    pub(crate) fn check_process(&self) -> SqlResult<()> {
        let original_pid = self.process;
        let current_pid = std::process::id();
        if current_pid == original_pid {
            return Ok(());
        }
        Err(SqlError::new(format!(
            "the store was opened by process {original_pid} and cannot be used by process {current_pid}: \
             after a fork, open a new store in the child process"
        )))
    }

    /// Fails after a fork, or if a file was deleted or replaced. Costs two `stat` calls.
    pub(crate) fn check(&self) -> SqlResult<()> {
        self.check_process()?;
        check_files(&self.files)
    }

    /// Like [`Self::check`], but skips the files if they were checked within [`CHECK_VALID_FOR`].
    pub(crate) fn check_before_write(&self) -> SqlResult<()> {
        self.check_process()?;
        if self.since_check() < CHECK_VALID_FOR {
            return Ok(());
        }
        check_files(&self.files)?;
        let now = u64::try_from(self.opened.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.checked.store(now, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that a commit didn't go to a deleted file. This usually covers only the database
    /// file; see [`WAL_CHECK_INTERVAL`].
    pub(crate) fn check_after_write(&self) -> SqlResult<()> {
        if self.since_check() > WAL_CHECK_INTERVAL {
            return self.check_before_write();
        }
        if self.handle.as_deref().is_some_and(PathHandle::is_linked) {
            return Ok(());
        }
        check_files(self.files.first())
    }

    fn since_check(&self) -> Duration {
        let checked = Duration::from_micros(self.checked.load(Ordering::Relaxed));
        self.opened.elapsed().saturating_sub(checked)
    }

    /// Returns whether a file is known to be removed or replaced. A file that can't be checked at
    /// the moment doesn't count.
    pub(crate) fn has_lost_a_file(&self) -> bool {
        let mut files = self.files.iter();
        files.any(|file| matches!(file.is_in_place(), Ok(false)))
    }

    /// Makes the checks behave as in a forked child.
    #[cfg(test)]
    pub(crate) fn fork(&mut self) {
        self.process += 1;
    }

    /// Returns the WAL's file size, or 0 if there is no WAL.
    pub(crate) fn wal_bytes(&self) -> i64 {
        let wal = self
            .database()
            .and_then(|path| std::fs::metadata(&files(path)[1]).ok());
        wal.map_or(0, |wal| i64::try_from(wal.len()).unwrap_or(i64::MAX))
    }

    /// Returns the path of the database, unless it is in memory.
    pub(crate) fn database(&self) -> Option<&Path> {
        self.database.as_deref()
    }
}

/// Fails if one of these files was removed or replaced, or if that can't be ruled out.
fn check_files<'f>(files: impl IntoIterator<Item = &'f OpenFile>) -> SqlResult<()> {
    files.into_iter().try_for_each(|file| {
        let path = &file.path;
        match file.is_in_place() {
            Ok(true) => Ok(()),
            Ok(false) => Err(SqlError::new(format!(
                "the file {path:?} was removed or replaced while the store was open, so further \
                 writes would be lost: close the store and reopen it"
            ))),
            Err(error) => Err(SqlError::new(format!(
                "the file {path:?} cannot be checked, so writes to it might be lost: {error}"
            ))),
        }
    })
}

/// A file that SQLite has open.
#[derive(Debug, Clone)]
struct OpenFile {
    path: PathBuf,
    /// `None` if the id can change, in which case we only check that the file exists.
    id: Option<FileId>,
}

impl OpenFile {
    /// Returns whether the path still leads to this file.
    fn is_in_place(&self) -> io::Result<bool> {
        use ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
        match std::fs::metadata(&self.path) {
            Ok(metadata) => Ok(self.id.is_none_or(|id| id == file_id(&metadata))),
            Err(error) => match error.kind() {
                NotFound | NotADirectory | StaleNetworkFileHandle => Ok(false),
                _ => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let folder = tempfile::tempdir().expect("a folder");
        let database = folder.path().join("app.db");
        let wal = folder.path().join("app.db-wal");
        for path in [&database, &wal] {
            std::fs::write(path, "x").expect("a file");
        }
        (folder, database, wal)
    }

    fn message(identity: &Identity) -> String {
        let failure = identity.check().expect_err("it fails");
        let error = failure.into_error("writing");
        assert!(!error.is_transient());
        std::error::Error::source(&error)
            .map(ToString::to_string)
            .unwrap_or_default()
    }

    #[test]
    #[cfg_attr(windows, ignore = "an open database can't be replaced")]
    fn the_error_names_a_removed_or_replaced_file() {
        let (_folder, database, wal) = files();
        for (gone, replace) in [
            (&database, false),
            (&wal, false),
            (&database, true),
            (&wal, true),
        ] {
            std::fs::write(gone, "x").expect("a file");
            let identity = Identity::of(Some(database.clone()));
            identity.check().expect("the files are intact");
            if replace {
                let new = gone.with_extension("new");
                std::fs::write(&new, "y").expect("a file");
                std::fs::rename(new, gone).expect("replaced");
            } else {
                std::fs::remove_file(gone).expect("removed");
            }
            assert!(identity.has_lost_a_file());
            let message = message(&identity);
            assert!(message.contains(&format!("{gone:?}")), "{message}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn a_changed_inode_number_is_only_accepted_on_macos_fat() {
        for (name, is_fat) in [
            ("msdos", true),
            ("exfat", true),
            ("lifs", true),
            ("apfs", false),
        ] {
            let (_folder, database, wal) = files();
            let identity = Identity::on(&FileSystem::on_macos(name, true), Some(database));
            // Imitate the new number that the log gets when it is truncated or first written.
            let new = wal.with_extension("new");
            std::fs::write(&new, "y").expect("a file");
            std::fs::rename(new, &wal).expect("replaced");
            assert_eq!(identity.check().is_ok(), is_fat, "{name}");
            assert_eq!(identity.has_lost_a_file(), !is_fat, "{name}");
            std::fs::remove_file(wal).expect("removed");
            assert!(message(&identity).contains("removed or replaced"));
        }
    }

    #[tokio::test]
    async fn every_operation_fails_in_a_forked_process() {
        use alkstore::{EnqueueOpts, QueueOpts, Store};
        let engine = crate::SqliteOptions::new().open(":memory:").await;
        let mut engine = engine.expect("it opens");
        let database = std::sync::Arc::get_mut(&mut engine.0).expect("the only handle");
        database.location.identity.fork();
        let store = Store::new(engine);
        let queue = store.queue("q", QueueOpts::default()).expect("a queue");
        for error in [
            queue.enqueue("x", EnqueueOpts::default()).await.map(drop),
            queue.claim_one("w").await.map(drop),
            queue.get_job(1).await.map(drop),
            store.listen("c").await.map(drop),
            store.begin_tx().await.map(drop),
        ] {
            let error = error.expect_err("it is another process");
            let source = std::error::Error::source(&error).map(ToString::to_string);
            assert!(
                source.is_some_and(|said| said.contains("after a fork")),
                "{error:?}"
            );
        }
    }

    #[test]
    #[cfg(windows)]
    fn the_files_are_not_checked_on_windows() {
        let (_folder, database, _wal) = files();
        let identity = Identity::of(Some(database.clone()));
        std::fs::remove_file(database).expect("removed");
        identity.check().expect("nothing is checked");
        identity.check_after_write().expect("nothing is checked");
    }

    #[test]
    fn a_database_in_memory_has_no_files_to_check() {
        Identity::of(None).check().expect("there is no file");
    }
}
