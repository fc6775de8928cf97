//! The children of a saga that was rolled back.

use alkstore::worker::{Failure, StepRetry};
use alkstore::{DAY, JobState, MINUTE, QueueOpts, Result};
use rstest::rstest;

use super::output::{assert_omits, assert_says, assert_skips};
use super::service::{ERROR, Jobs, Service, TOOLS, Worker, ids_in, long_retries, one_attempt};
use crate::support::{Target, check};

// An order's number selects how its payment calls the provider.
const PLAIN_STEP: u32 = 1;
const TRY_STEP: u32 = 2;
const OWES: u32 = 3;
const IN_DOUBT: u32 = 4;
const CLEANS_UP: u32 = 5;
const PAST_PIVOT: u32 = 6;

/// Each order is a saga that calls a payment as its child.
struct Shop {
    orders: Jobs,
    payments: Jobs,
    refunds: Jobs,
    worker: Worker,
}

impl Shop {
    fn new(service: &Service, payment_opts: QueueOpts) -> Result<Self> {
        let orders = service.queue("orders", long_retries())?;
        let payments = service.queue("payments", payment_opts)?;
        let (refunds, worker) = service.refunds()?;
        let (undo, children) = (refunds.clone(), payments.clone());
        let worker = worker.handle(orders.slots(1), async move |mut run, order| {
            run.add_compensation("refund", undo.job(&order)).await?;
            let paid = run.call::<()>("pay", children.job(&order), 7 * DAY).await?;
            paid.map_err(Failure::permanent)?;
            run.point_of_no_return("ship", async || Ok(())).await
        });
        let undo = refunds.clone();
        let worker = worker.handle(payments.slots(1), async move |mut run, order| {
            run.step("prepare", async || Ok(())).await?;
            if matches!(order, OWES | IN_DOUBT | PAST_PIVOT) {
                run.add_compensation("refund", undo.job(&order)).await?;
            }
            if order == PAST_PIVOT {
                run.point_of_no_return("commit", async || Ok(())).await?;
            }
            if order == CLEANS_UP {
                let slept = run.sleep("settle", DAY).await;
                if slept.as_ref().is_err_and(Failure::is_cancelled) {
                    run.step("void", async || run.state.call("void", order))
                        .await?;
                }
                return slept;
            }
            let charge = async || run.state.call("charge", order);
            match order {
                TRY_STEP => Ok(run
                    .try_step("charge", StepRetry::attempts(1), charge)
                    .await??),
                IN_DOUBT => run.point_of_no_return("charge", charge).await,
                _ => run.step("charge", charge).await,
            }
        });
        Ok(Self {
            orders,
            payments,
            refunds,
            worker,
        })
    }

    /// Lets an order's payment die, which rolls the order back. Returns the payment's id.
    async fn dead_child(&self, service: &Service, order: u32) -> Result<i64> {
        service.provider.set_available(false);
        self.orders.job(&order).send().await?;
        assert_eq!(
            service.effects(&self.worker).await?,
            [format!("refund {order}")]
        );
        service.provider.set_available(true);
        newest(&self.payments, JobState::Dead).await
    }

    /// Cancels an order whose payment keeps failing. Returns the ids of the refund and the payment.
    async fn blocked_refund(&self, service: &Service, order: u32) -> Result<(i64, i64)> {
        let id = self.orders.job(&order).send().await?;
        self.worker.drain_now().await?;
        self.orders.workflow(id).request_cancel().await?;
        assert_eq!(service.effects(&self.worker).await?, [""; 0]);
        let refund = newest(&self.refunds, JobState::Waiting).await?;
        Ok((refund, newest(&self.payments, JobState::Pending).await?))
    }
}

