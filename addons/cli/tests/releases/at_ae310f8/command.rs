//! Frozen: the CLI commands and dashboard pages that 0.1.3 added.

use std::fs::File;
use std::process::Command;

use alkstore::Drivers;
use alkstore_cli::serve::{PageOpts, router};
use alkstore_sqlite::Sqlite;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tempfile::TempDir;
use tower::ServiceExt as _;

/// Runs the CLI with an export on stdin, and checks its exit status and part of its output.
fn run(folder: &TempDir, line: &str, status: i32, expected: &str) {
    let export = File::open("tests/releases/stored/export-ae310f8.jsonl").expect("the export");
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
        ("import", 0, "52"),
        ("job 14", 0, "chärge 7"),
        ("job 14 --json", 0, "\"steps\""),
        ("job 14 --json", 0, "\"signals\""),
        ("job 18 --json", 0, "\"member_of\": 15"),
        ("signal checkouts paid -250 --id 14", 0, ""),
        ("job 14 --json", 0, "-250"),
        ("signal index go --key page --json", 0, "\"sent\": true"),
        ("signal checkouts paid --id 99", 4, ""),
        ("signal checkouts paid", 2, ""),
        ("deaths", 0, "doomed:deaths"),
        ("deaths --json", 0, "\"queue\": \"doomed\""),
        ("deaths --delete doomed --json", 0, "\"changed\": true"),
        (
            "deaths --delete outbox:hooks --json",
            0,
            "\"changed\": false",
        ),
        ("jobs sums --waiting --json", 0, "\"fan_in\": 15"),
        ("fan-ins --json", 0, "\"members\": 3"),
        ("fan-ins --after 15 --json", 0, "[]"),
        ("fan-ins --cancel 15", 0, "sums"),
        ("fan-ins --cancel 15 --yes --json", 0, "\"cancelled\": true"),
        ("fan-ins --cancel 15 --yes", 4, ""),
        ("enqueue new 1 --delay 5m --json", 0, "\"ids\""),
        ("policy new --group-rate 3/15m --json", 0, "900000"),
        ("policy new --remove group-rate", 0, "no policy"),
    ] {
        run(&folder, line, status, expected);
    }
}

#[tokio::test]
async fn the_dashboard_keeps_its_routes() {
    let folder = tempfile::tempdir().expect("a folder");
    run(&folder, "import", 0, "52");
    let path = folder.path().join("app.db");
    let store = Drivers::new()
        .with::<Sqlite>()
        .open(&path.to_string_lossy())
        .await;
    let store = store.expect("the database opens");
    let opts = PageOpts::default().token("secret");
    let site =
        router(store.clone(), opts.clone()).nest("/hidden", router(store, opts.hide_data(true)));
    let get = async |path: &str| {
        let request = Request::get(path).header("authorization", "Bearer secret");
        let request = request.body(Body::empty()).expect("a request");
        let response = site.clone().oneshot(request).await.expect("a response");
        assert_eq!(response.status(), 200, "{path}");
        let body = to_bytes(response.into_body(), usize::MAX).await;
        String::from_utf8_lossy(&body.expect("a body")).into_owned()
    };
    for (path, expected) in [
        ("/job?id=14", "chärge 7"),
        ("/job?id=14", "early"),
        ("/job?id=18", "id=15"),
        ("/queue?name=sums&state=waiting", "id=15"),
        ("/queue?name=doomed:deaths&state=pending", "id=20"),
        ("/schedules?live=987654", "987654"),
    ] {
        let text = get(path).await;
        assert!(text.contains(expected), "{path} lacks {expected}: {text}");
    }
    assert!(!get("/hidden/job?id=14").await.contains("chärge 7"));
}
