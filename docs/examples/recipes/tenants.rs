//! A higher limit for one tenant, and pausing a tenant that a provider throttles.

use alkstore::testing::Clock;
use alkstore::worker::{Failure, Outcome, StepRetry};
use alkstore::{MINUTE, Policy, QueueDef, Store, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions};

const CALLS: QueueDef<String> = QueueDef::new("calls");

async fn two_per_group() -> Result<(Store<Sqlite>, TypedQueue<Sqlite, String>), Failure> {
    let options = SqliteOptions::new().clock(&Clock::stopped());
    let store = Store::new(options.open(":memory:").await?);
    let calls = store.queue_of(CALLS);
    calls.set_policy(Policy::default().group_limit(2)).await?;
    Ok((store, calls))
}

#[tokio::test]
async fn lanes_multiply_a_tenants_limit() -> Result<(), Failure> {
    let (_store, calls) = two_per_group().await?;
    for (tenant, lanes) in [("large", 3), ("small", 1)] {
        for id in 0..20 {
            let (payload, group) = (tenant.to_owned(), format!("{tenant}/{}", id % lanes));
            calls.job(&payload).group(&group).send().await?;
        }
    }
    let mut running = Vec::new();
    while let Some(job) = calls.claim_one("test").await? {
        running.push(job);
    }
    let is_large = |tenant: String| tenant == "large";
    let large = running
        .iter()
        .filter(|job| job.payload_as().is_ok_and(is_large));
    assert_eq!((large.count(), running.len()), (6, 8));
    Ok(())
}

#[tokio::test]
async fn a_throttled_tenant_pauses_while_others_continue() -> Result<(), Failure> {
    for way in ["snooze", "failure", "failed try"] {
        let (store, calls) = two_per_group().await?;
        for tenant in ["throttled", "other"] {
            let payloads = vec![tenant.to_owned(); 20];
            calls.each(&payloads).group(tenant).send().await?;
        }
        let worker = store
            .worker("test", ())
            .handle(calls.slots(8), async move |run, tenant| {
                let refuse = async || Err(Failure::retry_after(MINUTE, "429"));
                match way {
                    _ if tenant == "other" => Ok(Outcome::Done),
                    "snooze" => Ok(Outcome::Snooze(MINUTE)),
                    "failure" => refuse().await.map(|()| Outcome::Done),
                    _ => run
                        .try_step("call", StepRetry::attempts(2), refuse)
                        .await?
                        .map(|()| Outcome::Done),
                }
            });
        let drained = worker.drain_now().await?;
        assert_eq!(
            (drained.done, drained.snoozed + drained.retried),
            (20, 2),
            "{way}"
        );
    }
    Ok(())
}
