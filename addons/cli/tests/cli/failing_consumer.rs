//! A consumer that keeps failing on one event.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::worker::Outcome;
use alkstore::{HOUR, Result, StopToken, Store};
use alkstore_sqlite::SqliteOptions;

use crate::site::{shows, wait_for};
use crate::stuck_work::dashboards;
use crate::support::{Target, check, json};

#[tokio::test]
async fn the_attempts_the_error_and_the_event_are_shown() -> Result<()> {
    let target = Target::sqlite();
    // The worker runs an hour in the past, so that its failure is old enough for `doctor`.
    let clock = Clock::from_offset(Arc::new(AtomicI64::new(-3600)));
    let options = SqliteOptions::new().clock(&clock);
    let past = Store::new(options.open(&target.url()).await?);
    let orders = past.stream("orders")?.typed::<String>();
    let payload = "<i>card-4242".to_owned();
    orders.event(&payload).key("customer-7").send().await?;
    let worker = past.worker("shop", ());
    let worker = worker.handle(orders.consumer("billing"), async |_, _| {
        let (after, error) = (HOUR, "<b>declined\u{1b}".into());
        Ok(Outcome::Retry { after, error })
    });
    let stop = StopToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    let failed = async {
        loop {
            let listed = orders.consumers("", 1).await.expect("a list");
            if listed.iter().any(|one| one.failure.is_some()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let failed = tokio::time::timeout(Duration::from_secs(60), failed).await;
    failed.expect("the failure is stored");
    stop.cancel();
    running.await.expect("the worker ends")?;

    let table = check(&target, "consumers", 0, "orders billing 0 1 1 1");
    assert!(table.ends_with("<b>declined\\u{1b}"), "{table}");
    let listed = &json(&target, "consumers")[0];
    assert_eq!(listed["attempts"], 1);
    assert_eq!(listed["failure"]["event"], 1);
    assert_eq!(listed["failure"]["error"], "<b>declined\u{1b}");
    let findings = check(&target, "doctor", 3, "failing on event 1 for 6");
    assert!(
        findings.contains("min after 1 attempt: <b>declined"),
        "{findings}"
    );
    assert!(!target.run(&["export"]).contains("declined"));

    let [shown, hidden] = dashboards(&target.open().await);
    let heading = "billing has been failing on event 1 for 6";
    let data = ["&lt;b&gt;declined", "customer-7", "&lt;i&gt;card-4242"];
    let page = shows(&shown, "/streams", &data).await;
    assert!(page.contains(heading), "{page}");
    for page in [
        shows(&hidden, "/streams", &[heading, "(hidden)"]).await,
        wait_for(&hidden, "/", "after 1 attempt: (hidden)").await,
    ] {
        assert!(data.iter().all(|text| !page.contains(text)), "{page}");
    }
    Ok(())
}
