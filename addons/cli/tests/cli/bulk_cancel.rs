//! Cancelling jobs in bulk.

use alkstore::{EnqueueOpts, JobState, Result};
use alkstore_cli::serve::{PageOpts, router};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use rstest::rstest;

use crate::site::{assert_guarded, get, post, send, shows, values};
use crate::support::{SEED, Target, check, run};

fn next_request(page: &str) -> String {
    format!("/{}", values(page, "method=\"post\" action=\"")[0])
}

/// Confirms a preview and continues to the end. Returns the number of requests and the final URL.
async fn confirm(site: &Router, mut page: String) -> (usize, String) {
    for requests in 1..10 {
        let request = Request::post(next_request(&page)).body(Body::empty());
        let response = send(site, request.expect("a request")).await;
        if let Some(url) = response.headers().get("location") {
            return (requests, url.to_str().expect("a URL").to_owned());
        }
        let body = to_bytes(response.into_body(), usize::MAX).await;
        page = String::from_utf8_lossy(&body.expect("a body")).into_owned();
        assert!(page.contains("so far"), "{page}");
    }
    panic!("the cancel doesn't finish: {page}");
}

/// Gives one of the seed's five live jobs in `mail` an error, and adds two grouped jobs.
fn seeded(target: Target) -> Target {
    let failed = r#""last_error":"timed out""#;
    let seed = SEED.replacen(r#""last_error":null"#, failed, 1);
    assert!(run(&target.url(), &["import"], seed).status.success());
    for payload in ["1", "2"] {
        target.run(&["enqueue", "mail", payload, "--group", "<ada>"]);
    }
    target.run(&["pause", "mail"]);
    target
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_cli_cancels_only_the_selected_jobs(#[case] target: Target) -> Result<()> {
    let target = seeded(target);
    for (flags, status, expected) in [
        ("--yes", 2, "required"),
        ("--limit 1 --yes", 2, "required"),
        ("1 --all --yes", 2, "cannot be used"),
        ("--error= --yes", 2, "value"),
        ("--state dead --yes", 2, "invalid value"),
        ("--all", 0, "would cancel 7 jobs"),
        ("--error timed --yes", 0, "cancelled 1 job"),
        ("--group <ada> --yes", 0, "cancelled 2 jobs"),
        ("--state processing --yes", 0, "cancelled 2 jobs"),
        ("--all --limit 1 --yes", 0, "cancelled 1 job"),
        ("--all --yes --json", 0, "\"cancelled\": 1"),
    ] {
        check(&target, &format!("cancel mail {flags}"), status, expected);
    }
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_dashboard_cancels_only_the_selected_jobs(#[case] target: Target) -> Result<()> {
    let target = seeded(target);
    let store = target.open().await;
    let opts = PageOpts::default().behind_own_login().allow_changes(true);
    let site = router(store.clone(), opts.clone());
    let hidden = router(store.clone(), opts.hide_data(true));
    let path = "/cancel-jobs?queue=mail";
    assert_guarded(&store, &format!("{path}&last_id=99"), "").await;
    assert_eq!(
        post(&site, path, &[], "").await,
        400,
        "there was no preview"
    );
    for (site, field, status) in [
        (&site, "state=dead", 400),
        (&site, "limit=-1", 400),
        (&site, "grup=a", 400),
        (&site, "after=x", 400),
        (&hidden, "group=a", 403),
        (&hidden, "error=a", 403),
    ] {
        let path = format!("{path}&last_id=99&{field}");
        assert_eq!(get(site, &path).await.0, status, "{field}");
        assert_eq!(post(site, &path, &[], "").await, status, "{field}");
    }
    shows(&site, &format!("{path}&error=refused"), &[">0 jobs"]).await;
    for (fields, count) in [
        ("group=%3Cada%3E", 2),
        ("state=processing", 2),
        ("error=timed", 1),
        ("limit=1", 1),
        ("state=&group=&error=&limit=", 1),
    ] {
        let page = shows(
            &site,
            &format!("{path}&{fields}"),
            &[&format!("Cancel {count} job")],
        )
        .await;
        assert!(!page.contains("<ada>"));
        let (_, url) = confirm(&site, page).await;
        assert!(url.ends_with(&format!("count={count}")), "{fields}: {url}");
    }
    Ok(())
}

#[tokio::test]
async fn a_large_cancel_takes_several_requests_and_spares_newer_jobs() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let queue = store.outbox("hooks")?.queue().clone();
    queue.clone().typed().each(&vec![1; 5001]).send().await?;
    let site = router(
        store,
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    let page = shows(
        &site,
        "/cancel-jobs?queue=outbox:hooks",
        &["Cancel 5001 jobs"],
    )
    .await;
    let newer = queue.enqueue(&1, EnqueueOpts::default()).await?;
    let (requests, url) = confirm(&site, page).await;
    assert!(requests > 1 && url.ends_with("count=5001"), "{url}");
    let left = queue.jobs(JobState::Pending, None, 9).await?.jobs;
    assert_eq!(Vec::from_iter(left.iter().map(|job| job.id)), [newer]);
    Ok(())
}

#[tokio::test]
async fn a_preview_keeps_the_state_and_asks_for_a_pause() {
    let target = Target::sqlite().seed();
    let site = router(
        target.open().await,
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    shows(
        &site,
        "/queue?name=mail&state=processing",
        &["cancel-jobs?queue=mail&amp;state=processing"],
    )
    .await;
    let warning = "Pause the queue first";
    shows(
        &site,
        "/cancel-jobs?queue=mail&state=processing",
        &[warning],
    )
    .await;
    check(&target, "cancel mail --state processing", 0, warning);
    assert!(!check(&target, "cancel mail --state pending", 0, "").contains(warning));
    target.run(&["pause", "mail"]);
    assert!(!check(&target, "cancel mail --state processing", 0, "").contains(warning));
}
