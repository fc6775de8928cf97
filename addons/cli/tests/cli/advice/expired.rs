//! Finding expired jobs by the error that kept them from finishing.

use alkstore::{DAY, JobState, MINUTE, Result};
use rstest::rstest;

use super::output::assert_says;
use super::service::{ERROR, Service, ids_in, long_retries};
use crate::site::{shows, values};
use crate::support::Target;

const DEAD: &str = "/queue?name=mail&state=dead";
const REQUEUE: &str = "/repair?queue=mail&action=requeue";

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_handlers_error_selects_expired_jobs_for_a_requeue_but_not_a_purge(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let mail = service.queue("mail", long_retries())?;
    let worker = service.sender(&mail);
    let never_ran = mail.job(&0).expires(MINUTE).send().await?;
    service.clock.advance(DAY);
    let expire_in_outage = async |number: u32| -> Result<i64> {
        service.provider.set_available(false);
        let id = mail.job(&number).expires(20 * MINUTE).send().await?;
        worker.drain_now().await?;
        service.clock.advance(DAY);
        mail.sweep_expired().await?;
        service.provider.set_available(true);
        Ok(id)
    };

    let id = expire_in_outage(1).await?;
    let group = format!("expired: {ERROR}");
    assert_says(&service.cli("jobs mail --dead --by-error").await, &group);
    assert_says(&service.page(DEAD).await, &group);
    for path in ["/", DEAD, REQUEUE, &format!("/job?id={id}")] {
        service.hidden_page(path).await;
    }

    let by_error = [("queue", "mail"), ("error", "503")];
    assert_eq!(
        service.json("purge mail --error 503").await,
        serde_json::json!([])
    );
    service.cli("purge mail --error 503 --yes").await;
    service.submit("/purge", &by_error).await;
    assert_eq!(ids_in(&mail, JobState::Dead).await?, [never_ran, id]);

    assert_eq!(service.json("requeue mail --error 503").await[0]["id"], id);
    service.cli("requeue mail --error 503 --yes").await;
    assert_eq!(service.effects(&worker).await?, ["send 1"]);
    expire_in_outage(2).await?;
    service.submit(&format!("{REQUEUE}&error=503"), &[]).await;
    assert_eq!(service.effects(&worker).await?, ["send 2"]);
    expire_in_outage(3).await?;
    service.submit("/requeue", &by_error).await;
    assert_eq!(service.effects(&worker).await?, ["send 3"]);

    // With two jobs, this error's group is the largest and is listed first.
    expire_in_outage(4).await?;
    expire_in_outage(5).await?;
    let groups = values(&shows(&service.site, DEAD, &[]).await, "&amp;cause=");
    service
        .submit(&format!("{REQUEUE}&group={}", groups[0]), &[])
        .await;
    assert_eq!(service.effects(&worker).await?, ["send 4", "send 5"]);

    expire_in_outage(6).await?;
    service.cli("requeue mail --error expired --yes").await;
    assert_eq!(service.effects(&worker).await?, ["send 0", "send 6"]);
    Ok(())
}
