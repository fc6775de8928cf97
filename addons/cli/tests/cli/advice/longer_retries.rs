//! Requeuing jobs with longer retries while an outage goes on.

use alkstore::{DAY, JobState, MINUTE, QueueOpts, Result};
use rstest::rstest;

use super::output::{assert_omits, next_request};
use super::service::{Service, ids_in, one_attempt};
use crate::site::{post, shows};
use crate::support::{Target, check, run};

const REPAIR: &str = "/repair?queue=mail&action=requeue";

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn jobs_that_are_requeued_with_longer_retries_outlast_the_outage(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let mail = service.queue("mail", QueueOpts::default())?;
    let worker = service.sender(&mail);
    let ids = mail.each(&[1, 2, 3, 4]).send().await?;
    assert_eq!(worker.drain_for(&service.clock, MINUTE).await?.dead, 4);

    service.cli("requeue mail --all --retry-for 1d").await;
    assert_eq!(ids_in(&mail, JobState::Dead).await?, ids);
    let by_id = format!("requeue mail {} --retry-for 1d --yes", ids[1]);
    let report = service.json(&by_id).await;
    let requeued = mail.workflow(ids[1]).get().await?.expect("the new job");
    assert_eq!(report["new_ids"][ids[1].to_string()], requeued.id);
    service
        .cli("requeue mail --error 503 --limit 1 --retry-for 1h --yes")
        .await;
    assert_eq!(ids_in(&mail, JobState::Dead).await?, ids[2..]);

    // Without the option, job 4 gets its three attempts and dies again.
    service.cli(&format!("requeue mail {} --yes", ids[3])).await;
    let preview = shows(&service.site, &format!("{REPAIR}&retry_for=3600"), &[]).await;
    service
        .submit(&next_request(&preview).expect("a button"), &[])
        .await;
    assert_eq!(worker.drain_for(&service.clock, 50 * MINUTE).await?.dead, 1);

    service.provider.set_available(true);
    service.clock.advance(DAY);
    let mut sent = service.effects(&worker).await?;
    sent.sort();
    assert_eq!(sent, ["send 1", "send 2", "send 3"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn an_invalid_retry_time_changes_nothing(#[case] target: Target) -> Result<()> {
    let service = Service::open(target).await?;
    let mail = service.queue("mail", one_attempt())?;
    let id = mail.job(&1).send().await?;
    assert_eq!(service.sender(&mail).drain_now().await?.dead, 1);

    for (selection, time) in [("--all", "0s"), (&id.to_string(), "0s"), ("--all", "soon")] {
        let words = ["requeue", "mail", selection, "--retry-for", time, "--yes"];
        let output = run(&service.target.url(), &words, "");
        assert!(matches!(output.status.code(), Some(1 | 2)), "{output:?}");
        assert_omits(
            &String::from_utf8_lossy(&output.stderr),
            "unexpected argument",
        );
    }
    check(
        &service.target,
        "purge mail --all --retry-for 1d --yes",
        2,
        "--retry-for",
    );
    for time in ["0", "-1", "soon"] {
        let path = format!("{REPAIR}&retry_for={time}");
        assert_eq!(post(&service.site, &path, &[], "").await, 400, "{time}");
    }
    assert_eq!(ids_in(&mail, JobState::Dead).await?, [id]);
    Ok(())
}
