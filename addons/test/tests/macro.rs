//! Tests of the macro. Those in `samples` are run by the others, in a child process.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "these are tests"
)]

#[cfg(all(unix, feature = "postgres", has_postgres))]
#[path = "macro/servers.rs"]
mod servers;

use std::process::Command;

use alkstore::{BoxedEngine, Engine, HOUR, QueueOpts};
use alkstore_test::TestDb;
use anyhow::Result;

async fn send_one<E: Engine>(db: &TestDb<E>) -> Result<()> {
    let jobs = db.store().queue("jobs", QueueOpts::default())?.typed();
    jobs.job(&7).delay(HOUR).send().await?;
    Ok(())
}

#[alkstore_test::test(setup = send_one)]
async fn two_instances_share_a_database_and_a_stopped_clock<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    let (one, two) = (db.store(), db.open().await?);
    let jobs = two.queue("jobs", QueueOpts::default())?;
    let start = one.now().await?;
    assert!(jobs.claim_one("w").await?.is_none());
    db.clock().advance(HOUR);
    assert_eq!(two.now().await?, start + HOUR);
    // The other three tests have sent their jobs to other databases.
    assert_eq!(jobs.claim_batch("w", 9).await?.len(), 1);
    Ok(())
}

async fn pause_by_value(db: TestDb<BoxedEngine>) {
    let jobs = db.store().queue("jobs", QueueOpts::default()).unwrap();
    jobs.pause().await.unwrap();
}

#[alkstore_test::test(setup = self::pause_by_value)]
async fn a_setup_can_take_the_database_and_return_nothing(db: TestDb<BoxedEngine>) {
    let jobs = db.store().queue("jobs", QueueOpts::default()).unwrap();
    assert!(jobs.is_paused().await.unwrap());
}

#[alkstore_test::test]
#[should_panic(expected = "as planned")]
async fn a_test_can_panic(_db: TestDb<impl Engine>) {
    panic!("as planned");
}

#[alkstore_test::test(engines(sqlite))]
async fn the_url_is_that_of_a_file<E: Engine>(db: TestDb<E>) {
    assert!(std::path::Path::new(db.url().strip_prefix("sqlite://").unwrap()).is_file());
}

#[alkstore_test::test]
async fn a_drain_returns_its_failures_as_an_error<E: Engine>(db: TestDb<E>) -> Result<()> {
    let jobs = db
        .store()
        .queue("jobs", QueueOpts::default())?
        .typed::<i64>();
    let worker = db.store().worker("test", ());
    let worker = worker.handle(jobs.slots(1), async |_, number| match number {
        2 => Err("an even number".into()),
        3 => Err("a prime".into()),
        _ => Ok(()),
    });
    jobs.job(&1).send().await?;
    assert_eq!(worker.drain_now().await?.into_result()?.done, 1);

    jobs.job(&2).send().await?;
    jobs.job(&3).send().await?;
    let error = worker.drain_now().await?.into_result().unwrap_err();
    let text = format!("{error:?}");
    assert!(text.starts_with("2 attempts failed:\njobs "), "{text}");
    assert!(text.contains("an even number"), "{text}");
    assert!(text.ends_with("attempt 1: a prime"), "{text}");
    Ok(())
}

mod samples {
    use super::*;

