//! Findings, activity and metrics.

use alkstore::worker::{Done, Failure, StepRetry};
use alkstore::{DAY, EnqueueOpts, QueueOpts, Result, StopToken};
use alkstore_cli::serve::{PageOpts, router};
use axum::body::Body;
use axum::http::Request;
use rstest::rstest;

use crate::site::{get, post, send, wait_for};
use crate::support::{Target, check};

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_queue_that_keeps_up_is_shown_with_its_workers(#[case] target: Target) -> Result<()> {
    let (store, stop) = (target.open().await, StopToken::new());
    let mail = store.queue("mail", QueueOpts::default())?.typed::<()>();
    mail.enqueue(&(), EnqueueOpts::default()).await?;
    let worker =
        store
            .worker("<mailer>", stop.clone())
            .handle(mail.slots(1), async |attempt, ()| {
                attempt.state.cancel();
                Ok(Done)
            });
    worker.run(stop).await?;
    let site = router(store, PageOpts::default().behind_own_login());
    for (path, expected) in [
        ("/", "in the last hour: 1 done, 0 failed"),
        ("/queue?name=mail", "&lt;mailer&gt;-"),
        (
            "/metrics",
            r#"alkstore_queue_jobs{queue="mail",state="ready"} 0"#,
        ),
        ("/metrics", r#"alkstore_queue_idle_seconds{queue="mail"}"#),
    ] {
        let (_, page) = get(&site, path).await;
        assert!(page.contains(expected), "{path}: {page}");
    }
    Ok(())
}

#[tokio::test]
async fn findings_are_reused_until_the_page_changes_something() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let site = router(
        store.clone(),
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    wait_for(&site, "/", "No problems found").await;
    store.queue("a", QueueOpts::default())?.pause().await?;
    assert!(get(&site, "/").await.1.contains("No problems found"));
    post(&site, "/pause", &[], "queue=<b>").await;
    let page = wait_for(&site, "/", "2 findings").await;
    assert!(
        page.contains("queue &lt;b&gt;</bdi></strong>: <bdi dir=\"ltr\">paused"),
        "{page}"
    );
    assert!(
        get(&site, "/metrics")
            .await
            .1
            .contains("\nalkstore_findings 2\n")
    );
    Ok(())
}

#[tokio::test]
async fn metrics_escape_labels_and_need_the_token() -> Result<()> {
    let target = Target::sqlite().seed();
    let store = target.open().await;
    target.run(&["publish", "a\"b\\c\nd", "1"]);
    let site = router(store.clone(), PageOpts::default().behind_own_login());
    let (_, text) = get(&site, "/metrics").await;
    for expected in [
        r#"alkstore_stream_head{stream="a\"b\\c\nd"} 1"#,
        r#"alkstore_queue_jobs{queue="mail",state="dead"} 2"#,
        r#"alkstore_queue_paused{queue="thumbnails"} 1"#,
        r#"alkstore_consumer_lag{stream="orders",consumer="billing"} 2"#,
        "# TYPE alkstore_queue_jobs gauge",
    ] {
        assert_eq!(
            text.lines().filter(|line| *line == expected).count(),
            1,
            "{expected}: {text}"
        );
    }
    let guarded = router(store.clone(), PageOpts::default().token("secret"));
    for (value, status) in [("", 401), ("Bearer wrong", 401), ("Bearer secret", 200)] {
        let request = Request::get("/metrics")
            .header("authorization", value)
            .body(Body::empty());
        assert_eq!(
            send(&guarded, request.expect("a request")).await.status(),
            status
        );
    }
    store.close().await;
    assert_eq!(get(&site, "/metrics").await.0, 503);
    Ok(())
}

#[rstest]
#[case::retrying_at_one_step(9, 1, "10 jobs have been retrying step \"charge-0\" for")]
#[case::retrying_at_two_steps(9, 2, "10 jobs have been retrying for")]
#[case::dead_of_one_step(1, 1, "a failed step: step \"charge-0\": HTTP 503")]
#[case::dead_of_two_steps(1, 2, "a failed step: HTTP 503")]
#[tokio::test]
async fn doctor_names_a_step_only_if_all_jobs_share_it(
    #[case] tries: u8,
    #[case] steps: u8,
    #[case] expected: &str,
) -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let orders = store.queue("orders", QueueOpts::default())?.typed::<u8>();
    for order in 0..10_u8 {
        orders.job(&(order % steps)).send().await?;
    }
    let worker = store.worker("shop", ());
    let worker = worker.handle(orders.slots(1), async move |run, card: u8| {
        let name = format!("charge-{card}");
        let retry = StepRetry::attempts(tries.into())
            .backoff(DAY)
            .backoff_max(DAY);
        let down = async || Err::<(), _>(Failure::from("HTTP 503"));
        let charged = run.try_step(&name, retry, down).await?;
        charged.map_err(Failure::permanent)
    });
    worker.drain_now().await?;
    check(&target, "doctor", 3, expected);
    Ok(())
}
