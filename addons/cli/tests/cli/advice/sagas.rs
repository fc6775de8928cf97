//! Sagas for which the usual repair would refund too much, too late or wrongly.

use alkstore::{DAY, JobState, OnConflict, RestartRisk, Result};
use rstest::rstest;
use serde_json::json;

use super::output::{assert_omits, assert_says, assert_skips, next_request};
use super::service::{Jobs, Service, TOOLS, Worker, ids_in, long_retries, one_attempt};
use crate::site::shows;
use crate::support::{Target, check};

/// This order needs no charge, so during the outage it fails in its point of no return.
const PREPAID: u32 = 0;

fn shop(service: &Service, orders: &Jobs) -> Result<Worker> {
    let (refunds, worker) = service.refunds()?;
    Ok(worker.handle(orders.slots(1), async move |run, order| {
        run.add_compensation("refund", refunds.job(&order)).await?;
        if order != PREPAID {
            run.step("charge", async || run.state.call("charge", order))
                .await?;
        }
        run.point_of_no_return("ship", async || run.state.call("ship", order))
            .await
    }))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_bulk_purge_does_not_refund_an_order_that_a_reverted_handler_shipped(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let orders = service.queue("orders", long_retries())?;
    let worker = shop(&service, &orders)?;
    let shipped = orders.job(&1).max_attempts(1).send().await?;
    let unpaid = orders.job(&2).max_attempts(1).send().await?;
    assert_eq!(worker.drain_now().await?.dead, 2);
    let shipped = orders.requeue(shipped).await?.expect("a new job");
    let reverted = service
        .worker()
        .handle(orders.slots(1), async |run, order| {
            assert!(run.will_replay("refund").await?);
            assert!(!run.will_replay("charge").await?);
            run.step("ship", async || run.state.record("ship", order))
                .await
        });
    assert_eq!(service.effects(&reverted).await?, ["ship 1"]);
    assert_eq!(ids_in(&orders, JobState::Dead).await?, [unpaid, shipped]);

    let words = "returned `Ok`";
    assert_says(&service.findings_about(shipped).await, words);
    assert_says(&service.why(shipped).await, words);
    assert_omits(&service.findings_about(unpaid).await, words);
    for path in ["/", &format!("/job?id={shipped}")] {
        assert_says(&service.hidden_page(path).await, words);
    }

    assert_skips(&service.cli("purge orders --all").await, &[shipped], "");
    let [stdout, stderr] = service.stdout_and_stderr("purge orders --all --yes");
    assert_eq!(stdout.trim(), "purged 1 job");
    assert_skips(&stderr, &[shipped], "");
    let page = service.submit("/purge", &[("queue", "orders")]).await;
    assert_eq!(service.effects(&worker).await?, ["refund 2"]);
    assert_skips(&page, &[shipped], "");

    let report = service.json(&format!("purge orders {shipped} --yes")).await;
    assert_eq!(report, json!({ "purged": 1 }));
    assert_eq!(service.effects(&worker).await?, ["refund 1"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn bulk_purges_and_cancels_name_the_sagas_in_doubt_that_they_skip(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let orders = service.queue("orders", long_retries())?;
    let worker = shop(&service, &orders)?;
    let dead = orders.job(&PREPAID).max_attempts(1).send().await?;
    let live = orders.job(&PREPAID).send().await?;
    orders.job(&1).send().await?;
    worker.drain_now().await?;

    let report = service.json("purge orders --all --yes").await;
    let mut reasons = report["skipped"].as_object().into_iter().flatten();
    let reason = reasons.next().map_or("a reason", |(reason, _)| reason);
    let expected =
        json!({ "purged": 0, "skipped": { reason: 1 }, "skipped_ids": { reason: [dead] } });
    assert_eq!(report, expected);
    assert_skips(&service.cli("purge orders --all").await, &[dead], reason);
    assert_skips(
        &service.submit("/purge", &[("queue", "orders")]).await,
        &[dead],
        reason,
    );
    // A job that the filter doesn't select isn't skipped.
    assert_eq!(
        service.json("purge orders --error 404 --yes").await,
        json!({ "purged": 0 })
    );

    let cancel = "/cancel-jobs?queue=orders";
    let confirm = next_request(&shows(&service.site, cancel, &[]).await).expect("a button");
    for report in [
        service.cli("cancel orders --all").await,
        service.hidden_page(cancel).await,
        check(&service.target, "cancel orders --all --yes", 1, ""),
        service.submit(&confirm, &[]).await,
    ] {
        assert_skips(&report, &[live], "");
    }
    assert_eq!(service.effects(&worker).await?, ["refund 1"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn doctor_lists_dead_sagas_with_a_pending_request_and_a_requeue_rolls_them_back(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let orders = service.queue("orders", one_attempt())?;
    let worker = shop(&service, &orders)?;
    let cancelled = orders.job(&1).send().await?;
    let wanted = orders.job(&2).send().await?;
    let in_doubt = orders.job(&PREPAID).send().await?;
    assert_eq!(worker.drain_now().await?.dead, 3);
    for id in [cancelled, in_doubt] {
        orders.workflow(id).request_cancel().await?;
    }

    let words = "cancellation request";
    let findings = service.findings_about(cancelled).await;
    assert_says(&findings, words);
    assert_says(&findings, "requeue");
    assert_says(&service.hidden_page("/").await, words);
    // A requeue wouldn't roll these back.
    for id in [wanted, in_doubt] {
        assert_omits(&service.findings_about(id).await, words);
    }

    service.provider.set_available(true);
    service.cli("requeue orders --all --yes").await;
    let mut effects = service.effects(&worker).await?;
    effects.sort();
    assert_eq!(effects, ["charge 2", "refund 1", "ship 0", "ship 2"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn replacing_a_signal_that_a_compensation_used_warns_but_is_not_refused(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let orders = service.queue("orders", one_attempt())?;
    let (refunds, worker) = service.refunds()?;
    let worker = worker.handle(orders.slots(1), async move |mut run, _| {
        let amount: u32 = run.signal("amount", DAY).await?.ok_or("no amount")?;
        run.add_compensation("refund", refunds.job(&amount)).await?;
        run.step("charge", async || run.state.call("charge", amount))
            .await?;
        run.point_of_no_return("ship", async || Ok(())).await
    });
    let id = orders.job(&1).send().await?;
    service
        .cli(&format!("signal orders amount 9000 --id {id}"))
        .await;
    assert_eq!(worker.drain_now().await?.dead, 1);

    let step = "amount".to_owned();
    let risk = RestartRisk::ReplacedSignal { step }.to_string();
    let restart = format!("restart orders --id {id} --from amount --discard-signals");
    assert_eq!(service.json(&restart).await["risks"], json!([risk]));
    assert_says(&service.cli(&restart).await, &risk);
    let preview = service
        .hidden_page(&format!("/restart?queue=orders&id={id}&step=1"))
        .await;
    assert_says(&preview, &risk);
    assert_omits(&preview, "9000");

    assert_says(
        &service
            .stdout_and_stderr(&format!("{restart} --yes"))
            .concat(),
        &risk,
    );
    service.provider.set_available(true);
    service
        .cli(&format!("signal orders amount 90 --id {id}"))
        .await;
    // The worker won't charge 90 while a refund of 9000 is stored.
    assert_eq!(service.effects(&worker).await?, [""; 0]);
    assert_says(&service.why(id).await, "its payload differs");
    Ok(())
}

#[tokio::test]
async fn a_saga_whose_ok_was_refused_is_only_requeued_by_id() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", one_attempt())?;
    let id = orders.job(&1).send().await?;
    shop(&service, &orders)?.drain_now().await?;
    let id = orders.requeue(id).await?.expect("a new job");
    let deploy = |has_pivot| {
        service
            .worker()
            .handle(orders.slots(1), async move |run, order| {
                assert!(run.will_replay("refund").await?);
                assert!(!run.will_replay("charge").await?);
                run.step("ship", async || run.state.record("ship", order))
                    .await?;
                if has_pivot {
                    run.point_of_no_return("finish", async || Ok(())).await?;
                }
                Ok(())
            })
    };
    assert_eq!(service.effects(&deploy(false)).await?, ["ship 1"]);
    for tool in TOOLS {
        let report = service.requeue_all(tool, "orders").await;
        assert_skips(&report, &[id], "returned `Ok`");
    }

    assert_says(&service.why(id).await, "An empty one with a new name");
    service.follow_why(id, "requeue orders").await;
    assert_eq!(deploy(true).drain_now().await?.done, 1);
    assert_eq!(service.effects(&service.refunds()?.1).await?, [""; 0]);
    Ok(())
}

#[tokio::test]
async fn a_taken_key_does_not_hide_that_a_saga_is_in_doubt() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let orders = service.queue("orders", one_attempt())?;
    let order = || orders.job(&PREPAID).unique("order-7", OnConflict::Keep);
    let dead = order().send().await?.id;
    shop(&service, &orders)?.drain_now().await?;
    let holder = order().send().await?.id;

    let answer = service.says(&format!("why {dead}"), "point of no return took effect");
    assert_says(&answer, &format!("alkstore why {holder}"));
    assert_omits(&answer, "delete");
    Ok(())
}
