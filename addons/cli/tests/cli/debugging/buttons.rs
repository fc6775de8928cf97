//! A destructive button changes what its preview has counted and shown, or less.

use alkstore::{JobState, MINUTE, QueueOpts, Result};
use alkstore_contract_tests::dials;
use rstest::rstest;

use super::operator::{Operator, assert_has, button};
use crate::site::values;
use crate::support::{Target, check, json};

#[rstest]
#[tokio::test]
async fn only_the_selected_error_is_changed(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
    #[values("purge", "requeue")] action: &str,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    operator.kill(20, "Stripe API 503 for order 1").await?;
    operator.kill(5, "Stripe API 503 for order <2>").await?;
    operator.kill(15, "Stripe API 402 for order 3").await?;
    let groups = json(&target, "jobs mail --dead --by-error");
    assert_eq!(groups["groups"][0]["count"], 25);

    let list = operator.open_page("queue?name=mail&state=dead").await;
    let cause = &values(&list, "cause=")[0];
    let preview = operator
        .open_page(&format!("repair?queue=mail&action={action}&group={cause}"))
        .await;
    assert_has(
        &preview,
        &[
            "<strong>25 jobs<",
            "order 1</bdi></th><td class=\"number\">20<",
            "&lt;2&gt;</bdi></th><td class=\"number\">5<",
        ],
    );
    check(
        &target,
        &format!("{action} mail --error 503"),
        0,
        "20 Stripe API 503 for order 1 5 Stripe",
    );
    assert_has(&operator.confirm(&preview).await, &[" 25 jobs."]);
    assert_eq!(operator.count(JobState::Dead).await?, 15);
    Ok(())
}

#[rstest]
#[case::hosts("no route to db1.example.com", "no route to db2.example.com")]
#[case::addresses("10.0.0.1 is down", "10.0.0.2 is down")]
#[case::signals("killed by signal 9", "killed by signal 11")]
#[case::japanese("注文1の在庫がありません", "注文1の決済が拒否されました")]
#[tokio::test]
async fn different_causes_stay_apart(#[case] one: &str, #[case] other: &str) -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    operator.kill(2, one).await?;
    operator.kill(1, other).await?;
    assert_eq!(
        json(&target, "jobs mail --dead --by-error")["groups"][0]["count"],
        2
    );
    Ok(())
}

#[rstest]
#[tokio::test]
async fn the_button_appears_once_the_count_is_whole(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    let earlier = usize::try_from(dials::size(5200, 100_000)).expect("a size");
    for _ in 0..earlier / 400 {
        operator.kill(400, "bounced").await?;
    }
    operator.kill(250, "Declined").await?;
    // The list's search ignores case too.
    let preview = operator
        .open_page("repair?queue=mail&action=purge&error=declined")
        .await;
    assert_has(&preview, &[">Delete 250 jobs<", "Examples", "Declined"]);
    assert_has(&operator.confirm(&preview).await, &["Deleted 250 jobs."]);
    assert_has(
        &operator.confirm(&preview).await,
        &["Deleted 0 jobs.", "preview counted 250"],
    );
    assert_eq!(operator.count(JobState::Dead).await?, earlier);
    Ok(())
}

#[rstest]
#[tokio::test]
async fn a_large_preview_is_not_exceeded(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    operator.kill(500, "bounced").await?;
    let preview = operator
        .open_page("repair?queue=mail&action=purge&limit=210")
        .await;
    for _ in 0..2 {
        operator.confirm(&preview).await;
        assert_eq!(operator.count(JobState::Dead).await?, 290);
    }

    let mail = operator.store.queue("mail", QueueOpts::default())?.typed();
    mail.each(&[0; 220]).send().await?;
    let mut jobs = mail.claim_batch("w", 220).await?;
    let first = jobs[0].id;
    for job in jobs.split_off(10) {
        job.retry("timeout", Some(9000)).await?;
    }
    operator.service.clock.advance(MINUTE);
    let preview = operator
        .open_page("cancel-jobs?queue=mail&error=timeout")
        .await;
    operator.service.clock.advance(MINUTE);
    for job in jobs {
        job.retry("timeout", Some(60)).await?;
    }
    assert_has(&operator.confirm(&preview).await, &["Cancelled 210 jobs."]);
    assert!(mail.get_job(first).await?.is_some());
    Ok(())
}

/// The ids are too scattered for a URL, and the list isn't in their order.
#[rstest]
#[tokio::test]
async fn confirming_a_large_cancel_twice_deletes_no_further_jobs(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    let mail = operator.store.queue("mail", QueueOpts::default())?.typed();
    let mut ids = mail.each(&[0; 1000]).delay(MINUTE).send().await?;
    ids.extend(mail.each(&[0; 3000]).send().await?);
    let gaps = ids[1000..].iter().step_by(3).map(|id| mail.cancel(*id));
    futures::future::try_join_all(gaps).await?;
    let preview = operator
        .open_page("cancel-jobs?queue=mail&limit=2000")
        .await;
    assert_has(
        &operator.post(&button(&preview), &[]).await,
        &["Preview the jobs before"],
    );
    for expected in ["Cancelled 2000 jobs.", "The preview counted 2000."] {
        assert_has(&operator.confirm(&preview).await, &[expected]);
        assert_eq!(operator.count(JobState::Pending).await?, 1000);
    }
    Ok(())
}
