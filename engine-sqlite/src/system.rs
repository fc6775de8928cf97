//! What the operating system can tell us about a database's files, and creating them.
//!
//! Nothing here opens a database file in the ordinary way, because on Unix closing the descriptor
//! would drop SQLite's locks. See `docs/decisions/sqlite.md`.

mod create;
mod file_system;

use std::path::Path;
use std::{fs, io};

pub use self::create::__open_beside;
pub(crate) use self::create::create_database;
pub(crate) use self::file_system::{FileSystem, Sharing};

/// A file's device and inode numbers. They are only available on Unix.
pub(crate) type FileId = (u64, u64);

#[cfg(unix)]
pub(crate) fn file_id(metadata: &fs::Metadata) -> FileId {
    use std::os::unix::fs::MetadataExt as _;
    (metadata.dev(), metadata.ino())
}

#[cfg(not(unix))]
pub(crate) fn file_id(_: &fs::Metadata) -> FileId {
    (0, 0)
}

/// An `O_PATH` descriptor, which only Linux has. Unlike other descriptors, closing it doesn't drop
/// SQLite's locks.
#[derive(Debug)]
pub(crate) struct PathHandle(fs::File);

impl PathHandle {
    #[cfg(target_os = "linux")]
    pub(crate) fn open(path: &Path) -> Option<Self> {
        use std::os::unix::fs::OpenOptionsExt as _;
        let mut options = fs::File::options();
        let file = options.read(true).custom_flags(libc::O_PATH).open(path);
        file.ok().map(Self)
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn open(_: &Path) -> Option<Self> {
        None
    }

    /// Returns whether the file still has a hard link. This costs a third as much as calling `stat`
    /// on the path.
    pub(crate) fn is_linked(&self) -> bool {
        #[cfg(unix)]
        let is_linked = |file| std::os::unix::fs::MetadataExt::nlink(&file) > 0;
        #[cfg(not(unix))]
        let is_linked = |_| false;
        self.0.metadata().is_ok_and(is_linked)
    }
}

/// Returns whether a file is mounted by itself. Only Linux 5.8 and later can tell.
#[cfg(target_os = "linux")]
pub(crate) fn is_mount_point(file: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
    let found = statx(CWD, file, AtFlags::empty(), StatxFlags::empty());
    file.is_file() && found.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn is_mount_point(_: &Path) -> bool {
    false
}

/// Returns whether the process or the system has run out of file descriptors.
pub(crate) fn has_no_file_handles() -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    let is_exhausted = |error: io::Error| matches!(error.raw_os_error(), Some(ENFILE | EMFILE));
    cfg!(unix) && fs::File::open("/").is_err_and(is_exhausted)
}
