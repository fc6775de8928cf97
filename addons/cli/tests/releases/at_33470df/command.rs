//! Frozen: the CLI commands and dashboard routes that 0.1.5 added.

use std::fs::File;
use std::process::Command;

use alkstore::worker::{Failure, StepRetry};
use alkstore::{BoxedStore, DAY, Drivers, QueueOpts, Result};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_sqlite::Sqlite;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tempfile::TempDir;
use tower::ServiceExt as _;

/// Runs the CLI with an export on stdin, and checks its exit status and part of its output.
fn run(folder: &TempDir, line: &str, status: i32, expected: &str) {
    let export = File::open("tests/releases/stored/export-33470df.jsonl").expect("the export");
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

/// Imports the export, and adds two workflows: job 38 has died of a failed step, and job 39 is
/// retrying one.
async fn fill(folder: &TempDir) -> Result<BoxedStore> {
    run(folder, "import", 0, "105");
    let path = folder.path().join("app.db");
    let drivers = Drivers::new().with::<Sqlite>();
    let store = drivers.open(&path.to_string_lossy()).await?;
    let refunds = store.queue("refunds", QueueOpts::default())?.typed::<i64>();
    assert_eq!(refunds.job(&1).send().await?, 38);
    assert_eq!(refunds.job(&2).send().await?, 39);
    let worker = store.worker("app", ());
    let worker = worker.handle(refunds.slots(1), async |run, tries| {
        let retry = StepRetry::attempts(tries).backoff(DAY);
        let paid = run.try_step("pay", retry, async || Err::<(), _>("outage".into()));
        paid.await?.map_err(Failure::permanent)
    });
    assert_eq!(worker.drain_now().await?.dead, 1);
    Ok(store)
}

#[tokio::test]
async fn commands_keep_their_flags_and_exit_statuses() -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    fill(&folder).await?.close().await;
    for (line, status, expected) in [
        ("migrate --timeout 5s", 0, ""),
        ("job 35 --json", 0, "\"saga_state\": \"in_doubt\""),
        ("job 31 --json", 0, "\"owes\": ["),
        ("why 35 --json", 0, "\"reason\": \"dead\""),
        ("why t --queue trips --json", 0, "\"reason\": \"signal\""),
        ("why 99", 4, ""),
        ("jobs refunds --retrying --json", 0, "\"id\": 39"),
        ("jobs flaky --dead --by-error --json", 0, "\"job\": 30"),
        ("run-now refunds --retrying --json", 0, "dry_run\": true"),
        (
            "run-now refunds --retrying --error outage --yes --json",
            0,
            "\"changed\": 1",
        ),
        (
            "restart refunds --id 38 --from pay --discard-unconsumed-signals --json",
            0,
            "\"unconsumed_signals\": []",
        ),
        ("restart refunds --failed --json", 0, "dry_run\": true"),
        (
            "restart refunds --failed --error outage --yes --json",
            0,
            "\"changed\": 1",
        ),
    ] {
        run(&folder, line, status, expected);
    }
    Ok(())
}

#[tokio::test]
async fn the_dashboard_keeps_its_routes() -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    let opts = PageOpts::default().token("secret").allow_changes(true);
    let site = router(fill(&folder).await?, opts);
    for (line, status, expected) in [
        ("GET /find?text=o1", 303, ""),
        ("GET /find?text=99", 404, ""),
        ("GET /queue?name=refunds&state=retrying", 200, "id=39"),
        ("GET /repair?queue=flaky&action=requeue", 200, "id=30"),
        ("POST /repair?queue=flaky&action=requeue&error=429", 200, ""),
        ("POST /repair?queue=refunds&action=run-now", 200, "1 job"),
        ("POST /repair?queue=refunds&action=restart", 200, ""),
        (
            "POST /cancel-jobs?queue=none&last_id=9&workflows=0&owing=0&in_doubt=0&compensations=0&after=false_9_5000_0_0_1_0",
            303,
            "",
        ),
    ] {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let request = Request::builder().method(method).uri(path);
        let request = request.header("authorization", "Bearer secret");
        let request = request.body(Body::empty()).expect("a request");
        let response = site.clone().oneshot(request).await.expect("a response");
        assert_eq!(response.status(), status, "{line}");
        let body = to_bytes(response.into_body(), usize::MAX).await;
        let text = String::from_utf8_lossy(&body.expect("a body")).into_owned();
        assert!(text.contains(expected), "{line} lacks {expected}: {text}");
    }
    run(&folder, "job 30 --json", 0, "\"id\": 40");
    run(&folder, "job 38 --json", 0, "\"id\": 41");
    Ok(())
}
