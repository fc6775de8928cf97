//! Tests of the Postgres server: its locale, its connection limit and the environment that it starts in.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::{self, sleep};
use std::time::Duration;

use alkstore_test::TestDb;
use alkstore_test_postgres::{PostgresServer, ServerOptions};

use super::run;

const URL: &str = "ALKSTORE_TEST_POSTGRES_URL";
const BIN: &str = "ALKSTORE_TEST_POSTGRES_BIN";

/// The other tests run these in a child process.
mod samples {
    use super::*;

    fn database_name(db: &TestDb) -> &str {
        db.url()
            .rsplit('/')
            .next()
            .unwrap()
            .split('?')
            .next()
            .unwrap()
    }

    fn sorted_names(db: &TestDb) -> String {
        let sql = "SELECT string_agg(lower(name), ' ' ORDER BY name)
                   FROM unnest(ARRAY['Zoe', 'Émile', 'adam']) AS name";
        PostgresServer::shared().sql(database_name(db), sql)
    }

    #[alkstore_test::test(engines(postgres))]
    #[ignore = "another test runs it"]
    async fn ping(db: TestDb) {
        db.store().ping().await.unwrap();
    }

    #[alkstore_test::test(engines(postgres))]
    #[ignore = "another test runs it"]
    async fn locale_default(db: TestDb) {
        assert_eq!(sorted_names(&db), "zoe adam Émile");
    }

    #[alkstore_test::test(engines(postgres), locale = "en-US")]
    #[ignore = "it needs ICU"]
    async fn locale_english(db: TestDb) {
        assert_eq!(sorted_names(&db), "adam émile zoe");
    }

    #[alkstore_test::test(engines(postgres), locale = "eng-USA")]
    #[ignore = "it fails"]
    async fn locale_misspelt(_db: TestDb) {}

    #[alkstore_test::test(engines(postgres))]
    #[ignore = "it needs a role that isn't a superuser"]
    async fn open_when_full(db: TestDb) {
        let limit = |connections: i32| {
            let sql = format!(
                "ALTER DATABASE {} CONNECTION LIMIT {connections}",
                database_name(&db)
            );
            move || PostgresServer::shared().sql("postgres", &sql)
        };
        limit(0)();
        let lift_limit = limit(-1);
        thread::spawn(move || {
            sleep(Duration::from_millis(500));
            lift_limit()
        });
        db.open().await.unwrap();

        limit(0)();
        let error = db.open().await.unwrap_err();
        assert!(error.to_string().contains("--test-threads"), "{error}");
    }
}

fn start() -> Option<PostgresServer> {
    PostgresServer::start_or_skip(&ServerOptions::new())
}

/// Runs samples on a private server, and returns what they have printed.
fn run_privately(samples: &str, configure: impl FnOnce(&mut Command) -> &mut Command) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .arg("--ignored")
        .arg(format!("servers::samples::{samples}"))
        .env_remove(URL);
    String::from_utf8(configure(&mut command).output().unwrap().stdout).unwrap()
}

#[track_caller]
fn assert_contains(output: &str, text: &str) {
    assert!(output.contains(text), "expected {text:?} in:\n{output}");
}

/// Returns a temporary folder that the server's user can enter.
fn public_folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
    folder
}

fn folder_of_binaries(server: &PostgresServer) -> PathBuf {
    let sql = "SELECT setting FROM pg_config WHERE name = 'BINDIR'";
    server.sql("postgres", sql).into()
}

#[test]
fn a_locale_is_used_or_fails_the_test() {
    let Some(server) = start() else { return };
    let collations =
        "SELECT count(*) FROM pg_collation WHERE collprovider = 'i' AND collname LIKE 'en%'";
    let has_icu = server.version() >= 15 && server.sql("postgres", collations) != "0";
    let url = server.url("postgres");
    for output in [
        run_privately("locale", |command| command),
        run("--ignored servers::samples::locale", &[(URL, &url)]),
    ] {
        assert_contains(&output, "locale_default::postgres_boxed ... ok");
        assert_contains(&output, "no ICU locale `eng-USA`");
        if has_icu {
            assert_contains(&output, "2 passed; 1 failed");
        } else {
            assert_contains(&output, "no ICU locale `en-US`");
        }
    }
}

#[test]
fn creating_and_dropping_a_database_wait_for_a_connection() {
    let options = ServerOptions::new()
        .setting("max_connections", "1")
        .setting("superuser_reserved_connections", "0");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    thread::scope(|scope| {
        let take_the_only_connection = || {
            scope.spawn(|| server.sql("postgres", "SELECT pg_sleep(1)"));
            sleep(Duration::from_millis(300));
        };
        take_the_only_connection();
        let database = server.create_database();
        take_the_only_connection();
        drop(database);
    });
    let left = "SELECT count(*) FROM pg_database WHERE datname LIKE 'alkstore%'";
    assert_eq!(server.sql("postgres", left), "0");
}

