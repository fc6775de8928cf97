//! Frozen: a script that calls the command, and a client of the page.

use std::fs::File;
use std::process::Command;

use alkstore::Drivers;
use alkstore_cli::serve::{PageOpts, router};
use alkstore_sqlite::Sqlite;
use axum::body::Body;
use axum::http::Request;
use tempfile::TempDir;
use tower::ServiceExt as _;

/// Runs the command with an export as its input, and checks its status and a part of its output.
fn run(folder: &TempDir, line: &str, status: i32, expected: &str) {
    let export = File::open("tests/releases/stored/export-1658019.jsonl").expect("the export");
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
        ("migrate --json", 0, "\"up_to_date\""),
        ("migrate --dry-run --json", 0, "\"up_to_date\""),
        ("migrate --print --url postgres:// --schema shop", 0, "shop"),
        ("import --name old", 0, "18"),
        ("stats --json", 0, "\"queues\""),
        ("queues", 0, "outbox:hooks"),
        ("jobs mäil --limit 1 --json", 0, "\"pending\""),
        ("jobs mäil --processing --json", 0, "\"processing\""),
        ("jobs mäil --dead", 0, "boom"),
        ("job 5", 0, "urgent"),
        ("job 99", 4, ""),
        ("job", 2, ""),
        ("doctor", 3, "mäil"),
        ("tail orders -n 2", 0, "even"),
        ("tail orders --last 2", 0, "even"),
        ("tail orders --after 7", 0, "even"),
        ("consumers orders", 0, "billing"),
        ("schedules", 0, "@every 1d"),
        ("locks", 0, "night"),
        ("pause mäil", 0, ""),
        ("export", 0, "\"paused\""),
        ("resume mäil", 0, ""),
        ("requeue mäil --error boom --limit 1", 0, "boom"),
        ("purge mäil --error boom --limit 1", 0, "boom"),
        ("requeue mäil 1 --yes", 0, "1"),
        ("purge mäil --all --yes", 0, ""),
        ("cancel mäil 2 3 --yes", 0, "2"),
        ("copy --follow app.db copy.db", 0, ""),
        ("--url copy.db job 5", 0, "urgent"),
        // These calls are only parsed: an unknown flag before `--help` has the status 2.
        ("stats --watch --help", 0, ""),
        ("tail orders -f --help", 0, ""),
        ("tail orders --follow --help", 0, ""),
        ("serve --listen 127.0.0.1:0 --token t --help", 0, ""),
        ("serve --allow-changes --help", 0, "ALKSTORE_TOKEN"),
        ("serve --no-such-flag --help", 2, ""),
        ("jobs --help", 0, "--after"),
        ("--help", 0, "ALKSTORE_SCHEMA"),
    ] {
        run(&folder, line, status, expected);
    }
}

#[tokio::test]
async fn the_page_keeps_its_routes() {
    let folder = tempfile::tempdir().expect("a folder");
    run(&folder, "import", 0, "18");
    let path = folder.path().join("app.db");
    let store = Drivers::new()
        .with::<Sqlite>()
        .open(&path.to_string_lossy())
        .await;
    let opts = PageOpts::default().allow_changes(true).token("secret");
    let site = router(store.expect("the database opens"), opts);
    let status = async |method: &str, path: &str| {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", "Bearer secret")
            .header("content-type", "application/x-www-form-urlencoded")
            .body(Body::from("queue=m%C3%A4il&id=1&token=secret"));
        let response = site.clone().oneshot(request.expect("a request")).await;
        response.expect("a response").status()
    };
    for path in [
        "/",
        "/queue?name=m%C3%A4il&state=dead",
        "/job?id=5&payload=show",
        "/streams",
        "/schedules",
        "/locks",
        "/login",
        "/style.css",
        "/page.js",
    ] {
        assert_eq!(status("GET", path).await, 200, "{path}");
    }
    for path in [
        "/requeue", "/cancel", "/purge", "/pause", "/resume", "/login",
    ] {
        assert_eq!(status("POST", path).await, 303, "{path}");
    }
}
