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

    /// Returns the id of the mount through which the file was opened.
    #[cfg(target_os = "linux")]
    fn mount_id(&self) -> Option<u64> {
        use std::os::fd::AsRawFd as _;
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", self.0.as_raw_fd())).ok()?;
        let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
        id.trim().parse().ok()
    }

    #[cfg(not(target_os = "linux"))]
    fn mount_id(&self) -> Option<u64> {
        None
    }
}

/// Returns whether a file is on another mount than its folder, if that is known.
///
/// Device numbers can't tell: a bind mount may keep the number, and on an overlay it can differ
/// without a mount. The mount table can't easily either, because it also lists hidden mounts.
pub(crate) fn is_mount_point(file: &Path) -> Option<bool> {
    let mount_id = |path: &Path| PathHandle::open(path)?.mount_id();
    Some(file.is_file() && mount_id(file)? != mount_id(file.parent()?)?)
}

/// Returns whether the process or the system has run out of file descriptors.
pub(crate) fn has_no_file_handles() -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    let is_exhausted = |error: io::Error| matches!(error.raw_os_error(), Some(ENFILE | EMFILE));
    cfg!(unix) && fs::File::open("/").is_err_and(is_exhausted)
}

/// Fails unless this process can write `path`. Unlike a look at the mode, this also considers ACLs,
/// capabilities and read-only mounts.
#[cfg(any(target_os = "linux", target_os = "macos"))]
#[allow(unsafe_code, reason = "std can only test access by opening the file")]
pub(crate) fn check_access(path: &Path) -> io::Result<()> {
    use std::os::unix::ffi::OsStrExt as _;
    let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: `path` is a C string that outlives the call.
    match unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), libc::W_OK, libc::AT_EACCESS) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Fails if `path` is marked as read-only. Windows ignores that attribute on a folder.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub(crate) fn check_access(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    if metadata.permissions().readonly() && (metadata.is_file() || cfg!(unix)) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(())
}
