//! Workflows whose retries only replay a stored failure.

use std::time::Duration;

use alkstore::worker::StepRetry;
use alkstore::{DAY, HOUR, MINUTE, Result};
use rstest::rstest;

use super::output::{assert_omits, assert_says, assert_skips, next_request};
use super::service::{Jobs, Service, Worker, long_retries, one_attempt};
use crate::site::shows;
use crate::support::{Target, check};

const RESTART: &str = "/repair?queue=orders&action=restart";
const RUN_NOW: &str = "/repair?queue=orders&action=run-now";
const NEEDS_REVIEW: &str = "not safe to restart in bulk";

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
            run.try_step("charge", retry, charge).await?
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
    assert_says(&findings, "restart orders --failed");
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
    let preview = format!("/restart?id={}&step=2", ids[0]);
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

#[rstest]
#[case::ignored("ignores the failure")]
#[case::reworded("rewords the failure")]
#[case::timed_out("waits for a signal")]
#[tokio::test]
async fn an_error_that_does_not_name_the_step_gets_conditional_advice(
    #[case] handler: &'static str,
) -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", long_retries())?;
    let worker = service
        .worker()
        .handle(orders.slots(1), async move |mut run, order| {
            let is_paid = if handler == "waits for a signal" {
                run.signal::<u32>("pay", Duration::ZERO).await?.is_some()
            } else {
                let pay = async || run.state.call("pay", order);
                run.try_step("pay", StepRetry::attempts(1), pay)
                    .await?
                    .is_ok()
            };
            if !is_paid && handler != "ignores the failure" {
                return Err("not paid".into());
            }
            run.state.call("mail", order)
        });
    let id = orders.job(&1).send().await?;
    assert_eq!(worker.drain_now().await?.retried, 1);
    service.says(
        &format!("why {id}"),
        "why the workflow fails, only a restart",
    );
    assert_omits(&service.cli("run-now orders --retrying").await, "stored");
    service.clock.advance(10 * MINUTE);
    assert_says(&service.findings_about(id).await, "alkstore run-now");
    let report = service.cli("restart orders --failed --yes").await;
    assert_skips(&report, &[id], NEEDS_REVIEW);

    service.provider.set_available(true);
    service.cli(&format!("signal orders pay 1 --id {id}")).await;
    let run_now = format!("run-now orders {id}");
    assert_says(&service.why(id).await, &run_now);
    service.cli(&run_now).await;
    if handler != "ignores the failure" {
        assert_eq!(worker.drain_now().await?.retried, 1);
        service
            .cli(&format!("restart orders --id {id} --from pay --yes"))
            .await;
    }
    assert_eq!(worker.drain_now().await?.done, 1);
    Ok(())
}

#[rstest]
#[case::live(false)]
#[case::dead(true)]
#[tokio::test]
async fn the_advice_for_a_failed_call_leads_to_a_restart(#[case] is_dead: bool) -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let opts = if is_dead { one_attempt } else { long_retries };
    let orders = service.queue("orders", opts())?;
    let mail = service.queue("mail", one_attempt())?;
    let worker = service.worker().handle(mail.slots(1), async |run, order| {
        run.step("send", async || run.state.call("send", order))
            .await
    });
    let worker = worker.handle(orders.slots(1), async move |mut run, order| {
        Ok(run.call::<()>("confirm", mail.job(&order), DAY).await??)
    });
    let id = orders.job(&1).send().await?;
    worker.drain_now().await?;
    service.says("restart orders --failed", NEEDS_REVIEW);
    let answer = service.says(&format!("why {id}"), "which sends new ones");
    assert_says(&answer, "\"confirm\"");
    assert_omits(&answer, "alkstore requeue");
    service.clock.advance(10 * MINUTE);
    assert_says(&service.findings_about(id).await, "alkstore restart");
    if is_dead {
        service.says("requeue orders --all", "replays the stored failure");
    }

    service.provider.set_available(true);
    let restart = format!("restart orders --id {id} --from confirm --accept-risks --yes");
    service.cli(&restart).await;
    assert_eq!(worker.drain_now().await?.done, 2);
    Ok(())
}

#[tokio::test]
async fn an_expired_workflow_needs_a_restart_unless_it_was_failing_in_a_later_step() -> Result<()> {
    const HAS_FALLBACK: u32 = 2;
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", long_retries())?;
    let worker = service
        .worker()
        .handle(orders.slots(1), async |run, order| {
            let charge = async || run.state.call("charge", order);
            let charged = run
                .try_step("charge", StepRetry::attempts(1), charge)
                .await?;
            if charged.is_err() && order == HAS_FALLBACK {
                let invoice = async || run.state.call("invoice", order);
                return run.step("invoice", invoice).await;
            }
            charged
        });
    let ids = orders.each(&[1, HAS_FALLBACK]).expires(HOUR).send().await?;
    assert_eq!(worker.drain_now().await?.retried, 2);
    service.clock.advance(DAY);
    orders.sweep_expired().await?;
    service.provider.set_available(true);

    let id = ids[0];
    let answer = service.says(&format!("why {id}"), "restart from the failed step");
    assert_omits(&answer, "alkstore requeue");
    let restart = format!("restart orders --id {id} --from charge --accept-risks --yes");
    service.cli(&restart).await;
    assert_eq!(service.effects(&worker).await?, ["charge 1"]);
    service.follow_why(ids[1], "requeue orders").await;
    assert_eq!(service.effects(&worker).await?, ["invoice 2"]);
    Ok(())
}
