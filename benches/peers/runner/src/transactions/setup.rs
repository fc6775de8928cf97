//! The set-ups, and a new database in each of them.

use std::fmt;

use alkstore_test_postgres::{Database, PostgresServer, ServerOptions};
use clap::ValueEnum;
use peer_disk::Disk;
use tempfile::TempDir;

use super::proxy;
use crate::Result;
use crate::peers::Engine;

/// Analyzes the tables with a backlog. Statistics of an empty table would mislead the planner.
const ANALYZE: &str = "DO $$ DECLARE t regclass; BEGIN
    FOR t IN SELECT relid FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 100000 LOOP
        EXECUTE format('ANALYZE %s', t);
    END LOOP; END $$";

/// An engine with its environment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Setup {
    /// A SQLite file on the machine's own disk.
    Sqlite,
    /// SQLite on a simulated disk with slow flushes.
    Slow,
    /// SQLite on a simulated disk with fast flushes.
    Fast,
    /// Postgres on the same machine.
    Local,
    /// Postgres with slower round trips and commits.
    Hosted,
}

impl Setup {
    pub(crate) fn engine(self) -> Engine {
        match self {
            Self::Sqlite | Self::Slow | Self::Fast => Engine::Sqlite,
            Self::Local | Self::Hosted => Engine::Postgres,
        }
    }

    pub(super) fn disk(self) -> Disk {
        match self {
            Self::Slow => Disk::Slow,
            Self::Fast => Disk::Fast,
            Self::Sqlite | Self::Local | Self::Hosted => Disk::Real,
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sqlite => "SQLite",
            Self::Slow => "SQLite, slow disk",
            Self::Fast => "SQLite, fast disk",
            Self::Local => "Postgres, local",
            Self::Hosted => "Postgres, hosted",
        })
    }
}

/// The source of new databases: the server and the port of its proxy.
pub(super) struct Databases(Option<(PostgresServer, u16)>);

/// A database that is deleted when it is dropped.
pub(super) enum Store<'s> {
    Sqlite(TempDir),
    /// A database, with the port of the proxy if it is hosted.
    Postgres(Option<u16>, Database<'s>),
}

impl Databases {
    /// Starts a server if a set-up needs one.
    pub(super) fn start(setups: &[Setup]) -> Result<Self> {
        if setups.iter().all(|setup| setup.engine() == Engine::Sqlite) {
            return Ok(Self(None));
        }
        let server = PostgresServer::start(&ServerOptions::new().durable(true));
        let port = proxy::start(server.address().1)?;
        Ok(Self(Some((server, port))))
    }

    pub(super) fn server(&self) -> Option<&PostgresServer> {
        self.0.as_ref().map(|(server, _)| server)
    }

    pub(super) fn create(&self, setup: Setup) -> Result<Store<'_>> {
        if setup.engine() == Engine::Sqlite {
            return Ok(Store::Sqlite(tempfile::tempdir()?));
        }
        let (server, port) = self.0.as_ref().ok_or("there is no server")?;
        let proxy = (setup == Setup::Hosted).then_some(*port);
        Ok(Store::Postgres(proxy, server.create_database()))
    }
}

impl Store<'_> {
    /// Returns the path or URL without the proxy, for work that is not measured.
    pub(super) fn direct(&self) -> String {
        match self {
            Self::Sqlite(folder) => folder.path().join("peer.db").display().to_string(),
            Self::Postgres(_, database) => database.url(),
        }
    }

    /// Applies the set-up to a prepared database, and returns the path or URL to measure.
    pub(super) fn configure(&self) -> Result<String> {
        if let Self::Postgres(proxy, database) = self {
            database.try_sql(ANALYZE)?;
            if let Some(port) = proxy {
                let name = database.name();
                database.try_sql(&format!(
                    "ALTER DATABASE {name} SET commit_delay = 2000;
                     ALTER DATABASE {name} SET commit_siblings = 0"
                ))?;
                return Ok(format!("postgres://postgres@127.0.0.1:{port}/{name}"));
            }
        }
        Ok(self.direct())
    }
}
