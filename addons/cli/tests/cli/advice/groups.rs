//! Groups that are full of jobs in backoff, and the `free_group_on_retry` policy.

use alkstore::{JobState, Policy, Result};
use rstest::rstest;

use super::output::{assert_omits, assert_says};
use super::service::{Service, ids_in, long_retries};
use crate::support::{Target, check, json, run};

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_advised_policy_lets_jobs_pass_those_in_backoff(#[case] target: Target) -> Result<()> {
    let service = Service::open(target).await?;
    let hooks = service.queue("hooks", long_retries())?;
    hooks.set_policy(Policy::default().group_limit(3)).await?;
    let worker = service
        .worker()
        .handle(hooks.slots(1), async |job, number| match number {
            1..=3 => job.state.call("send", number),
            _ => job.state.record("send", number),
        });
    let ids = hooks.each(&[1, 2, 3, 4, 5]).group("acme").send().await?;
    assert_eq!(service.effects(&worker).await?, [""; 0]);
    assert_says(&service.why(ids[3]).await, "free_group_on_retry");
    let page = service.hidden_page(&format!("/job?id={}", ids[3])).await;
    assert_says(&page, "free_group_on_retry");
    assert_omits(&page, "acme");

    // Jobs that are already in backoff only free their places at their next failure.
    service.cli("policy hooks --free-group-on-retry").await;
    assert_eq!(service.effects(&worker).await?, [""; 0]);
    service.cli("run-now hooks --retrying --yes").await;
    assert_eq!(service.effects(&worker).await?, ["send 4", "send 5"]);
    assert_eq!(ids_in(&hooks, JobState::Waiting).await?.len(), 3);

    // The tools still treat the waiting jobs as retrying.
    assert_eq!(
        service.json(&format!("why {}", ids[0])).await[0]["reason"],
        "backoff"
    );
    service.provider.set_available(true);
    service.cli("run-now hooks --retrying --yes").await;
    let mut sent = service.effects(&worker).await?;
    sent.sort();
    assert_eq!(sent, ["send 1", "send 2", "send 3"]);

    // The policy wouldn't help a group that is held by a running job.
    hooks.set_policy(Policy::default().group_limit(1)).await?;
    let ids = hooks.each(&[6, 7]).group("busy").send().await?;
    let _running = hooks.claim_one("w").await?.expect("a job");
    assert_omits(&service.why(ids[1]).await, "free_group_on_retry");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_cli_sets_validates_and_removes_the_policy(#[case] target: Target) -> Result<()> {
    let service = Service::open(target).await?;
    let hooks = service.queue("hooks", long_retries())?;
    let set = "policy hooks --group-limit 3 --free-group-on-retry";
    for line in [
        "policy hooks --free-group-on-retry",
        &format!("{set} --hold-on-dead"),
    ] {
        check(&service.target, line, 1, "");
        assert_eq!(hooks.policy().await?, Policy::default());
    }
    let limited = Policy::default().group_limit(3);
    for (rule, rest) in [
        ("free-group-on-retry", limited),
        ("group-limit", Policy::default()),
    ] {
        assert_says(&service.cli(set).await, "free-group-on-retry");
        check(&service.target, "policy hooks --hold-on-dead", 1, "");
        assert_eq!(hooks.policy().await?, limited.free_group_on_retry());
        assert_says(
            &service.page("/queue?name=hooks").await,
            "free-group-on-retry",
        );
        service.cli(&format!("policy hooks --remove {rule}")).await;
        assert_eq!(hooks.policy().await?, rest);
    }
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite)]
#[case::postgres(Target::postgres)]
#[tokio::test]
async fn the_policy_survives_an_export(#[case] empty: fn() -> Target) -> Result<()> {
    let service = Service::open(empty()).await?;
    let hooks = service.queue("hooks", long_retries())?;
    let policy = Policy::default().group_limit(1).free_group_on_retry();
    hooks.set_policy(policy).await?;

    let copy = empty();
    let imported = run(&copy.url(), &["import"], service.target.run(&["export"]));
    assert!(imported.status.success(), "{imported:?}");
    assert_eq!(json(&copy, "policy hooks")["free_group_on_retry"], true);
    Ok(())
}
