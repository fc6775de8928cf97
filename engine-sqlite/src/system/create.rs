//! Creating a database and the files beside it, without opening them to other users.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Creates an empty database that only its owner can use, unless the file exists, and calls `open`. SQLite
/// would make it readable for everyone, and gives its log the database's mode.
///
/// Another thread may open and lock the database as soon as it has its name, and closing our descriptor
/// would drop those locks. So we close the file under another name, and then link it, which never
/// replaces a file.
///
/// If that fails, as on a file system without links, SQLite creates the file or reports the problem, and
/// we set the mode by path afterwards. On Windows, a new file has the permissions of its folder.
pub(crate) fn create_database<T>(path: &Path, open: impl FnOnce() -> T) -> T {
    create_by(|draft| fs::hard_link(draft, path), path, open)
}

fn create_by<T>(
    link: impl FnOnce(&Path) -> io::Result<()>,
    path: &Path,
    open: impl FnOnce() -> T,
) -> T {
    if cfg!(not(unix)) || path.symlink_metadata().is_ok() {
        return open();
    }
    let draft = path.with_file_name(format!(".alkstore-{:016x}", fastrand::u64(..)));
    if create_private(&draft).map(drop).is_ok() {
        link(&draft).ok();
        fs::remove_file(&draft).ok();
    }
    let is_left_to_sqlite = path.symlink_metadata().is_err();
    let opened = open();
    if is_left_to_sqlite {
        make_private(path);
    }
    opened
}

/// Best effort, because some file systems have no modes.
#[cfg(unix)]
fn make_private(path: &Path) {
    use std::os::unix::fs::PermissionsExt as _;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).ok();
}

#[cfg(not(unix))]
fn make_private(_: &Path) {}

/// Opens a lock or marker file of `database`. A new one gets the database's mode, and its owner if this
/// process may set that, so that everyone who can use the database can open it. Not part of the stable API.
#[doc(hidden)]
pub fn __open_beside(database: &Path, path: &Path) -> io::Result<File> {
    let file = match create_private(path) {
        Ok(file) => file,
        // NFS needs write access for an exclusive lock. Elsewhere reading is enough, and may be all that
        // another user's file allows.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let writable = File::options().read(true).write(true).open(path);
            return writable.or_else(|_| File::open(path));
        }
        Err(error) => return Err(error),
    };
    if let Ok(database) = fs::metadata(database) {
        copy_access(&database, &file);
    }
    Ok(file)
}

fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create_new(true).open(path)
}

/// Best effort: only root can give a file away, and some file systems have no modes.
#[cfg(unix)]
fn copy_access(from: &fs::Metadata, to: &File) {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
    fchown(to, None, Some(from.gid())).ok();
    to.set_permissions(fs::Permissions::from_mode(from.mode() & 0o666))
        .ok();
    fchown(to, Some(from.uid()), None).ok();
}

#[cfg(not(unix))]
fn copy_access(_: &fs::Metadata, _: &File) {}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_database_is_private_on_a_file_system_without_links() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("app.db");
        let open = || {
            fs::write(&path, "")?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
        };
        create_by(|_| Err(io::ErrorKind::Unsupported.into()), &path, open)?;
        assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600);
        assert_eq!(folder.path().read_dir()?.count(), 1);
        Ok(())
    }
}