async fn newest(queue: &Jobs, state: JobState) -> Result<i64> {
    Ok(ids_in(queue, state)
        .await?
        .into_iter()
        .max()
        .expect("a job"))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_bulk_requeue_does_not_charge_for_an_order_that_was_rolled_back(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let shop = Shop::new(&service, one_attempt())?;
    let child = shop.dead_child(&service, PLAIN_STEP).await?;
    for tool in TOOLS {
        // These two are safe to requeue: one has no parent, and the other rolls itself back.
        shop.payments.job(&9).send().await?;
        shop.dead_child(&service, OWES).await?;
        let report = service.requeue_all(tool, "payments").await;
        assert_eq!(
            service.effects(&shop.worker).await?,
            ["charge 9", "refund 3"],
            "{tool:?}"
        );
        assert_skips(&report, &[child], "parent");
    }
    assert_skips(
        &service.cli("requeue payments --error 503").await,
        &[child],
        "parent",
    );
    let preview = service
        .hidden_page("/repair?queue=payments&action=requeue")
        .await;
    assert_skips(&preview, &[child], "parent");

    service
        .cli(&format!("requeue payments {child} --yes"))
        .await;
    assert_eq!(
        service.effects(&shop.worker).await?,
        [""; 0],
        "it can only clean up"
    );
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_dead_child_is_not_restarted_in_bulk_and_the_advice_is_to_purge_it(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let shop = Shop::new(&service, one_attempt())?;
    let child = shop.dead_child(&service, TRY_STEP).await?;
    let restart = "/repair?queue=payments&action=restart";
    for report in [
        service.cli("restart payments --failed").await,
        service.cli("restart payments --failed --yes").await,
        service.hidden_page(restart).await,
        service.submit(restart, &[]).await,
    ] {
        assert_skips(&report, &[child], "parent");
    }

    let other = shop.dead_child(&service, PLAIN_STEP).await?;
    service.hidden_page("/").await;
    for id in [child, other] {
        service.hidden_page(&format!("/job?id={id}")).await;
        let findings = service.findings_about(id).await;
        assert_says(&findings, "purge");
        assert_omits(&findings, "alkstore requeue");
        assert_omits(&findings, "alkstore restart");
        service
            .follow_why(id, &format!("purge payments {id}"))
            .await;
    }
    assert_eq!(service.effects(&shop.worker).await?, [""; 0]);
    assert_eq!(ids_in(&shop.payments, JobState::Dead).await?, [0_i64; 0]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_waiting_refund_names_the_failing_child_and_the_way_out(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let shop = Shop::new(&service, long_retries())?;
    let (refund, child) = shop.blocked_refund(&service, PLAIN_STEP).await?;
    let answer = service.why(refund).await;
    assert_says(&answer, &format!("job {child}"));
    assert_says(&answer, ERROR);
    let path = format!("/job?id={refund}");
    assert_says(&service.page(&path).await, ERROR);
    assert_says(&service.hidden_page(&path).await, &format!("job {child}"));

    assert_omits(&service.findings_about(child).await, "child");
    service.clock.advance(5 * MINUTE);
    assert_says(&service.findings_about(child).await, "child");
    assert_says(&service.hidden_page("/").await, "child");

    service
        .follow_why(refund, &format!("cancel payments {child}"))
        .await;
    // A compensation may wait for the end of a deleted child's lease.
    service.clock.advance(MINUTE);
    assert_eq!(service.effects(&shop.worker).await?, ["refund 1"]);
    Ok(())
}

/// Deleting these children would lose a clean-up, or interrupt work that can't be undone.
#[rstest]
#[case::cleans_up(CLEANS_UP)]
#[case::in_doubt(IN_DOUBT)]
#[case::past_pivot(PAST_PIVOT)]
#[tokio::test]
async fn there_is_no_advice_to_cancel_a_child_that_must_finish(#[case] order: u32) -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let shop = Shop::new(&service, long_retries())?;
    let (refund, child) = shop.blocked_refund(&service, order).await?;
    let answer = service.says(&format!("why {refund}"), ERROR);
    assert_says(&answer, &format!("job {child}"));
    assert_omits(&answer, "alkstore cancel");

    service.clock.advance(10 * MINUTE);
    let findings = service.findings_about(child).await;
    assert_says(&findings, "holding up the child");
    assert_omits(&findings, "alkstore cancel");
    Ok(())
}

#[tokio::test]
async fn a_cancelled_child_does_not_hide_the_restart_advice_for_its_error() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let shop = Shop::new(&service, one_attempt())?;
    let child = shop.dead_child(&service, TRY_STEP).await?;
    service.provider.set_available(false);
    shop.payments.each(&[TRY_STEP; 2]).send().await?;
    assert_eq!(shop.worker.drain_now().await?.dead, 2);

    let findings = check(&service.target, "doctor", 3, "restart payments --failed");
    assert_says(&findings, "2 workflows died of a failed step");
    assert_omits(&findings, "alkstore requeue");
    assert_omits(&service.findings_about(child).await, "alkstore restart");
    Ok(())
}
