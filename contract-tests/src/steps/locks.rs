//! Locks in workflows.

use super::*;

/// The wait would release the lock, and the steps after it would take that for one critical section.
// Guarantees: WC11
pub(super) async fn a_wait_inside_a_lock_fails<H: Harness>(h: &H) {
    let runs = open(h).await;
    let store = runs.store.clone();
    let worker = runs.worker(async move |mut run, _, log| {
        let brief = store.run_locked("brief", MINUTE, async |_| log.step(&run, "read").await);
        brief.await?;
        run.sleep("outside", NOW).await?;
        let locked = store.run_locked("account", MINUTE, async move |_| {
            run.sleep("inside", MINUTE).await?;
            log.step(&run, "write").await
        });
        locked.await.map(drop)
    });
    let id = runs.send(1).await;
    // A lock around the attempt or the whole worker is none of the workflow's.
    let store = runs.store.clone();
    let worker = worker.around(move |_, attempt| {
        let store = store.clone();
        async move {
            let locked = store.run_locked("attempt", MINUTE, async move |_| attempt.await);
            Ok(locked.await?.unwrap())
        }
    });
    let drain = async |_: &_| Ok::<_, alkstore::Error>(runs.drain(&worker, NOW).await);
    let drained = runs.store.run_locked("leader", MINUTE, drain).await;
    assert_failed(&drained.unwrap().unwrap(), &[r#""account""#, "group"]);
    assert_eq!(runs.names(id).await, ["read", "outside"]);
}
