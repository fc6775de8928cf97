//! What the pages say is true, and is what the CLI says.

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, HOUR, QueueOpts, Result};
use alkstore_cli::serve::{PageOpts, router};
use axum::body::to_bytes;
use rstest::rstest;

use super::operator::{Operator, assert_has};
use crate::checkouts;
use crate::outage_pages::submit;
use crate::site::values;
use crate::support::{Target, check};

/// Runs workflows that wait for two payments. The payload says how far each gets before that.
async fn drain(operator: &Operator) -> Result<()> {
    let (orders, refunds) = (
        operator.service.orders.clone(),
        operator.service.carts.clone(),
    );
    let order = async move |mut run: Attempt<()>, stage: String| -> Result<(), Failure> {
        if stage != "plain" {
            run.add_compensation("refund", refunds.job(&stage)).await?;
        }
        if stage == "shipped" {
            run.point_of_no_return("ship", async || Ok(())).await?;
        }
        for _ in 0..2 {
            run.signal::<u32>("paid", DAY).await?;
        }
        Ok(())
    };
    let worker = operator
        .store
        .worker("w", ())
        .handle(orders.slots(1), order);
    worker.drain_now().await.map(drop)
}

async fn start(operator: &Operator, stage: &str) -> Result<String> {
    let id = operator
        .service
        .orders
        .job(&stage.to_owned())
        .send()
        .await?;
    drain(operator).await?;
    Ok(id.to_string())
}

#[rstest]
#[tokio::test]
async fn a_signal_from_a_stale_page_is_refused(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    let id = start(&operator, "plain").await?;
    let page = operator.open_page(&format!("job?id={id}")).await;
    let seen = values(&page, "name=\"seen\" value=\"").concat();
    let form = [
        ("queue", "orders"),
        ("id", &*id),
        ("name", "paid"),
        ("value", "250"),
        ("seen", &*seen),
    ];
    assert_has(&operator.post("signal", &form).await, &["Sent the signal."]);
    // Before and after the workflow has received the first one.
    for _ in 0..2 {
        assert_has(
            &operator.post("signal", &form).await,
            &["the signal was not sent"],
        );
        drain(&operator).await?;
    }
    assert_has(
        &operator.open_page(&format!("job?id={id}")).await,
        &["badge suspended"],
    );
    Ok(())
}

#[rstest]
#[case("owing", "rolls the workflow back")]
#[case("shipped", "is ignored, because the point of no return has begun")]
#[tokio::test]
async fn a_request_to_cancel_a_saga_says_what_it_does(
    #[case] stage: &str,
    #[case] effect: &str,
) -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    let id = start(&operator, stage).await?;
    let page = operator
        .post("request-cancel", &[("queue", "orders"), ("id", &id)])
        .await;
    assert_has(
        &page,
        &[&format!(
            "role=\"status\">Requested cancellation: the request {effect}"
        )],
    );
    check(
        &target,
        &format!("request-cancel orders --id {id} --yes"),
        0,
        effect,
    );
    drain(&operator).await?;
    assert!(
        !operator
            .open_page(&format!("job?id={id}"))
            .await
            .contains("no effect")
    );
    Ok(())
}

#[tokio::test]
async fn an_old_page_claims_nothing_about_a_deleted_job() -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    operator.kill(1, "bounced").await?;
    operator
        .post("purge", &[("queue", "mail"), ("id", "1")])
        .await;
    for path in [
        "job?id=1&queue=mail&done=due",
        "repair?queue=mail&action=purge&jobs=1.1.dead",
        "repair?queue=mail&action=purge",
        "restart?id=1&step=1",
    ] {
        let page = operator.open_page(path).await;
        assert!(
            !page.contains("The job has finished") && !page.contains("Nothing "),
            "{page}"
        );
    }
    Ok(())
}

#[rstest]
#[tokio::test]
async fn the_advice_for_a_wrong_signal_works(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let store = checkouts::fill(&target, 7).await?;
    let answer = check(&target, "why order-6", 0, "--discard-signals");
    let (_, command) = answer.split_once("alkstore restart").expect("a command");
    check(&target, &format!("restart{command} --yes"), 0, "restarted");
    check(
        &target,
        "signal checkouts paid 250 --key order-6",
        0,
        "sent",
    );
    assert_eq!(checkouts::drain(&store).await?.done, 1);
    Ok(())
}

#[tokio::test]
async fn a_mistake_gets_a_page_with_a_way_back() -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    let id = start(&operator, "plain").await?;
    let site = router(operator.store.clone(), PageOpts::default().token("secret"));
    let login = submit(&site, "/login", &[("token", "guess")]).await;
    let login = to_bytes(login.into_body(), usize::MAX)
        .await
        .expect("a page");
    assert_has(
        &String::from_utf8_lossy(&login),
        &["token is wrong", "name=\"token\""],
    );
    assert_has(
        &operator.open_page("no/such/page").await,
        &["no such page", "base href=\"../../\"", "All queues</a>"],
    );
    assert_has(&operator.post("signal", &[]).await, &["All queues</a>"]);
    let form = [
        ("queue", "orders"),
        ("id", &*id),
        ("name", "paid"),
        ("value", "ada"),
    ];
    assert_has(
        &operator.post("signal", &form).await,
        &["as in &quot;ada&quot;", "All queues</a>"],
    );
    Ok(())
}

#[tokio::test]
async fn resuming_a_schedule_mentions_its_missed_tick() -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    let mail = operator.store.queue("mail", QueueOpts::default())?.typed();
    mail.job(&0).every("digest", HOUR).await?;
    operator.store.pause_schedule("digest").await?;
    operator.service.clock.advance(DAY);
    assert_has(
        &operator.open_page("schedules").await,
        &["data-confirm=\"Resuming it fires its latest missed tick"],
    );
    let page = operator
        .post("schedules?name=digest", &[("change", "resume")])
        .await;
    assert_has(
        &page,
        &["role=\"status\">Resuming it fires its latest missed tick"],
    );
    Ok(())
}
