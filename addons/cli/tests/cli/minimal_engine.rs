//! The CLI and the dashboard on an engine that has only the required methods.

#[path = "../../../../contract-tests/tests/contract/minimal/engine.rs"]
mod engine;
#[path = "../../../../contract-tests/tests/contract/minimal/network.rs"]
mod network;

use alkstore::{BoxedStore, DAY, QueueOpts, Result, Store};
use alkstore_contract_tests::Harness as _;
use alkstore_contract_tests::reference::ReferenceHarness;

use self::engine::Minimal;
use crate::site::{get, shows, wait_for};
use crate::stuck_work::dashboards;

async fn open(harness: &ReferenceHarness) -> BoxedStore {
    Store::new(Minimal(harness.open().await, None)).boxed()
}

#[tokio::test]
async fn purging_history_or_keys_names_the_missing_feature() {
    let harness = ReferenceHarness::new().await;
    let store = open(&harness).await;
    for [flag, value] in [["--history", "--all"], ["--free-key", "ada"]] {
        let result = alkstore_cli::__run_on(&store, &["alkstore", "purge", "q", flag, value]).await;
        let error = format!("{:#}", result.expect_err(flag));
        assert!(error.contains("lacks erasure"), "{error}");
    }
}

#[tokio::test]
async fn the_dashboard_offers_no_repairs() -> Result<()> {
    let harness = ReferenceHarness::new().await;
    let store = open(&harness).await;
    let queue = store.queue("mail", QueueOpts::default())?.typed();
    let dead = queue.job(&()).send().await?;
    let claimed = queue.claim_one("w").await?.expect("a job");
    claimed.fail(None).await?;
    let delayed = queue.job(&()).delay(DAY).send().await?;

    let [site, _] = dashboards(&store);
    wait_for(&site, "/", "1 dead job").await;
    for path in [
        "/queue?name=mail",
        &format!("/job?id={dead}"),
        &format!("/job?id={delayed}"),
    ] {
        let page = shows(&site, path, &[]).await;
        for action in ["Suspended", "Run now", "Restart", "in bulk"] {
            assert!(!page.contains(action), "{page}");
        }
    }
    assert_eq!(get(&site, "/job?id=99").await.0, 404);
    Ok(())
}
