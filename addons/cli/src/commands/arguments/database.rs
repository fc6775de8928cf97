//! Arguments for the commands that migrate, copy or import a whole database.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::durations::parse_delay;

/// Arguments for `migrate`.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// Print the SQL for all migrations without connecting; the URL selects the engine
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) print: bool,
    /// With --print: print the current schema for a new database as one script
    #[arg(long, requires = "print")]
    pub(crate) current: bool,
    /// Only check whether the schema is up to date
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// How long to wait for other transactions, such as 5m. On Postgres, this also covers the schema
    /// changes, and starts again whenever a migration commits [default: 30s on Postgres, 5s on
    /// SQLite]
    #[arg(long, value_name = "TIME", value_parser = parse_delay, conflicts_with = "print")]
    pub(crate) timeout: Option<Duration>,
}

/// Arguments for `copy`.
#[derive(Debug, Args)]
pub(crate) struct Copy {
    /// URL or path of the source database
    pub(crate) from: String,
    /// URL or path of the target database; a missing SQLite file is created
    pub(crate) to: String,
    /// Keep copying new events until you type `switch`, then pause the source queues and finish
    #[arg(long)]
    pub(crate) follow: bool,
}

/// Arguments for `export`.
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Write to this new file instead of stdout
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
}

/// Arguments for `import`.
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// Read this file instead of stdin
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// Name for this import; reuse it to resume after an interruption
    #[arg(long, default_value = "export")]
    pub(crate) name: String,
    /// Maximum length of a line; 520 MiB by default
    #[arg(long, value_name = "BYTES")]
    pub(crate) max_line_bytes: Option<usize>,
}
