//! Databases for the tests, with one entry of each kind.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Once;

use alkstore::{BoxedStore, Drivers};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use tempfile::TempDir;

/// The entries of a seeded database, as `alkstore export` writes them.
pub(crate) const SEED: &str = include_str!("seed.jsonl");

/// Returns the shared Postgres server, with `fsync` on so that `doctor` has nothing to say about it.
pub(crate) fn server() -> &'static PostgresServer {
    static DURABLE: Once = Once::new();
    let server = PostgresServer::shared();
    DURABLE.call_once(|| {
        if server.is_own() {
            server.sql("postgres", "ALTER SYSTEM SET fsync = on");
            server.sql("postgres", "SELECT pg_reload_conf()");
        }
    });
    server
}

/// A database of either engine.
pub(crate) enum Target {
    Sqlite(TempDir),
    Postgres(Database<'static>),
}

impl Target {
    pub(crate) fn sqlite() -> Self {
        Self::Sqlite(tempfile::tempdir().expect("a folder"))
    }

    pub(crate) fn postgres() -> Self {
        Self::Postgres(server().create_database())
    }

    pub(crate) fn url(&self) -> String {
        match self {
            Self::Sqlite(folder) => path(folder.path()),
            Self::Postgres(database) => database.url(),
        }
    }

    pub(crate) async fn open(&self) -> BoxedStore {
        let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
        drivers.open(&self.url()).await.expect("the database opens")
    }

    /// Imports the seed.
    pub(crate) fn seed(self) -> Self {
        let imported = run(&self.url(), &["import"], SEED);
        assert!(imported.status.success(), "{imported:?}");
        self
    }

    /// Runs the command on this database, and returns its output. It must succeed.
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        let output = run(&self.url(), arguments, "");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).expect("the output is UTF-8")
    }
}

fn path(folder: &Path) -> String {
    folder.join("app.db").display().to_string()
}

/// Runs the command with an input.
pub(crate) fn run(url: &str, arguments: &[&str], input: impl AsRef<[u8]>) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    let command = command
        .args(arguments)
        .env("ALKSTORE_URL", url)
        .stdin(Stdio::piped());
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.expect("the command starts");
    let mut stdin = child.stdin.take().expect("an input");
    // A command that fails early does not read all of it.
    std::io::Write::write_all(&mut stdin, input.as_ref()).ok();
    drop(stdin);
    child.wait_with_output().expect("the command ends")
}

/// Removes the database from the printed commands in `text`, because each run has another one.
pub(crate) fn without_urls(text: &str) -> String {
    let words = text.split(' ').filter(|word| !word.starts_with("--url="));
    Vec::from_iter(words).join(" ")
}

/// Runs a command line, and checks its status and a part of its output. Returns the output with single spaces,
/// and [`without_urls`].
#[track_caller]
pub(crate) fn check(target: &Target, line: &str, status: i32, expected: &str) -> String {
    let output = run(&target.url(), &Vec::from_iter(line.split(' ')), "");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    let text = without_urls(&Vec::from_iter(text.split_whitespace()).join(" "));
    assert_eq!(
        output.status.code(),
        Some(status),
        "{line} on {}: {text}",
        target.url()
    );
    assert!(
        text.contains(expected),
        "{line} on {}: {text}",
        target.url()
    );
    text
}

/// Runs a command line with `--json` and parses its output.
pub(crate) fn json(target: &Target, line: &str) -> serde_json::Value {
    let output = run(
        &target.url(),
        &Vec::from_iter(line.split(' ').chain(["--json"])),
        "",
    );
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {output:?}"))
}
