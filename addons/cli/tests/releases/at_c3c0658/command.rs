//! Frozen: the CLI commands and dashboard routes that 0.1.4 added.

use std::fs::File;
use std::process::Command;

use alkstore::worker::Failure;
use alkstore::{BoxedStore, Drivers, OnConflict, QueueOpts, Result};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_sqlite::Sqlite;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tempfile::TempDir;
use tower::ServiceExt as _;

/// Runs the CLI with an export on stdin, and checks its exit status and part of its output.
fn run(folder: &TempDir, line: &str, status: i32, expected: &str) {
    let export = File::open("tests/releases/stored/export-c3c0658.jsonl").expect("the export");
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

/// Imports the export, and adds job 31: a workflow that has died after two steps.
async fn fill(folder: &TempDir) -> Result<BoxedStore> {
    run(folder, "import", 0, "77");
    let path = folder.path().join("app.db");
    let drivers = Drivers::new().with::<Sqlite>();
    let store = drivers.open(&path.to_string_lossy()).await?;
    let refunds = store.queue("refunds", QueueOpts::default())?.typed::<i64>();
    let job = refunds.job(&1).unique("r", OnConflict::Keep);
    assert_eq!(job.send().await?.id, 31);
    let worker = store.worker("app", ());
    let worker = worker.handle(refunds.slots(1), async |run, _| {
        for step in ["quote", "pay"] {
            run.step(step, async || Ok(())).await?;
        }
        Err::<(), _>(Failure::permanent("outage"))
    });
    assert_eq!(worker.drain_now().await?.dead, 1);
    Ok(store)
}

#[tokio::test]
async fn commands_keep_their_flags_and_exit_statuses() -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    fill(&folder).await?.close().await;
    for (line, status, expected) in [
        ("migrate --print --current", 0, "CREATE TABLE"),
        ("jobs preorders --cancelled --json", 0, "\"id\": 25"),
        ("jobs preorders --suspended --json", 0, "\"id\": 26"),
        ("jobs preorders --wait release --json", 0, "\"id\": 27"),
        ("jobs preorders --older-than 9000d --json", 0, "[]"),
        ("jobs preorders --suspended --dead", 2, ""),
        ("job --queue trips --key t --json", 0, "\"id\": 28"),
        ("job --key t", 2, ""),
        ("job 30 --json", 0, "\"message\": \"401\""),
        ("requeue flaky --error= --yes", 2, ""),
        (
            "policy new --resume-priority 3 --json",
            0,
            "resume_priority\": 3",
        ),
        (
            "policy sync --free-group-on-wait --json",
            0,
            "free_group_on_wait\": true",
        ),
        ("policy sync --remove free-group-on-wait", 0, "group-limit"),
        ("policy new --remove resume-priority", 0, "no policy"),
        ("request-cancel trips --key t --json", 0, "\"id\": 28"),
        ("request-cancel trips --id 28 --yes --json", 0, "requested"),
        ("request-cancel rows --id 18 --yes --json", 0, "cancelled"),
        ("request-cancel trips --id 99 --yes", 4, ""),
        ("run-now mäil 3 --json", 0, "\"changed\": true"),
        ("run-now mäil --id 3 --json", 0, "\"changed\": false"),
        ("run-now index --key page --json", 0, "\"changed\": true"),
        ("run-now carts 29", 1, ""),
        ("run-now carts 99", 4, ""),
        ("cancel tenants --all --json", 0, "\"matched\": 3"),
        ("cancel tenants --error 500 --json", 0, "\"matched\": 0"),
        ("cancel sync --state processing --json", 0, "matched\": 1"),
        ("cancel tenants --group b --yes --json", 0, "cancelled\": 1"),
        (
            "cancel tenants --all --limit 1 --yes --json",
            0,
            "cancelled\": 1",
        ),
        (
            "restart refunds --key r --from pay --json",
            0,
            "dead_job\": 31",
        ),
        ("restart refunds --id 31 --from ship", 1, ""),
        ("restart refunds --id 31 --from pay --dead-job 30", 1, ""),
        ("restart trips --id 28 --from go --yes", 4, ""),
        (
            "restart refunds --id 31 --from-number 2 --dead-job 31 --discard-signals \
             --accept-risks --yes --json",
            0,
            "\"new_id\": 32",
        ),
        ("job 31 --json", 0, "\"id\": 32"),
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
    let send = async |method: &str, path: &str, form: &'static str, status: u16| {
        let request = Request::builder().method(method).uri(path);
        let request = request
            .header("authorization", "Bearer secret")
            .header("content-type", "application/x-www-form-urlencoded")
            .body(Body::from(form))
            .expect("a request");
        let response = site.clone().oneshot(request).await.expect("a response");
        assert_eq!(response.status(), status, "{path} {form}");
        let body = to_bytes(response.into_body(), usize::MAX).await;
        String::from_utf8_lossy(&body.expect("a body")).into_owned()
    };
    for (path, expected) in [
        ("/queue?name=preorders&state=cancelled", "id=25"),
        ("/queue?name=preorders&state=suspended&wait=go", "id=26"),
        ("/queue?name=carts&state=suspended&older_than=0", "id=29"),
        ("/job?id=28&queue=trips", "sold out"),
        ("/job?id=30", "401"),
        ("/restart?queue=refunds&id=31&step=2", "pay"),
        ("/cancel-jobs?queue=tenants&group=a", "2 jobs"),
    ] {
        let text = send("GET", path, "", 200).await;
        assert!(text.contains(expected), "{path} lacks {expected}: {text}");
    }
    for (path, form) in [
        ("/signal", "queue=carts&id=29&name=go&value=987654"),
        ("/request-cancel", "queue=rows&id=18"),
        ("/run-now", "queue=index&id=24&claims=0"),
        ("/restart", "queue=refunds&id=31&step=2&accept_risks=true"),
        ("/cancel-jobs?queue=tenants&group=a&limit=1&last_id=31", ""),
    ] {
        send("POST", path, form, 303).await;
    }
    for (line, status, expected) in [
        ("job 29 --json", 0, "987654"),
        ("job 18", 4, ""),
        ("run-now index 24 --json", 0, "\"changed\": false"),
        ("job 31 --json", 0, "\"id\": 32"),
        ("cancel tenants --all --json", 0, "\"matched\": 2"),
    ] {
        run(&folder, line, status, expected);
    }
    Ok(())
}
