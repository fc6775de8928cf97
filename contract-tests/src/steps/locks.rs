//! Locks in workflows.

use alkstore::testing::Explorer;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::*;

/// The crash explorer names a lock that a workflow released by suspending, but not one that the
/// workflow had already released.
// Guarantees: WC11
pub(super) async fn the_explorer_reports_a_wait_inside_a_lock<H: Harness>(h: &H) {
    let explored = Explorer::new().lasting(MINUTE).explore(
        async |clock, _| {
            let runs = Runs::of(h.open_with_stopped_clock(&clock).await, &clock);
            runs.send(1).await;
            Ok((runs.store, clock))
        },
        |store, clock| {
            let store = store.clone();
            Ok(
                Runs::of(store.clone(), clock).worker(async move |mut run, _, _| {
                    store
                        .run_locked("brief", MINUTE, async |_| Ok::<_, Failure>(()))
                        .await?;
                    store
                        .run_locked("account", MINUTE, async move |_| {
                            run.sleep("pause", DAY).await
                        })
                        .await
                        .map(drop)
                }),
            )
        },
        async |_, _| Ok(()),
    );
    // The explorer's future isn't `Send`, so a case can't await it.
    let error = block_in_place(|| Handle::current().block_on(explored))
        .unwrap_err()
        .error;
    assert!(
        error.contains("\"account\"") && error.contains("group"),
        "{error}"
    );
}
