//! Creating a database and the files beside it, without opening them to other users.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Creates an empty database that only its owner can use, unless the file exists. SQLite would make it
/// readable for everyone, and gives its log the database's mode.
///
/// Another thread may open and lock the database as soon as it has its name, and closing our descriptor
/// would drop those locks. So we close the file under another name, and then link it, which never
/// replaces a file.
///
/// After a failure, SQLite creates the file or reports the problem. File systems without links, such as
/// FAT, have no modes either. On Windows, a new file has the permissions of its folder.
pub(crate) fn create_database(path: &Path) {
    if cfg!(not(unix)) || path.symlink_metadata().is_ok() {
        return;
    }
    let draft = path.with_file_name(format!(".alkstore-{:016x}", fastrand::u64(..)));
    if create_private(&draft).map(drop).is_ok() {
        fs::hard_link(&draft, path).ok();
        fs::remove_file(&draft).ok();
    }
}

/// Opens a lock or marker file of `database`. A new one gets the database's mode, and its owner if this
/// process may set that, so that everyone who can use the database can open it. Not part of the stable API.
#[doc(hidden)]
pub fn __open_beside(database: &Path, path: &Path) -> io::Result<File> {
    let file = match create_private(path) {
        Ok(file) => file,
        // Another user may have created the file, and reading is enough to lock it.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return File::open(path),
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