    async fn refuse<E: Engine>(_: &TestDb<E>) -> Result<(), &'static str> {
        Err("no tables")
    }

    async fn crash<E: Engine>(_: &TestDb<E>) {
        panic!("no tables");
    }

    #[alkstore_test::test(setup = refuse, engines(sqlite))]
    #[ignore = "it fails"]
    async fn failed_setup(_db: TestDb) {}

    #[alkstore_test::test(setup = refuse, engines(sqlite))]
    #[should_panic]
    #[ignore = "it fails"]
    async fn failed_setup_before_a_panic(_db: TestDb) {
        panic!("as planned");
    }

    #[alkstore_test::test(setup = crash, engines(sqlite))]
    #[should_panic]
    #[ignore = "it fails"]
    async fn failed_by_a_panic_in_setup(_db: TestDb) {
        panic!("as planned");
    }

    #[alkstore_test::test(engines(sqlite))]
    #[ignore = "it fails"]
    async fn failed_by_its_result(_db: TestDb) -> Result<()> {
        anyhow::bail!("no tables")
    }

    #[alkstore_test::test(engines(postgres))]
    #[should_panic]
    #[ignore = "it needs a wrong variable"]
    async fn without_a_server(_db: TestDb) {
        panic!("as planned");
    }

    /// Leaves a transaction open, and a clone of the database behind.
    #[alkstore_test::test]
    #[ignore = "it fails"]
    async fn untidy(db: TestDb) {
        println!("url={}", db.url());
        let tx = db.open().await.unwrap().begin_tx().await.unwrap();
        tokio::spawn(async move {
            let _tx = tx;
            std::future::pending::<()>().await;
        });
        std::mem::forget(db);
        panic!("as planned");
    }
}

/// Runs this program with some arguments and variables, and returns what it has printed.
fn run(arguments: &str, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(arguments.split(' '))
        .envs(variables.iter().copied());
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

#[test]
fn a_generic_function_makes_four_tests_and_any_other_two() {
    for (function, expected) in [
        (
            "two_instances",
            "postgres postgres_boxed sqlite sqlite_boxed",
        ),
        (
            "a_test_can_panic",
            "postgres postgres_boxed sqlite sqlite_boxed",
        ),
        ("a_setup_can", "postgres_boxed sqlite_boxed"),
        ("the_url_is", "sqlite sqlite_boxed"),
    ] {
        let list = run(&format!("--list {function}"), &[]);
        let names = list
            .lines()
            .filter_map(|line| line.strip_suffix(": test")?.rsplit("::").next());
        assert_eq!(Vec::from_iter(names).join(" "), expected);
    }
}

#[test]
fn a_failed_setup_fails_the_test_even_if_it_should_panic() {
    assert!(run("samples::failed", &[]).contains("0 passed; 0 failed; 4 ignored"));
    let output = run("--ignored samples::failed", &[]);
    assert!(output.contains("0 passed; 4 failed"), "{output}");
    assert_eq!(output.matches("no tables").count(), 4, "{output}");
}

#[test]
fn a_missing_server_is_never_a_pass() {
    // Nothing listens in a folder that doesn't exist.
    let url = (
        "ALKSTORE_TEST_POSTGRES_URL",
        "postgres://postgres@%2Fnonexistent/postgres",
    );
    let output = run("--ignored samples::without_a_server", &[url]);
    assert!(output.contains("0 passed; 1 failed"), "{output}");
}

fn url_in(output: &str) -> &str {
    let url = output.lines().find_map(|line| line.strip_prefix("url="));
    url.unwrap_or_else(|| panic!("{output}"))
}

#[test]
fn the_file_is_deleted_after_a_panic() {
    let output = run("--ignored samples::untidy::sqlite", &[]);
    let file = std::path::Path::new(url_in(&output).strip_prefix("sqlite://").unwrap());
    assert!(!file.parent().unwrap().exists(), "{output}");
}

#[cfg(all(unix, feature = "postgres", has_postgres))]
#[test]
fn nothing_stays_on_a_given_server_after_a_panic() {
    use alkstore_test_postgres::{PostgresServer, ServerOptions};

    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let url = server.url("postgres");
    let variables = [("ALKSTORE_TEST_POSTGRES_URL", &*url)];
    let outputs = [(); 2].map(|()| run("--ignored samples::untidy::postgres", &variables));
    assert!(url_in(&outputs[0]).starts_with(url.trim_end_matches("postgres")));
    assert_ne!(url_in(&outputs[0]), url_in(&outputs[1]));
    let others = "SELECT count(*) FROM pg_database WHERE datname LIKE 'alkstore%'";
    assert_eq!(server.sql("postgres", others), "0");
}