/// Creating the schema takes many locks, and the lock table's size depends on `max_connections`.
#[test]
fn many_tests_share_a_small_server() {
    let options = ServerOptions::new()
        .setting("max_connections", "20")
        .setting("max_locks_per_transaction", "16");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let url = server.url("postgres");
    let ping = || run("--ignored servers::samples::ping", &[(URL, &url)]);
    thread::scope(|scope| {
        for _ in 0..30 {
            scope.spawn(|| assert_contains(&ping(), "1 passed"));
        }
    });
    let left = "SELECT count(*) FROM pg_database WHERE datname LIKE 'alkstore%'";
    assert_eq!(server.sql("postgres", left), "0");
}

/// Takes half a minute, because both samples wait until they give up.
#[test]
fn opening_waits_for_a_connection_and_the_errors_name_test_threads() {
    let Some(server) = start() else { return };
    let run_as = |role: &str, limit: i32, sample: &str| {
        let sql =
            format!("CREATE ROLE {role} LOGIN CREATEDB PASSWORD 'p' CONNECTION LIMIT {limit}");
        server.sql("postgres", &sql);
        let url = server.url_of_role(role, "p", "postgres");
        run(
            &format!("--ignored servers::samples::{sample}"),
            &[(URL, &url)],
        )
    };
    thread::scope(|scope| {
        scope.spawn(|| assert_contains(&run_as("refused", 0, "ping"), "--test-threads"));
        assert_contains(&run_as("admitted", -1, "open_when_full"), "1 passed");
    });
}

#[test]
fn the_private_server_ignores_variables_for_other_servers() {
    let Some(_server) = start() else { return };
    for variables in [
        &[("PGSSLMODE", "require")][..],
        &[
            ("PGSSLMODE", "verify-full"),
            ("PGSSLROOTCERT", "/nonexistent"),
        ],
        &[("PGSSLROOTCERT", "system")],
        // The server only listens on 127.0.0.1.
        &[("PGHOSTADDR", "127.0.0.2")],
        &[
            ("PGUSER", "shop"),
            ("PGPASSWORD", "secret"),
            ("PGDATABASE", "shop"),
        ],
        &[
            ("PGHOST", "/nonexistent"),
            ("PGPORT", "1"),
            ("PGAPPNAME", "shop"),
        ],
        &[(
            "PGOPTIONS",
            "-c search_path=shop --default-transaction-read-only=on",
        )],
        &[("PGSSLCERT", "/nonexistent"), ("PGSSLKEY", "/nonexistent")],
        &[
            ("PGSSLCERT", "/nonexistent"),
            ("PGSSLNEGOTIATION", "direct"),
        ],
        &[("PGGSSENCMODE", "require"), ("PGSSLCERTMODE", "require")],
        &[
            ("PGREQUIREAUTH", "scram-sha-256"),
            ("PGREQUIREPEER", "shop"),
        ],
    ] {
        let output = run_privately("ping", |command| command.envs(variables.iter().copied()));
        assert!(output.contains("1 passed"), "{variables:?}: {output}");
    }
}

#[test]
fn the_private_server_starts_in_any_temporary_folder() {
    let Some(_server) = start() else { return };
    let parent = public_folder();
    let names = [
        "x".repeat(120),
        "a b".to_owned(),
        "it's,\"é\"#%".to_owned(),
        "relative".to_owned(),
    ];
    for name in names {
        let folder = parent.path().join(&name);
        fs::create_dir(&folder).unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
        let given = if name == "relative" {
            Path::new(&name)
        } else {
            &folder
        };
        let output = run_privately("ping", |command| {
            command.current_dir(&parent).env("TMPDIR", given)
        });
        assert!(output.contains("1 passed"), "{name}: {output}");
    }
}

#[test]
fn the_folder_of_the_binaries_can_be_relative() {
    let Some(server) = start() else { return };
    let workspace = public_folder();
    let package = workspace.path().join("package");
    fs::create_dir(&package).unwrap();
    symlink(folder_of_binaries(&server), workspace.path().join("pg")).unwrap();
    // Cargo runs a test in its package's folder, and leaves `PWD` as the shell set it.
    for relative in ["pg", "../pg"] {
        let output = run_privately("ping", |command| {
            command
                .current_dir(&package)
                .env("PWD", workspace.path())
                .env(BIN, relative)
        });
        assert_contains(&output, "1 passed");
    }
}

#[test]
fn a_folder_that_only_root_can_enter_is_named_with_the_user() {
    let Some(server) = start() else { return };
    let private = public_folder();
    if private.path().metadata().unwrap().uid() != 0 {
        return alkstore_test_postgres::skip("it needs root");
    }
    fs::set_permissions(&private, Permissions::from_mode(0o700)).unwrap();
    let binaries = private.path().join("bin");
    symlink(folder_of_binaries(&server), &binaries).unwrap();
    for (variable, folder) in [(BIN, &*binaries), ("TMPDIR", private.path())] {
        let output = run_privately("ping", |command| command.env(variable, folder));
        assert_contains(&output, folder.to_str().unwrap());
        assert!(
            output.contains("user `postgres`") || output.contains("user `nobody`"),
            "{output}"
        );
    }
}
