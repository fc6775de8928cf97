//! The peers: packages in the folders beside this one, each with its own dependencies.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;

use crate::case::Case;
use crate::{Result, cargo};

/// The database that a library runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Engine {
    Sqlite,
    Postgres,
}

impl Engine {
    pub(crate) const ALL: &[Self] = &[Self::Sqlite, Self::Postgres];

    /// Name on the command line and in results.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sqlite => "sqlite",
            Self::Postgres => "postgres",
        }
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The package of a peer.
#[derive(Debug)]
pub(crate) struct Package {
    /// Name of the folder.
    pub(crate) name: &'static str,
    engines: &'static [Engine],
}

impl Package {
    pub(crate) fn runs_on(&self, engine: Engine) -> bool {
        self.engines.contains(&engine)
    }
}

/// All packages. `ours` comes first, because the others are compared with it.
pub(crate) const PACKAGES: &[Package] = &[
    Package {
        name: "ours",
        engines: Engine::ALL,
    },
    Package {
        name: "honker",
        engines: &[Engine::Sqlite],
    },
    Package {
        name: "effectum",
        engines: &[Engine::Sqlite],
    },
    Package {
        name: "raw",
        engines: Engine::ALL,
    },
    Package {
        name: "pgmq",
        engines: &[Engine::Postgres],
    },
    Package {
        name: "published",
        engines: Engine::ALL,
    },
    Package {
        name: "apalis",
        engines: Engine::ALL,
    },
    Package {
        name: "riverqueue",
        engines: Engine::ALL,
    },
    Package {
        name: "underway",
        engines: &[Engine::Postgres],
    },
    Package {
        name: "graphile_worker",
        engines: &[Engine::Postgres],
    },
    Package {
        name: "sqlxmq",
        engines: &[Engine::Postgres],
    },
];

/// A built peer.
#[derive(Debug)]
pub(crate) struct Peer {
    binary: PathBuf,
    /// Supported workloads, and `full` if the peer supports full durability.
    workloads: Vec<(Engine, String)>,
}

impl Peer {
    /// Builds a package and reads the list of supported workloads.
    pub(crate) fn build(folder: &Path, package: &'static Package) -> Result<Self> {
        let binary = cargo::build(&folder.join(package.name), &["--locked"])?;
        let mut workloads = Vec::new();
        for &engine in package.engines {
            let arguments = ["workloads", engine.name()];
            let output = Command::new(&binary).args(arguments).output()?;
            let listed = String::from_utf8(output.stdout)?;
            // An empty list would silently drop the library from the results.
            if !output.status.success() || listed.is_empty() {
                let stderr = String::from_utf8_lossy(&output.stderr);
                let (name, status, reason) = (package.name, output.status, stderr.trim());
                return Err(format!("{name} lists no workloads ({status}) {reason}").into());
            }
            workloads.extend(listed.lines().map(|line| (engine, line.to_owned())));
        }
        Ok(Self { binary, workloads })
    }

    /// Returns `true` if the peer supports the workload and the durability of a case.
    pub(crate) fn supports(&self, engine: Engine, case: &Case) -> bool {
        let is_listed = |name| {
            let mut listed = self.workloads.iter();
            listed.any(|(on, workload)| *on == engine && workload == name)
        };
        let needs_full = case.full && engine == Engine::Sqlite;
        is_listed(case.workload) && (!needs_full || is_listed("full"))
    }

    /// Creates a command that runs the binary.
    pub(crate) fn command(&self) -> Command {
        Command::new(&self.binary)
    }
}
