//! The programs of a Postgres installation.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Variable with the folder of the binaries. It precedes all others.
pub(super) const FOLDER_VARIABLE: &str = "ALKSTORE_TEST_POSTGRES_BIN";

/// The folder of the programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Binaries(PathBuf);

impl Binaries {
    /// Finds the binaries. The error says what to install.
    pub(super) fn find() -> Result<Self, String> {
        let complete = |folder: &PathBuf| {
            ["initdb", "postgres"]
                .iter()
                .all(|name| folder.join(name).is_file())
        };
        if let Some(chosen) = std::env::var_os(FOLDER_VARIABLE) {
            let chosen = PathBuf::from(chosen);
            return if complete(&chosen) {
                Ok(Self(chosen))
            } else {
                let shown = chosen.display();
                Err(format!(
                    "{FOLDER_VARIABLE} is {shown}, which has no initdb and postgres"
                ))
            };
        }
        candidates()
            .into_iter()
            .find(complete)
            .map(Self)
            .ok_or_else(|| {
                "no Postgres server is installed: run `apt-get install -y postgresql`, or add the \
             folder of initdb and postgres to PATH"
                    .to_owned()
            })
    }

    /// Returns the major version, or 0 if it is unknown.
    pub(super) fn version(&self) -> u32 {
        let said = self.command(&[], "postgres").arg("--version").output();
        let said = said.map(|said| said.stdout).unwrap_or_default();
        let said = String::from_utf8_lossy(&said);
        let number = said
            .split(|c: char| !c.is_ascii_digit())
            .find(|part| !part.is_empty());
        number.and_then(|number| number.parse().ok()).unwrap_or(0)
    }

    /// Creates a command without the user's environment, which could change the server's settings.
    /// `wrapper`, which may be empty, is put in front of the command line.
    pub(super) fn command(&self, wrapper: &[&str], name: &str) -> Command {
        let mut words = Vec::from_iter(wrapper.iter().map(OsString::from));
        words.push(self.0.join(name).into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command.env_clear().env("LC_ALL", "C").stdin(Stdio::null());
        if let Some(path) = std::env::var_os("PATH") {
            command.env("PATH", path);
        }
        command
    }
}

/// Returns the folders to search, in order.
fn candidates() -> Vec<PathBuf> {
    let mut folders: Vec<PathBuf> = Vec::new();
    if let Some(path) = std::env::var_os("PATH") {
        folders.extend(std::env::split_paths(&path));
    }
    // Debian installs each version outside of `PATH`. The newest is preferred.
    let mut versions: Vec<_> = std::fs::read_dir("/usr/lib/postgresql")
        .map(|versions| {
            versions
                .flatten()
                .map(|version| version.path().join("bin"))
                .collect()
        })
        .unwrap_or_default();
    versions.sort_by_key(|folder| std::cmp::Reverse(version_of(folder)));
    folders.extend(versions);
    if let Ok(said) = Command::new("pg_config").arg("--bindir").output() {
        folders.push(PathBuf::from(String::from_utf8_lossy(&said.stdout).trim()));
    }
    folders
}

/// Returns the version in a folder like `/usr/lib/postgresql/15/bin`.
fn version_of(folder: &Path) -> u32 {
    let version = folder
        .parent()
        .and_then(Path::file_name)
        .and_then(|name| name.to_str());
    version
        .and_then(|version| version.parse().ok())
        .unwrap_or(0)
}
