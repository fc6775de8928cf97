//! The time to render dashboard pages, measured through the router without a network.

use std::time::{Duration, Instant};

use alkstore_benches::PAYLOAD;
use alkstore_benches::table::{millis, print_header, print_row, quantile};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_test_postgres::PostgresServer;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use tower::ServiceExt as _;

use crate::Result;
use crate::fixture::{Backlog, Fixture, QUEUE};

const BASELINE: usize = 1000;
/// Postgres may switch to a generic plan after a statement's fifth execution.
const WARM_UP_ROUNDS: usize = 10;

/// Each page's label, query and number of jobs. A filter without matches is the worst case for a
/// query that scans.
const PAGES: [(&str, &str, usize); 6] = [
    ("suspended", "state=suspended", 50),
    ("by a rare wait", "state=suspended&wait=approved", 50),
    ("by age", "state=suspended&older_than=3600", 50),
    ("by age, no match", "state=suspended&older_than=604800", 0),
    ("by an unknown wait", "state=suspended&wait=unknown", 0),
    ("pending", "state=pending", 50),
];

pub(crate) async fn compare(
    engine: &str,
    server: Option<&PostgresServer>,
    workflows: usize,
    rounds: usize,
) -> Result {
    let fixtures = [
        Fixture::new(server, Backlog::Workflows, BASELINE).await?,
        Fixture::new(server, Backlog::Workflows, workflows).await?,
    ];
    let dashboards = fixtures
        .each_ref()
        .map(|fixture| router(fixture.store.clone(), PageOpts::default()));
    print_header(
        &format!("{engine}: list pages by number of waiting workflows, median of {rounds}, ms"),
        &[
            "page",
            &BASELINE.to_string(),
            &workflows.to_string(),
            "ratio",
        ],
    );
    let lists =
        PAGES.map(|(label, query, jobs)| (label, format!("/queue?name={QUEUE}&{query}"), jobs));
    // The overview goes last, because it starts `doctor` in the background. On a large database
    // it shows cached counts.
    let overview = ("overview", "/".to_owned(), 0);
    for (label, path, jobs) in lists.into_iter().chain([overview]) {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..WARM_UP_ROUNDS + rounds {
            for (dashboard, times) in dashboards.iter().zip(&mut times) {
                times.push(render(dashboard, &path, jobs).await?);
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

async fn render(dashboard: &Router, path: &str, jobs: usize) -> Result<Duration> {
    let request = Request::get(path).body(Body::empty())?;
    let started = Instant::now();
    let response = dashboard.clone().oneshot(request).await?;
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await?;
    let time = started.elapsed();

    // An error page or an ignored filter would also be fast.
    let html = str::from_utf8(&body)?;
    assert!(status.is_success(), "{path}: {html}");
    assert_eq!(html.matches(PAYLOAD).count(), jobs, "{path}");
    Ok(time)
}
