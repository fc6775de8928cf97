//! The time to render dashboard pages, measured through the router without a network.

use std::time::{Duration, Instant};

use alkstore_benches::table::{millis, print_header, print_row, quantile};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_test_postgres::PostgresServer;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tower::ServiceExt as _;

use crate::Result;
use crate::fixture::{Backlog, Fixture};

const BASELINE: usize = 1000;
/// Postgres may switch to a generic plan after a statement's fifth execution.
const WARM_UP_ROUNDS: usize = 10;

/// A page's label, path and number of jobs.
type Page = (&'static str, &'static str, usize);

/// A filter without matches is the worst case for a query that scans. The overview goes last, because it starts
/// `doctor` in the background. On a large database it shows cached counts.
const WORKFLOW_PAGES: &[Page] = &[
    ("suspended", "/queue?name=checkouts&state=suspended", 50),
    (
        "by a rare wait",
        "/queue?name=checkouts&state=suspended&wait=approved",
        50,
    ),
    (
        "by age",
        "/queue?name=checkouts&state=suspended&older_than=3600",
        50,
    ),
    (
        "by age, no match",
        "/queue?name=checkouts&state=suspended&older_than=604800",
        0,
    ),
    (
        "by an unknown wait",
        "/queue?name=checkouts&state=suspended&wait=unknown",
        0,
    ),
    ("all", "/queue?name=checkouts", 50),
    ("overview", "/", 0),
];
const GROUP_PAGES: &[Page] = &[
    ("all", "/queue?name=checkouts", 50),
    ("dead", "/queue?name=checkouts&state=dead", 50),
    ("waiting", "/queue?name=checkouts&state=waiting", 50),
    (
        "by an unknown group",
        "/queue?name=checkouts&group=unknown",
        0,
    ),
    ("search for a group", "/find?text=tenant-0", 0),
    ("a waiting job", "/job?id=999", 0),
    ("overview", "/", 0),
];

pub(crate) async fn compare(
    engine: &str,
    server: Option<&PostgresServer>,
    backlog: Backlog,
    jobs: usize,
    rounds: usize,
) -> Result {
    let (kind, pages) = match backlog {
        Backlog::Groups(i64::MAX) => ("jobs in one group".to_owned(), GROUP_PAGES),
        Backlog::Groups(size) => (format!("jobs in groups of {size}"), GROUP_PAGES),
        _ => ("waiting workflows".to_owned(), WORKFLOW_PAGES),
    };
    let fixtures = [
        Fixture::new(server, backlog, BASELINE).await?,
        Fixture::new(server, backlog, jobs).await?,
    ];
    let dashboards = fixtures
        .each_ref()
        .map(|fixture| router(fixture.store.clone(), PageOpts::default()));
    print_header(
        &format!("{engine}: pages by number of {kind}, median of {rounds}, ms"),
        &["page", &BASELINE.to_string(), &jobs.to_string(), "ratio"],
    );
    for &(label, path, rows) in pages {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..WARM_UP_ROUNDS + rounds {
            for (dashboard, times) in dashboards.iter().zip(&mut times) {
                times.push(render(dashboard, path, rows).await?);
            }
        }
        let [small, large] = times.map(|mut times| quantile(&mut times[WARM_UP_ROUNDS..], 0.5));
        let ratio = format!("{:.2}", large.div_duration_f64(small));
        print_row(&[label.to_owned(), millis(small), millis(large), ratio]);
    }
    for fixture in fixtures {
        fixture.store.close().await;
    }
    Ok(())
}

/// Prints the size of the page of a workflow whose steps and children have values of nearly 1 MB.
pub(crate) async fn large_values(engine: &str, server: Option<&PostgresServer>) -> Result {
    let fixture = Fixture::new(server, Backlog::Jobs, 0).await?;
    let queue = |name| {
        Ok::<_, alkstore::Error>(
            fixture
                .store
                .queue(name, alkstore::QueueOpts::default())?
                .typed::<()>(),
        )
    };
    let (agents, tools) = (queue("agents")?, queue("tools")?);
    let id = agents.job(&()).send().await?;
    let worker = (fixture.store.worker("w", "x".repeat(1_000_000)))
        .handle(tools.slots(1), async |job, ()| Ok(job.output(&job.state)?))
        .handle(agents.slots(1), async move |mut run, ()| {
            for turn in 0..15 {
                run.step(&format!("turn {turn}"), async || Ok(run.state.clone()))
                    .await?;
            }
            run.join("tools", tools.each(&[(); 10]), alkstore::DAY)
                .await?;
            run.sleep("wait", alkstore::DAY).await
        });
    assert_eq!(worker.drain_now().await?.failures, []);
    let request = Request::get(format!("/job?id={id}")).body(Body::empty())?;
    let response = router(fixture.store.clone(), PageOpts::default())
        .oneshot(request)
        .await?;
    assert!(response.status().is_success());
    let bytes = to_bytes(response.into_body(), usize::MAX).await?.len();
    print_header(
        &format!("{engine}: a workflow's page"),
        &["values of 1 MB", "KB"],
    );
    print_row(&["25".to_owned(), (bytes / 1000).to_string()]);
    fixture.store.close().await;
    Ok(())
}

async fn render(dashboard: &Router, path: &str, rows: usize) -> Result<Duration> {
    let request = Request::get(path).body(Body::empty())?;
    let started = Instant::now();
    let response = dashboard.clone().oneshot(request).await?;
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await?;
    let time = started.elapsed();

    // An error page or an ignored filter would also be fast.
    let html = str::from_utf8(&body)?;
    assert!(status.as_u16() < 400, "{path}: {html}");
    assert_eq!(
        html.matches("<th class=\"job\" scope=\"row\">").count(),
        rows,
        "{path}"
    );
    Ok(time)
}
