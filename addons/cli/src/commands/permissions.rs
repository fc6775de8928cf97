//! Keeping copies and exports of a database private.

use std::fs::File;
use std::io;
use std::path::Path;

/// Creates a file that must not exist yet. On Unix, only its owner can read it.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create_new(true).open(path)
}

/// Removes the permissions of a new SQLite database that the source file doesn't grant. A copy of
/// a Postgres database, which has no such file, is for its owner only.
#[cfg(unix)]
pub(super) fn restrict(copy: &Path, source: Option<&Path>) -> io::Result<()> {
    use std::fs::{Permissions, metadata, set_permissions};
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    const OWNER: u32 = 0o700;
    let source = source.map(metadata).transpose()?;
    // If `copy` is a link, SQLite puts the other files beside its target.
    let copy = copy.canonicalize().unwrap_or_else(|_| copy.to_owned());
    for suffix in ["", "-wal", "-shm"] {
        let mut path = copy.as_os_str().to_owned();
        path.push(suffix);
        // A database in memory has no files.
        let Ok(file) = metadata(&path) else { continue };
        let allowed = match &source {
            Some(source) if source.gid() == file.gid() => source.mode(),
            // To the source, the members of the copy's group are just other users.
            Some(source) => (source.mode() & 0o007) * 0o011,
            None => 0,
        };
        let mode = file.mode() & (OWNER | allowed) & 0o777;
        if mode != file.mode() & 0o777 {
            set_permissions(&path, Permissions::from_mode(mode))?;
        }
    }
    Ok(())
}

/// On Windows, a new file has the permissions of its folder.
#[cfg(not(unix))]
#[allow(clippy::unnecessary_wraps, reason = "it can fail on Unix")]
pub(super) fn restrict(_: &Path, _: Option<&Path>) -> io::Result<()> {
    Ok(())
}
