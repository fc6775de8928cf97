//! Runs the example programs, on each engine that they support, and checks their output.

use std::process::Command;

use alkstore_test::TestDb;
#[cfg(unix)]
use alkstore_test_postgres::PostgresServer;

/// Runs a program with a fresh folder as its working directory, and returns its output.
fn output(program: &str, target: &str) -> String {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let output = Command::new(program)
        .arg(target)
        .current_dir(&folder)
        .output()
        .expect("the program starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {target}: {error}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_job_commits_with_a_business_row_on_sqlite() {
    assert_eq!(
        output(env!("CARGO_BIN_EXE_queue"), "app.db"),
        "welcome, ada\n"
    );
}

#[alkstore_test::test]
async fn two_instances_count_each_event_once(db: TestDb) {
    assert_eq!(
        output(env!("CARGO_BIN_EXE_projection"), db.url()),
        "100 orders\n"
    );
}

#[alkstore_test::test]
async fn the_program_for_any_engine_runs_again_on_the_same_database(db: TestDb) {
    for (order, total) in [(1, 250), (2, 500)] {
        assert_eq!(
            output(env!("CARGO_BIN_EXE_any-engine"), db.url()),
            format!("receipt for order {order}\nada has spent {total} cents\norders closed: 1\n")
        );
    }
}

#[cfg(unix)]
#[test]
fn a_job_commits_over_the_applications_postgres_pool() {
    let database = PostgresServer::shared().create_database();
    let output = output(env!("CARGO_BIN_EXE_shared-pool"), &database.url());
    assert_eq!(output, "welcome, ada\n");
}

#[cfg(unix)]
#[test]
fn two_processes_share_the_deliveries_on_postgres() {
    let database = PostgresServer::shared().create_database();
    let store = format!("--store={}", database.url());
    let run = || output(env!("CARGO_BIN_EXE_webhooks"), &store);
    let outputs = std::thread::scope(|scope| {
        let other = scope.spawn(run);
        [run(), other.join().expect("the other process")]
    });
    for output in outputs {
        assert!(output.ends_with("complete\n"), "{output}");
    }
}

#[test]
fn deliveries_with_a_byte_order_mark_and_escapes_are_ingested() {
    let text = "\u{feff}{\"delivery\":\"\\u00e9\",\"event\":\"push\",\"payload\":{}}\r\n\r\n";
    let file = tempfile::NamedTempFile::new().expect("a file");
    let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    for bytes in [text.as_bytes(), &utf16] {
        std::fs::write(&file, bytes).expect("the file is written");
        let output = output(
            env!("CARGO_BIN_EXE_webhooks"),
            &file.path().to_string_lossy(),
        );
        let line = output
            .lines()
            .find(|line| line.contains("deliveries ingested"));
        assert!(
            line.is_some_and(|line| line.split(' ').any(|word| word == "1")),
            "{output}"
        );
    }
}

#[test]
fn a_file_that_is_not_json_lines_of_deliveries_is_refused() {
    let delivery = r#"{"delivery":"a","event":"push","payload":{}}"#;
    for (text, reason) in [
        (format!("[{delivery},{delivery}]"), "JSON array"),
        // The last element is on a line of its own, and would pass for a delivery.
        (format!("[\n{delivery},\n{delivery}\n]\n"), "JSON array"),
        (format!("[\n{delivery},\n{delivery}\n"), "line 1"),
        (
            format!("{{\"all\":[\n{delivery},\n{delivery}\n]}}"),
            "line 1",
        ),
        ("\ndelivery,event\na,push\n".to_owned(), "line 2"),
        ("\n".to_owned(), "empty"),
    ] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        std::fs::write(folder.path().join("input"), &text).expect("the file is written");
        let output = Command::new(env!("CARGO_BIN_EXE_webhooks"))
            .arg("input")
            .current_dir(&folder)
            .output()
            .expect("the program starts");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{text}: {error}");
        assert!(error.contains(reason), "{text}: {error}");
        assert!(output.stdout.is_empty(), "{text}: {output:?}");
    }
}

#[test]
fn the_latency_program_refuses_zero_rounds() {
    let output = Command::new(env!("CARGO_BIN_EXE_wakes"))
        .args(["--rounds", "0", "--idle", "0"])
        .output()
        .expect("the program starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("--rounds"), "{error}");
}
