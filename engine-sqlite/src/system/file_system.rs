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
    #[cfg(target_os = "linux")]
    pub(crate) fn of(path: &Path) -> Self {
        let magic = rustix::fs::statfs(path).map(|info| i128::from(info.f_type) & 0xffff_ffff);
        #[cfg(test)]
        let magic = tests::stand_in(path).map_or(magic, Ok);
        let shared = SHARED.iter().find(|(known, _)| magic == Ok(*known));
        Self {
            sharing: Sharing::of(shared.map(|(_, kind)| *kind)),
            ..Self::default()
        }
    }

    #[cfg(not(any(windows, target_os = "macos", target_os = "linux")))]
    pub(crate) fn of(_: &Path) -> Self {
        Self {
            sharing: Sharing::of(None),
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
    pub(crate) fn of(path: &Path) -> Self {
        let Ok(info) = rustix::fs::statfs(path) else {
            return Self::default();
        };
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

/// The types that Linux's `statfs` reports for file systems that other hosts can reach. virtiofs reports FUSE's.
#[cfg(target_os = "linux")]
const SHARED: [(i128, &str); 18] = [
    (0x6969, "nfs"),
    (0xff53_4d42, "cifs"),
    (0xfe53_4d42, "smb3"),
    (0x517b, "smbfs"),
    (0x0102_1997, "9p"),
    (0x6573_5546, "fuse"),
    (0x5346_414f, "afs"),
    (0x6b41_4653, "afs"),
    (0x00c3_6400, "ceph"),
    (0x0bd0_0bd0, "lustre"),
    (0x4750_4653, "gpfs"),
    (0x1983_0326, "beegfs"),
    (0xaad7_aaea, "panfs"),
    (0x2003_0528, "pvfs2"),
    (0x1803_1977, "wekafs"),
    (0x0116_1970, "gfs2"),
    (0x7461_636f, "ocfs2"),
    (0x564c, "ncpfs"),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests can't mount a share, so a file in the folder says what its type is.
    #[cfg(target_os = "linux")]
    pub(super) fn stand_in(folder: &Path) -> Option<i128> {
        std::fs::read_to_string(folder.join("type"))
            .ok()?
            .parse()
            .ok()
    }

    #[cfg(target_os = "linux")]
    #[rstest::rstest]
    #[case::nfs(libc::NFS_SUPER_MAGIC, true)]
    #[case::smb(libc::SMB_SUPER_MAGIC, true)]
    #[case::fuse(libc::FUSE_SUPER_MAGIC, false)]
    #[case::ext4(libc::EXT4_SUPER_MAGIC, false)]
    #[tokio::test]
    async fn a_network_file_system_is_refused_unless_one_host_uses_it(
        #[case] magic: impl std::fmt::Display,
        #[case] is_network: bool,
    ) {
        let [share, local] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        std::fs::write(share.path().join("type"), magic.to_string()).expect("a file");
        let (database, link) = (share.path().join("app.db"), local.path().join("link.db"));
        std::os::unix::fs::symlink(&database, &link).expect("a link");
        let options = crate::SqliteOptions::new;
        for path in [&database, &link] {
            let url = format!("sqlite:{}?mode=rwc", path.display());
            let pool = sqlx::SqlitePool::connect_lazy(&url).expect("a pool");
            for opened in [options().open(&url).await, options().over_pool(pool).await] {
                let error = opened.err().map(|error| format!("{error:#}"));
                assert_eq!(
                    error.as_ref().map(|text| text.contains("single_host")),
                    is_network.then_some(true),
                    "{error:?}"
                );
            }
        }
        assert_eq!(database.exists(), !is_network);

        let url = format!("sqlite:{}?mode=rwc", database.display());
        options()
            .single_host(true)
            .open(&url)
            .await
            .expect("it opens");
        options()
            .open(&(url + "&single_host=true"))
            .await
            .expect("it opens");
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
