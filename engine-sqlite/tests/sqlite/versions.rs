//! The schema version, which keeps older releases away from data that they would misread.

use alkstore::{HOUR, Policy, QueueOpts};

use crate::support::Files;

#[tokio::test]
async fn older_features_do_not_lower_the_version() -> alkstore::Result<()> {
    let files = Files::new();
    let store = files.open().await.boxed();
    let work = store.queue("work", QueueOpts::default())?.typed::<i64>();
    work.set_policy(Policy::default().group_limit(1).free_group_on_retry())
        .await?;
    let version = store.stats().await?.facts["schema_version"];

    work.set_policy(Policy::default().group_rate(1, HOUR).resume_priority(1))
        .await?;
    work.each(&[0]).then(work.job(&0)).send().await?;
    let workflow = work.workflow(work.job(&0).group("a").send().await?);
    let _ = workflow.signal_untyped("paid", &()).await?;
    workflow.request_cancel().await?;
    assert_eq!(store.stats().await?.facts["schema_version"], version);
    Ok(())
}
