//! Finding, signalling and cancelling one workflow with the CLI and the dashboard.

use alkstore::worker::{Drained, Failure};
use alkstore::{BoxedStore, DAY, OnConflict, QueueOpts, Result};
use alkstore_cli::serve::{PageOpts, router};
use axum::Router;
use axum::http::StatusCode;
use rstest::rstest;

use crate::site::{get, post};
use crate::support::{Target, check};

/// Runs the checkouts until they wait for a payment. The one with the key `cy` dies until it is
/// requeued.
pub(crate) async fn drain(store: &BoxedStore) -> Result<Drained> {
    let checkouts = store.queue("checkouts", QueueOpts::default())?.typed();
    let worker = store.worker("w", ());
    let worker = worker.handle(checkouts.slots(1), async |mut run, ()| {
        run.step("reserve", async || Ok(())).await?;
        let is_requeued = run.run_id.is_some_and(|id| id != run.id);
        if run.unique_key.as_deref() == Some("cy") && !is_requeued {
            return Err(Failure::permanent("outage"));
        }
        assert_eq!(run.signal("<paid>", DAY).await?, Some(250));
        Ok(())
    });
    worker.drain_now().await
}

pub(crate) async fn start_checkouts(target: &Target) -> Result<(BoxedStore, [i64; 3])> {
    let store = target.open().await;
    let checkouts = store.queue("checkouts", QueueOpts::default())?.typed();
    let send = async |key| {
        checkouts
            .job(&())
            .unique(key, OnConflict::Keep)
            .send()
            .await
    };
    let sent = [send("ada").await?, send("bob").await?, send("cy").await?];
    drain(&store).await?;
    Ok((store, sent.map(|job| job.id)))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_cli_finds_and_cancels_a_workflow_by_key_or_original_id(
    #[case] target: Target,
) -> Result<()> {
    let (store, [ada, bob, cy]) = start_checkouts(&target).await?;
    for (line, status, expected) in [
        ("job --queue checkouts --key bob", 0, &*format!("id {bob} ")),
        ("job --queue checkouts --key cy", 0, "state dead"),
        ("job --queue checkouts --key dee", 4, "no live or dead job"),
        (&format!("job {bob} --queue checkouts"), 0, "bob"),
        (&format!("job {bob} --queue other"), 4, "no job"),
        ("job --key bob", 2, "--queue"),
        ("request-cancel checkouts --key ada", 0, "add --yes"),
        ("request-cancel checkouts --id 0", 4, "no matching"),
        ("request-cancel checkouts --id 0 --yes", 4, "no matching"),
        ("request-cancel checkouts --key bob --yes", 0, "next wait"),
        (
            &format!("request-cancel checkouts --id {cy} --yes"),
            0,
            "after a requeue",
        ),
    ] {
        check(&target, line, status, expected);
    }
    let requeued = check(
        &target,
        &format!("requeue checkouts {cy} --yes"),
        0,
        &format!("job {cy} is now job "),
    );
    let (_, id) = requeued.rsplit_once(' ').expect("the new id");
    check(
        &target,
        &format!("job {cy}"),
        0,
        &format!("id {id} queue checkouts"),
    );

    assert_eq!(drain(&store).await?.cancelled, 2);
    check(&target, &format!("job {ada}"), 0, "waits for the signal");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_dashboard_signals_and_cancels_workflows(#[case] target: Target) -> Result<()> {
    let (store, [ada, bob, _]) = start_checkouts(&target).await?;
    let read_only = router(store.clone(), PageOpts::default().behind_own_login());
    let site = router(
        store.clone(),
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    let prefilled = r#"name="name" value="&lt;paid&gt;""#;
    assert!(
        get(&site, &format!("/job?id={ada}"))
            .await
            .1
            .contains(prefilled)
    );
    assert!(
        !get(&read_only, &format!("/job?id={ada}"))
            .await
            .1
            .contains("method=\"post\"")
    );

    let pay = &format!("queue=checkouts&id={ada}&name=%3Cpaid%3E&value=250");
    let actions = [
        ("/signal", pay),
        ("/request-cancel", &format!("queue=checkouts&id={bob}")),
    ];
    for (path, form) in actions {
        let cross_site = [("sec-fetch-site", "cross-site")];
        assert_eq!(
            post(&site, path, &cross_site, form).await,
            StatusCode::FORBIDDEN
        );
        assert_eq!(
            post(&read_only, path, &[], form).await,
            StatusCode::FORBIDDEN
        );
    }
    for invalid in [
        pay.replace("value=250", "value=x"),
        pay.replace("%3Cpaid%3E", ""),
    ] {
        assert_eq!(
            post(&site, "/signal", &[], &invalid).await,
            StatusCode::BAD_REQUEST
        );
    }
    let drained = drain(&store).await?;
    assert_eq!(
        (drained.done, drained.cancelled, drained.retried),
        (0, 0, 0)
    );

    for (path, form) in actions {
        assert_eq!(post(&site, path, &[], form).await, StatusCode::SEE_OTHER);
    }
    let drained = drain(&store).await?;
    assert_eq!((drained.done, drained.cancelled), (1, 1));
    for (path, form) in actions {
        assert_eq!(post(&site, path, &[], form).await, StatusCode::NOT_FOUND);
    }

    // A worker can finish the workflow before the browser follows the redirect.
    let (status, page) = get(&site, &format!("/job?id={ada}&done=signalled")).await;
    assert!(
        status == StatusCode::OK && page.contains("Sent the signal"),
        "{page}"
    );
    Ok(())
}

#[tokio::test]
async fn a_mounted_dashboard_works_with_or_without_a_trailing_slash() {
    let target = Target::sqlite().seed();
    let site = Router::new().nest_service(
        "/ops",
        router(target.open().await, PageOpts::default().behind_own_login()),
    );
    for (path, needs_base) in [("/ops", true), ("/ops/", false), ("/ops/streams", false)] {
        let (status, page) = get(&site, path).await;
        assert_eq!(status, StatusCode::OK, "{path}");
        assert_eq!(
            page.contains(r#"<base href="./ops/">"#),
            needs_base,
            "{path}"
        );
    }
}
