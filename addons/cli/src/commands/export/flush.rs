//! Flushing an export to disk, as far as its file system can.

use std::fs::File;
use std::io;
use std::path::Path;

#[cfg(unix)]
use rustix::io::Errno;

pub(super) fn file(file: &File) -> io::Result<()> {
    let flushed = file.sync_all();
    #[cfg(unix)]
    let flushed = or_plain_fsync(flushed, || rustix::fs::fsync(file));
    match flushed {
        // `ERROR_INVALID_FUNCTION` and `ERROR_NOT_SUPPORTED`: the file system can't flush.
        Err(error) if cfg!(windows) && matches!(error.raw_os_error(), Some(1 | 50)) => Ok(()),
        result => result,
    }
}

/// Makes a new file's name survive a power failure.
pub(super) fn folder_of(path: &Path) -> io::Result<()> {
    if !cfg!(unix) {
        return Ok(());
    }
    match File::open(path.with_file_name(".")) {
        // We may be allowed to write to the folder, but not to read it. Then we can't flush it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        folder => file(&folder?),
    }
}

/// Falls back to `fsync` if the flush is unsupported: on macOS, `sync_all` uses `F_FULLFSYNC`, which SMB
/// shares lack. Other errors aren't retried, because a second flush can succeed even though the data is lost.
#[cfg(unix)]
fn or_plain_fsync(
    flushed: io::Result<()>,
    fsync: impl FnOnce() -> Result<(), Errno>,
) -> io::Result<()> {
    const UNSUPPORTED: [Errno; 5] = [
        Errno::NOTSUP,
        Errno::OPNOTSUPP,
        Errno::INVAL,
        Errno::NOTTY,
        Errno::NOSYS,
    ];
    let is_unsupported = |errno| UNSUPPORTED.contains(&errno);
    match flushed {
        Err(error) if Errno::from_io_error(&error).is_some_and(is_unsupported) => match fsync() {
            // Some file systems can't flush folders, and a few can't flush files.
            Err(errno) if is_unsupported(errno) => Ok(()),
            result => Ok(result?),
        },
        result => result,
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_flush_falls_back_without_hiding_a_real_error() {
        for (first, second, expected) in [
            (Errno::NOTSUP, Ok(()), Ok(())),
            (Errno::INVAL, Err(Errno::INVAL), Ok(())),
            (Errno::NOSYS, Err(Errno::NOSYS), Ok(())),
            (Errno::NOTSUP, Err(Errno::NOSPC), Err(Errno::NOSPC)),
            (Errno::NOSPC, Ok(()), Err(Errno::NOSPC)),
            (Errno::IO, Ok(()), Err(Errno::IO)),
        ] {
            let result = or_plain_fsync(Err(first.into()), || second);
            let result = result.map_err(|error| Errno::from_io_error(&error).unwrap());
            assert_eq!(result, expected, "{first}, then {second:?}");
        }
    }
}
