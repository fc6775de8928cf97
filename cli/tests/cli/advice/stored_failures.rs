//! Workflows whose retries only replay a stored failure.

use std::time::Duration;

use alkstore::worker::StepRetry;
use alkstore::{DAY, MINUTE, Result};
use rstest::rstest;

use super::output::{assert_omits, assert_says, assert_skips, next_request};
use super::service::{Jobs, Service, Worker, long_retries, one_attempt};
use crate::site::shows;
use crate::support::{Target, check};

const RESTART: &str = "/repair?queue=orders&action=restart";
const RUN_NOW: &str = "/repair?queue=orders&action=run-now";

/// This order is charged in a plain step, whose failure isn't stored.
const PLAIN: u32 = 0;

fn shop(service: &Service) -> Result<(Jobs, Worker)> {
    let orders = service.queue("orders", long_retries())?;
    let worker = service
        .worker()
        .handle(orders.slots(1), async |run, order| {
            run.step("reserve", async || run.state.record("reserve", order))
                .await?;
            let charge = async || run.state.call("charge", order);
            if order == PLAIN {
                return run.step("charge", charge).await;
            }
            let retry = StepRetry::attempts(3).backoff(Duration::ZERO);
            Ok(run.try_step("charge", retry, charge).await??)
        });
    Ok((orders, worker))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_cli_advises_a_restart_which_repairs_retrying_workflows(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let (orders, worker) = shop(&service)?;
    let ids = orders.each(&[1, 2, 3]).send().await?;
    orders.job(&4).max_attempts(1).send().await?;
    assert_eq!(service.effects(&worker).await?.len(), 4);
    service.clock.advance(10 * MINUTE);
    service.provider.set_available(true);

    assert_eq!(
        service.json(&format!("why {}", ids[0])).await[0]["reason"],
        "failed_step"
    );
    assert_says(&service.why(ids[0]).await, "stored");
    let findings = service.findings_about(ids[0]).await;
    assert_says(&findings, "restart QUEUE --failed");
    assert_omits(&findings, "alkstore run-now");

    service.follow_why(ids[0], "restart orders").await;
    assert_eq!(service.effects(&worker).await?, ["charge 1"]);
    assert_eq!(service.json("restart orders --failed").await["changed"], 3);
    service
        .cli("restart orders --failed --error 404 --yes")
        .await;
    assert_eq!(service.effects(&worker).await?, [""; 0]);

    // One command repairs both the retrying workflows and the dead one.
    service
        .cli("restart orders --failed --error 503 --yes")
        .await;
    assert!(
        orders.get_job(ids[1]).await?.is_some(),
        "the id has changed"
    );
    let mut charges = service.effects(&worker).await?;
    charges.sort();
    assert_eq!(charges, ["charge 2", "charge 3", "charge 4"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_dashboard_restarts_retrying_workflows_without_showing_hidden_errors(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let (orders, worker) = shop(&service)?;
    let ids = orders.each(&[1, 2]).send().await?;
    assert_eq!(service.effects(&worker).await?.len(), 2);
    service.clock.advance(10 * MINUTE);
    service.provider.set_available(true);

    let job_page = format!("/job?id={}", ids[0]);
    assert_says(&service.hidden_page(&job_page).await, "stored");
    assert_says(&service.hidden_page("/").await, "restart");
    let preview = format!("/restart?queue=orders&id={}&step=2", ids[0]);
    shows(
        &service.site,
        &job_page,
        &[&preview[1..].replace('&', "&amp;")],
    )
    .await;
    for path in [
        &preview,
        RESTART,
        RUN_NOW,
        "/queue?name=orders&state=retrying",
    ] {
        service.hidden_page(path).await;
    }

    let fields = [
        ("queue", "orders"),
        ("id", &ids[0].to_string()),
        ("step", "2"),
    ];
    service.submit("/restart", &fields).await;
    assert_eq!(service.effects(&worker).await?, ["charge 1"]);
    let confirm = next_request(&shows(&service.site, RESTART, &[]).await);
    service.submit(&confirm.expect("a button"), &[]).await;
    assert_eq!(service.effects(&worker).await?, ["charge 2"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn run_now_warns_about_stored_failures_and_a_restart_leaves_other_failures_alone(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let (orders, worker) = shop(&service)?;
    let run_now = "run-now orders --retrying";
    let plain = orders.job(&PLAIN).send().await?;
    let dead = orders.job(&PLAIN).max_attempts(1).send().await?;
    worker.drain_now().await?;
    assert_omits(&service.why(plain).await, "stored");
    assert_omits(&service.cli(run_now).await, "stored");
    assert_omits(&service.page(RUN_NOW).await, "stored");

    orders.job(&1).send().await?;
    worker.drain_now().await?;
    assert_says(&service.cli(run_now).await, "stored");
    assert_says(&service.page(RUN_NOW).await, "stored");
    check(&service.target, &format!("{run_now} --yes"), 0, "stored");
    assert_eq!(worker.drain_now().await?.retried, 2);
    assert_says(&service.submit(RUN_NOW, &[]).await, "stored");
    assert_eq!(worker.drain_now().await?.retried, 2);
    assert_eq!(
        service.effects(&worker).await?,
        ["reserve 0", "reserve 0", "reserve 1"]
    );

    service.provider.set_available(true);
    assert_skips(
        &service.cli("restart orders --failed --yes").await,
        &[dead],
        "",
    );
    assert_eq!(service.effects(&worker).await?, ["charge 1"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_replayed_call_is_reported_as_stored_without_advice_to_run_it_now(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let orders = service.queue("orders", long_retries())?;
    let mail = service.queue("mail", one_attempt())?;
    let worker = service
        .sender(&mail)
        .handle(orders.slots(1), async move |mut run, order| {
            Ok(run.call::<()>("confirm", mail.job(&order), DAY).await??)
        });
    let id = orders.job(&1).send().await?;
    let drained = worker.drain_now().await?;
    assert_eq!((drained.dead, drained.retried), (1, 1));
    service.clock.advance(10 * MINUTE);

    let answer = service.why(id).await;
    assert_says(&answer, "stored");
    assert_omits(&answer, "alkstore run-now");
    assert_omits(&service.findings_about(id).await, "alkstore run-now");
    assert_says(
        &service.hidden_page(&format!("/job?id={id}")).await,
        "stored",
    );
    service.hidden_page("/").await;
    Ok(())
}
