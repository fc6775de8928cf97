//! Workflows with concurrent steps, and those whose handler has changed.

use std::time::Duration;

use alkstore::worker::{Failure, StepRetry};
use alkstore::{DAY, HOUR, JobState, MINUTE, Result};

use super::output::{assert_omits, assert_says, visible_text};
use super::service::{Service, long_retries, one_attempt};
use crate::site::wait_for;
use crate::support::Target;

const fn every(delay: Duration) -> StepRetry {
    StepRetry::attempts(99).backoff(delay).backoff_max(delay)
}

#[tokio::test]
async fn a_polling_branch_does_not_hide_failing_siblings() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", long_retries())?;
    let worker = service
        .worker()
        .handle(orders.slots(1), async |run, order| {
            let call =
                |name| run.try_step(name, every(DAY), async || run.state.call("call", order));
            let poll = run.try_step("poll", every(HOUR), async || {
                Err::<(), _>(Failure::not_yet("pending"))
            });
            run.all((poll, call("charge"), call("reserve")))
                .await
                .map(drop)
        });
    let id = orders.job(&1).send().await?;
    service.effects(&worker).await?;
    service.clock.advance(20 * MINUTE);
    assert_says(&service.why(id).await, "\"charge\" has been failing");
    assert_says(&service.findings_about(id).await, "HTTP 503");
    assert_says(&service.cli("jobs orders").await, "charge");
    assert_says(&service.page("/queue?name=orders").await, "Retrying 1");

    service.provider.set_available(true);
    service.cli("run-now orders --retrying --yes").await;
    assert_eq!(service.effects(&worker).await?, ["call 1", "call 1"]);
    assert_says(&service.why(id).await, "polling");
    Ok(())
}

/// "a" and "c" fail, and "b" succeeds on its second try.
#[tokio::test]
async fn the_advice_names_the_branch_whose_error_the_workflow_died_of() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", long_retries())?;
    let worker = service
        .worker()
        .handle(orders.slots(1), async |run, order| {
            let call = async |name| {
                let body = async || {
                    if name == "b" && run.claims > 1 {
                        Ok(())
                    } else {
                        run.state.call(name, order)
                    }
                };
                run.try_step(name, StepRetry::attempts(2), body).await?
            };
            run.all((call("a"), call("b"), call("c"))).await.map(drop)
        });
    let id = orders.job(&1).send().await?;
    worker.drain_for(&service.clock, MINUTE).await?;
    assert_says(&service.why(id).await, "Earlier steps won't repeat");
    worker.drain_for(&service.clock, 2 * DAY).await?;
    for advice in [
        service.why(id).await,
        service.findings_about(id).await.replace('\\', ""),
    ] {
        assert_says(&advice, "\"a\"");
        assert_omits(&advice, "\"c\"");
    }
    Ok(())
}

#[rstest::rstest]
#[tokio::test]
async fn a_refused_workflow_is_repaired_with_a_guard(
    #[values(false, true)] is_dead: bool,
    #[values(false, true)] is_saga: bool,
) -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", one_attempt())?;
    let refunds = service.queue("refunds", one_attempt())?;
    let deploy = |name: &'static str, has_guard: bool| {
        let (worker, refunds) = (service.worker(), refunds.clone());
        worker.handle(orders.slots(1), async move |mut run, order| {
            if is_saga {
                run.add_compensation("refund", refunds.job(&order)).await?;
            }
            let is_old = has_guard && run.will_replay("charge").await?;
            let name = if is_old { "charge" } else { name };
            run.step(name, async || run.state.record("charge", order))
                .await?;
            run.sleep("wait", MINUTE).await?;
            run.point_of_no_return("ship", async || run.state.record("ship", order))
                .await
        })
    };
    // Only its expiry can kill a refused workflow.
    let lifetime = if is_dead { 10 * MINUTE } else { DAY };
    let id = orders.job(&1).expires(lifetime).send().await?;
    assert_eq!(
        service.effects(&deploy("charge", false)).await?,
        ["charge 1"]
    );
    deploy("pay", false)
        .drain_for(&service.clock, 20 * MINUTE)
        .await?;
    orders.sweep_expired().await?;
    for advice in [
        service.why(id).await,
        service.findings_about(id).await,
        visible_text(&wait_for(&service.site, "/", "hash order").await),
        service.page(&format!("/job?id={id}")).await,
    ] {
        // The error has similar words, so these must be the tools' own.
        assert_says(&advice.replace("handler's ", ""), "the change with");
        assert_says(&advice, "steps that depend on hash order");
        assert_omits(&advice, "send a new one");
    }
    let verb = if is_dead { "requeue" } else { "run-now" };
    let command = format!("{verb} orders {id}");
    assert_says(&service.why(id).await, &command);
    let yes = if is_dead { " --yes" } else { "" };
    service.cli(&(command + yes)).await;
    assert_eq!(service.effects(&deploy("pay", true)).await?, ["ship 1"]);
    Ok(())
}

#[tokio::test]
async fn only_the_refused_child_is_said_to_have_changed() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let (orders, hotels) = (
        service.queue("orders", one_attempt())?,
        service.queue("hotels", one_attempt())?,
    );
    let deploy = |name: &'static str| {
        let children = hotels.clone();
        let parent = service
            .worker()
            .handle(orders.slots(1), async move |mut run, order| {
                Ok(run.call::<()>("hotel", children.job(&order), DAY).await??)
            });
        parent.handle(hotels.slots(1), async move |mut run, _| {
            run.step(name, async || Ok(())).await?;
            run.sleep("wait", MINUTE).await
        })
    };
    let id = orders.job(&1).send().await?;
    deploy("book").drain_now().await?;
    let drained = deploy("book v2").drain_for(&service.clock, HOUR).await?;
    assert_eq!((drained.dead, drained.retried), (0, 1));
    assert_omits(&service.why(id).await, "waiting for a deploy");
    let child = hotels.jobs(JobState::Pending, None, 1).await?.jobs[0].id;
    // The refusal came after the sleep, which ends up to a second late.
    let answer = service.why(child).await.replace("58 min", "59 min");
    assert_says(&answer, "waiting for a deploy for 59 min");
    Ok(())
}

#[tokio::test]
async fn an_optional_branch_is_not_blamed_and_one_restart_retries_both() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", one_attempt())?;
    let worker = service
        .worker()
        .handle(orders.slots(1), async |run, order| {
            let call = async |name| {
                run.try_step(name, StepRetry::attempts(1), async || {
                    run.state.call(name, order)
                })
                .await
            };
            let (_optional, paid) = run.all((call("ads"), call("pay"))).await?;
            paid
        });
    let id = orders.job(&1).send().await?;
    service.effects(&worker).await?;
    assert_says(&service.why(id).await, "the step \"pay\" failed");
    service.provider.set_available(true);
    service.follow_why(id, "restart").await;
    assert_eq!(service.effects(&worker).await?, ["ads 1", "pay 1"]);
    Ok(())
}
