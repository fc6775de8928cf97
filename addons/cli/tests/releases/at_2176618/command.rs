//! Frozen: a script that calls the command, and a client of the page.

use std::fs::File;
use std::process::Command;

use alkstore::Drivers;
use alkstore_cli::serve::{PageOpts, router};
use alkstore_sqlite::Sqlite;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tempfile::TempDir;
use tower::ServiceExt as _;

/// Runs the command with an export as its input, and checks its status and a part of its output.
fn run(folder: &TempDir, line: &str, status: i32, expected: &str) {
    let export = File::open("tests/releases/stored/export-2176618.jsonl").expect("the export");
    let output = Command::new(env!("CARGO_BIN_EXE_alkstore"))
        .args(line.split(' '))
        .env("ALKSTORE_URL", "app.db")
        .current_dir(folder)
        .stdin(export)
        .output()
        .expect("the command starts");
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains(expected), "{line}: {text}");
}

#[test]
fn commands_keep_their_flags_and_exit_statuses() {
    let folder = tempfile::tempdir().expect("a folder");
    for (line, status, expected) in [
        ("import --max-line-bytes 10", 1, ""),
        ("import --max-line-bytes 1000", 0, "31"),
        ("export", 0, "\"end_after\""),
        ("jobs sync --waiting --json", 0, "\"waiting\""),
        ("jobs exports --done --json", 0, "\"done\""),
        ("job 7", 0, "report.csv"),
        ("doctor", 3, "held"),
        (
            "enqueue new -1 --delay 60 --priority -2 --json",
            0,
            "\"ids\"",
        ),
        ("enqueue new 2 --max-attempts 7 --group ann", 0, ""),
        ("jobs new --waiting --json", 0, "\"ann\""),
        ("enqueue outbox:hooks", 0, "32"),
        ("enqueue new -", 0, "32"),
        ("enqueue new text", 1, ""),
        ("publish orders 10 --key ann --json", 0, "\"offsets\""),
        ("tail orders -n 1", 0, "ann"),
        ("publish lines", 0, "32"),
        ("publish lines -", 0, "32"),
        ("policy sync --json", 0, "\"hold_on_dead\": true"),
        ("policy new --limit 17 --rate 5/s --burst 2", 0, "17"),
        ("policy new --rate 100/15m --json", 0, "900000"),
        ("policy new --group-limit 19 --hold-on-dead", 0, "19"),
        ("policy new --keep-done 1d --json", 0, "86400"),
        ("policy new --remove limit,rate,burst,hold-on-dead", 0, "19"),
        ("policy new --remove group-limit,keep-done", 0, "no policy"),
        ("policy exports --remove all", 0, "no policy"),
        ("cancel sync 9 --yes", 0, "1"),
        ("rewind orders billing 3", 0, ""),
        ("consumers --json", 0, "\"offset\": 5"),
        ("rewind orders billing 3 --yes", 0, ""),
        ("consumers --json", 0, "\"offset\": 3"),
        ("rewind orders nobody 0 --yes", 4, ""),
        ("schedule report --json", 0, "\"next_boundaries\""),
        ("schedule report resume", 0, "Europe/Berlin"),
        ("schedule tick pause --json", 0, "\"is_paused\": true"),
        ("schedule report run --json", 0, "\"ids\""),
        ("schedule nothing", 4, ""),
        // This call is only parsed: an unknown flag before `--help` has the status 2.
        ("serve --hide-data --help", 0, ""),
    ] {
        run(&folder, line, status, expected);
    }
}

#[tokio::test]
async fn the_page_keeps_its_routes() {
    let folder = tempfile::tempdir().expect("a folder");
    run(&folder, "import", 0, "31");
    let path = folder.path().join("app.db");
    let store = Drivers::new()
        .with::<Sqlite>()
        .open(&path.to_string_lossy())
        .await;
    let store = store.expect("the database opens");
    let opts = PageOpts::default().allow_changes(true).token("secret");
    let site =
        router(store.clone(), opts.clone()).nest("/hidden", router(store, opts.hide_data(true)));
    let call = async |method: &str, path: &str, form: &'static str, status: u16| {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", "Bearer secret")
            .header("content-type", "application/x-www-form-urlencoded")
            .body(Body::from(form));
        let response = site.clone().oneshot(request.expect("a request")).await;
        let response = response.expect("a response");
        assert_eq!(response.status(), status, "{path} {form}");
        let body = to_bytes(response.into_body(), usize::MAX).await;
        String::from_utf8_lossy(&body.expect("a body")).into_owned()
    };
    for (path, expected) in [
        ("/all-queues", "sync"),
        ("/queue?name=sync&state=waiting", "held 2"),
        ("/queue?name=sync&state=waiting&search=free", "free 2"),
        ("/queue?name=exports&state=done", "id=7"),
        ("/job?id=7&output=show", "report.csv"),
        ("/schedules?job=7", "Europe/Berlin"),
        (
            "/metrics",
            r#"alkstore_queue_jobs{queue="sync",state="waiting"} 4"#,
        ),
        ("/metrics", r#"alkstore_queue_paused{queue="sync"} 0"#),
        ("/metrics", r#"alkstore_stream_head{stream="orders"} 9"#),
        (
            "/metrics",
            r#"alkstore_consumer_lag{stream="orders",consumer="billing"} 4"#,
        ),
        ("/metrics", "alkstore_schedule_next_timestamp_seconds{"),
        ("/metrics", "alkstore_database_fact{"),
    ] {
        let text = call("GET", path, "", 200).await;
        assert!(text.contains(expected), "{path} lacks {expected}: {text}");
    }
    let hidden = call("GET", "/hidden/job?id=7&output=show", "", 200).await;
    assert!(!hidden.contains("report.csv"));
    for form in ["change=resume", "change=pause", "change=run"] {
        call("POST", "/schedules?name=report", form, 303).await;
        call("POST", "/schedules?name=nothing", form, 404).await;
    }
}
