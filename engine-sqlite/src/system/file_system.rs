//! Recognizing file systems that are unsafe for WAL mode, or need a workaround.

use std::path::Path;

/// What we need to know about the file system that holds a database. The default describes an
/// ordinary local one, and is also used if the system doesn't tell us.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FileSystem {
    pub(crate) sharing: Sharing,
    /// A file's inode number can change while the file stays in place.
    pub(crate) has_unstable_inodes: bool,
}

/// Whether other hosts can reach a file system. WAL mode's locks and shared memory don't work across hosts.
/// The text is the file system's type.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum Sharing {
    #[default]
    Local,
    Network(String),
    /// FUSE, or a virtual machine's share of its host's disk, as in Docker Desktop. These are often safe.
    Unknown(String),
}

impl Sharing {
    /// Classifies a file system by its type, if it isn't known to be local.
    fn of(kind: Option<&str>) -> Self {
        let Some(kind) = kind else {
            return Self::Local;
        };
        let lowercase = kind.to_ascii_lowercase();
        if ["fuse", "9p", "virtio"]
            .iter()
            .any(|name| lowercase.contains(name))
        {
            Self::Unknown(kind.to_owned())
        } else {
            Self::Network(kind.to_owned())
        }
    }
}

impl FileSystem {
    /// Describes the file system of the file at an absolute path.
    #[cfg(not(any(windows, target_os = "macos")))]
    pub(crate) fn of(path: &Path) -> Self {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        Self {
            sharing: Sharing::of(network_file_system(&mounts, path)),
            ..Self::default()
        }
    }

    /// Describes the file system of the file at an absolute path.
    #[cfg(windows)]
    pub(crate) fn of(path: &Path) -> Self {
        use std::path::{Component, Prefix};
        let kind = |path: &Path| {
            let Some(Component::Prefix(prefix)) = path.components().next() else {
                return None;
            };
            let (Prefix::UNC(server, _) | Prefix::VerbatimUNC(server, _)) = prefix.kind() else {
                return None;
            };
            let is_wsl = ["wsl$", "wsl.localhost"]
                .iter()
                .any(|name| server.eq_ignore_ascii_case(name));
            Some(if is_wsl { "9p" } else { "a Windows share" })
        };
        // The canonical path of a file on a mapped drive names the share.
        let kind = kind(path).or_else(|| kind(&path.canonicalize().ok()?));
        Self {
            sharing: Sharing::of(kind),
            ..Self::default()
        }
    }

    /// Describes the file system of the file at an absolute path.
    #[cfg(target_os = "macos")]
    #[allow(unsafe_code, reason = "std has no `statfs`")]
    pub(crate) fn of(path: &Path) -> Self {
        use std::os::unix::ffi::OsStrExt as _;
        let Ok(path) = std::ffi::CString::new(path.as_os_str().as_bytes()) else {
            return Self::default();
        };
        // SAFETY: the struct consists of integers, for which zero is valid.
        let mut info: libc::statfs = unsafe { std::mem::zeroed() };
        // SAFETY: `path` is a C string, and both it and `info` outlive the call.
        if unsafe { libc::statfs(path.as_ptr(), &raw mut info) } != 0 {
            return Self::default();
        }
        let name = info.f_fstypename.map(i8::cast_unsigned);
        let name = std::ffi::CStr::from_bytes_until_nul(&name).unwrap_or_default();
        let is_local = info.f_flags & libc::MNT_LOCAL.cast_unsigned() != 0;
        Self::on_macos(&name.to_string_lossy(), is_local)
    }

    /// Interprets the type name and the `MNT_LOCAL` flag that macOS's `statfs` reports.
    #[cfg(any(test, target_os = "macos"))]
    pub(crate) fn on_macos(name: &str, is_local: bool) -> Self {
        Self {
            // macFUSE can mark a mount as local.
            sharing: Sharing::of((!is_local || name.contains("fuse")).then_some(name)),
            // On FAT and exFAT, an empty file's inode number changes with its first byte. macOS 13
            // reports both as `lifs`.
            has_unstable_inodes: matches!(name, "msdos" | "exfat" | "lifs"),
        }
    }
}

/// Returns the file system type if `path` is on a network or FUSE mount. `mounts` is the content of
/// Linux's `/proc/self/mountinfo`.
#[cfg(any(test, not(any(windows, target_os = "macos"))))]
fn network_file_system<'m>(mounts: &'m str, path: &Path) -> Option<&'m str> {
    const NETWORK: [&str; 20] = [
        "nfs",
        "nfs4",
        "cifs",
        "smb3",
        "smbfs",
        "9p",
        "virtiofs",
        "afs",
        "ceph",
        "lustre",
        "gpfs",
        "beegfs",
        "panfs",
        "pvfs2",
        "wekafs",
        "gfs2",
        "ocfs2",
        "glusterfs",
        "ncpfs",
        "fuse",
    ];
    let mount = |line: &'m str| {
        let (before, after) = line.split_once(" - ")?;
        let point = before.split(' ').nth(4)?;
        let kind = after.split(' ').next()?;
        // A space in a name is written as an octal number.
        let point = point.replace("\\040", " ");
        path.starts_with(&point).then_some((point.len(), kind))
    };
    // The last mount on a mount point hides earlier ones, and `max_by_key` returns the last tie.
    let (_, kind) = mounts
        .lines()
        .filter_map(mount)
        .max_by_key(|(len, _)| *len)?;
    (NETWORK.contains(&kind) || kind.starts_with("fuse.")).then_some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
30 22 0:40 / /srv rw,relatime - nfs4 server:/srv rw,vers=4.2
31 30 8:2 / /srv/local rw - xfs /dev/sdb1 rw
32 22 0:41 / /mnt/my\\040share rw shared:2 master:1 - fuse.sshfs host:/ rw
33 22 8:3 / /usb rw - fuseblk /dev/sdc1 rw
34 22 8:4 / /over rw - ext4 /dev/sdd1 rw
35 34 0:42 / /over rw - cifs //host/share rw
36 22 0:43 / /gpfs rw - gpfs scale rw
37 22 0:44 / /scratch rw - beegfs beegfs_nodev rw
";

    #[test]
    fn the_innermost_mount_determines_the_file_system() {
        for (path, kind) in [
            ("/var/app.db", None),
            ("/srv/app.db", Some("nfs4")),
            ("/srvother/app.db", None),
            ("/srv/local/app.db", None),
            ("/mnt/my share/app.db", Some("fuse.sshfs")),
            ("/usb/app.db", None),
            ("/over/app.db", Some("cifs")),
            ("/gpfs/app.db", Some("gpfs")),
            ("/scratch/app.db", Some("beegfs")),
        ] {
            assert_eq!(network_file_system(MOUNTS, Path::new(path)), kind, "{path}");
        }
        assert_eq!(network_file_system("nonsense", Path::new("/app.db")), None);
    }

    #[test]
    fn macos_mounts_are_classified_by_their_type_and_flag() {
        for (name, is_local, sharing) in [
            ("apfs", true, Sharing::Local),
            ("exfat", true, Sharing::Local),
            ("smbfs", false, Sharing::Network("smbfs".into())),
            ("nfs", false, Sharing::Network("nfs".into())),
            ("macfuse", true, Sharing::Unknown("macfuse".into())),
            (
                "AppleVirtIOFS",
                false,
                Sharing::Unknown("AppleVirtIOFS".into()),
            ),
        ] {
            assert_eq!(FileSystem::on_macos(name, is_local).sharing, sharing);
        }
    }
}
