//! The dashboard's released routes and metrics, which users' bookmarks and monitoring depend on.

use alkstore::Result;
use alkstore_cli::serve::{PageOpts, router};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tower::ServiceExt as _;

use crate::sample::{Export, Sample};

/// The dashboard, with a second one under `/hidden` that hides the jobs' data.
struct Site(Router);

impl Site {
    async fn of(database: &Sample) -> Result<Self> {
        let store = database.open().await?;
        let opts = PageOpts::default().allow_changes(true).token("secret");
        let hidden = router(store.clone(), opts.clone().hide_data(true));
        Ok(Self(router(store, opts).nest("/hidden", hidden)))
    }

    /// Checks the response's status, and returns its body.
    async fn send(&self, method: &str, path: &str, form: &'static str, status: u16) -> String {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", "Bearer secret")
            .header("content-type", "application/x-www-form-urlencoded")
            .body(Body::from(form));
        let response = self.0.clone().oneshot(request.expect("a request")).await;
        let response = response.expect("a response");
        assert_eq!(response.status(), status, "{method} {path} {form}");
        let body = to_bytes(response.into_body(), usize::MAX).await;
        String::from_utf8_lossy(&body.expect("a body")).into_owned()
    }

    async fn get(&self, path: &str) -> String {
        self.send("GET", path, "", 200).await
    }

    async fn shows(&self, path: &str, expected: &str) {
        let text = self.get(path).await;
        assert!(text.contains(expected), "{path} lacks {expected}: {text}");
    }
}

#[tokio::test]
async fn jobs_streams_and_locks() -> Result<()> {
    let database = Sample::imported(Export::Basics);
    let site = Site::of(&database).await?;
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
        site.get(path).await;
    }
    let form = "queue=m%C3%A4il&id=1&token=secret";
    for path in [
        "/requeue", "/cancel", "/purge", "/pause", "/resume", "/login",
    ] {
        site.send("POST", path, form, 303).await;
    }
    Ok(())
}

#[tokio::test]
async fn policies_schedules_and_metrics() -> Result<()> {
    let database = Sample::imported(Export::Policies);
    let site = Site::of(&database).await?;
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
        site.shows(path, expected).await;
    }
    let hidden = site.get("/hidden/job?id=7&output=show").await;
    assert!(!hidden.contains("report.csv"));
    for form in ["change=resume", "change=pause", "change=run"] {
        site.send("POST", "/schedules?name=report", form, 303).await;
        site.send("POST", "/schedules?name=nothing", form, 404)
            .await;
    }
    Ok(())
}

#[tokio::test]
async fn workflows_and_fan_ins() -> Result<()> {
    let database = Sample::imported(Export::Workflows);
    let site = Site::of(&database).await?;
    for (path, expected) in [
        ("/job?id=14", "chärge 7"),
        ("/job?id=14", "early"),
        ("/job?id=18", "id=15"),
        ("/queue?name=sums&state=waiting", "id=15"),
        ("/queue?name=doomed:deaths&state=pending", "id=20"),
        ("/schedules?live=987654", "987654"),
    ] {
        site.shows(path, expected).await;
    }
    assert!(!site.get("/hidden/job?id=14").await.contains("chärge 7"));
    Ok(())
}

#[tokio::test]
async fn cancelling_and_restarting() -> Result<()> {
    let database = Sample::with_dead_workflow().await?;
    let site = Site::of(&database).await?;
    for (path, expected) in [
        ("/queue?name=preorders&state=cancelled", "id=25"),
        ("/queue?name=preorders&state=suspended&wait=go", "id=26"),
        ("/queue?name=carts&state=suspended&older_than=0", "id=29"),
        ("/job?id=28&queue=trips", "sold out"),
        ("/job?id=30", "401"),
        ("/restart?queue=refunds&id=31&step=2", "pay"),
        ("/cancel-jobs?queue=tenants&group=a", "2 jobs"),
    ] {
        site.shows(path, expected).await;
    }
    for (path, form) in [
        ("/signal", "queue=carts&id=29&name=go&value=987654"),
        ("/request-cancel", "queue=rows&id=18"),
        ("/run-now", "queue=index&id=24&claims=0"),
        ("/restart", "queue=refunds&id=31&step=2&accept_risks=true"),
        ("/cancel-jobs?queue=tenants&group=a&limit=1&last_id=31", ""),
    ] {
        site.send("POST", path, form, 303).await;
    }
    database.run(&[
        ("job 29 --json", 0, "987654"),
        ("job 18", 4, ""),
        ("run-now index 24 --json", 0, "\"changed\": false"),
        ("job 31 --json", 0, "\"id\": 32"),
        ("cancel tenants --all --json", 0, "\"matched\": 2"),
    ]);
    Ok(())
}

#[tokio::test]
async fn searching_and_bulk_repairs() -> Result<()> {
    let database = Sample::with_failed_steps().await?;
    let site = Site::of(&database).await?;
    for (line, status, expected) in [
        ("GET /find?text=o1", 303, ""),
        ("GET /find?text=99", 404, ""),
        ("GET /queue?name=refunds&state=retrying", 200, "id=39"),
        ("GET /repair?queue=flaky&action=requeue", 200, "id=30"),
        ("POST /repair?queue=flaky&action=requeue&error=429", 200, ""),
        ("POST /repair?queue=refunds&action=run-now", 200, "1 job"),
        ("POST /repair?queue=refunds&action=restart", 200, ""),
    ] {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let text = site.send(method, path, "", status).await;
        assert!(text.contains(expected), "{line} lacks {expected}: {text}");
    }
    database.run(&[
        ("job 30 --json", 0, "\"id\": 40"),
        ("job 38 --json", 0, "\"id\": 41"),
    ]);
    Ok(())
}
