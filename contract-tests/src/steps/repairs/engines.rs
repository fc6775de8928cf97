//! Copying the state that repairs add, and engines that lack workflows.

use alkstore::Record;
use alkstore::engine::Workflows as _;

use super::*;
use crate::reference::ReferenceHarness;
use crate::transfer::{assert_same, copy, records, reference};

/// Returns a reference engine on the same clock.
pub(super) async fn other_engine(clock: &Clock) -> Runs<alkstore::BoxedEngine> {
    let store = ReferenceHarness::new()
        .await
        .open_with_stopped_clock(clock)
        .await;
    Runs::of(store.boxed(), clock)
}

pub(super) async fn import<E: Engine>(store: &Store<E>, records: &[Record]) {
    let import = store.import("test").await.unwrap();
    import.write(records).await.unwrap();
    import.finish().await.unwrap();
}

// Guarantees: RP11
pub(in crate::steps) async fn histories_and_suspensions_survive_a_copy<H: Harness>(h: &H) {
    let runs = open(h).await;
    let source = other_engine(&runs.clock).await;
    source.set_policy(freeing_groups().keep_done(DAY)).await;
    source.send(0).await;
    source.kill_next().await;
    let done = source.send(0).await;
    source.retry_only(done, "é \"quoted\"", 0).await;
    source.ack_only(done).await;
    let cancelled = source.send(0).await;
    source.retry_only(cancelled, "busy", 0).await;
    source.cancel(cancelled).await;
    let retrying = source.queue.job(&1).delay(MINUTE).send().await.unwrap();
    let sleeping = source.send_grouped(0).await;
    source.done(&source.suspending_worker(), 2 * MINUTE).await;
    let before = records(&source.store).await;
    let json = serde_json::to_string(&before).unwrap();
    assert_eq!(serde_json::from_str::<Vec<Record>>(&json).unwrap(), before);

    // Starting an unfinished import again clears what it has written.
    runs.store
        .import("test")
        .await
        .unwrap()
        .write(&before)
        .await
        .unwrap();
    runs.store.import("test").await.unwrap();
    runs.assert_suspended(&[]).await;
    copy(&source.store, &runs.store).await;
    assert_same(&records(&runs.store).await, &before);
    runs.assert_suspended(&[sleeping, retrying]).await;
    runs.end_delay(sleeping).await;
    assert_eq!(runs.done(&runs.suspending_worker(), NOW).await, 1);
    runs.end_delay(retrying).await;
    runs.retry_only(retrying, "outage", 0).await;
    assert_eq!(
        runs.messages(retrying).await,
        ["step \"book\", try 1: busy", "outage"]
    );
}

/// Exports from 0.1.3 have no suspension times. The last completed step stands in, or else the
/// job's creation.
// Guarantees: RP11
pub(in crate::steps) async fn a_suspension_without_a_time_is_still_listed<H: Harness>(h: &H) {
    let runs = open(h).await;
    let source = other_engine(&runs.clock).await;
    let created_at = runs.now().await;
    let ids = source
        .queue
        .each(&[1, 0])
        .delay(MINUTE)
        .send()
        .await
        .unwrap();
    let worker = source.worker(async |mut run, payload, log| {
        if payload == 1 {
            log.step(&run, "reserve").await?;
        }
        run.sleep("pause", DAY).await
    });
    source.done(&worker, HOUR).await;
    let mut old = records(&source.store).await;
    for record in &mut old {
        if let Record::Step(step) = record {
            step.suspended_at = None;
        }
    }
    import(&runs.store, &old).await;
    runs.assert_suspended(&[ids[1], ids[0]]).await;
    for (id, expected) in [(ids[0], created_at + 60), (ids[1], created_at)] {
        let wait = runs
            .store
            .waits(&[runs.job(id).await])
            .await
            .unwrap()
            .remove(0);
        assert_eq!(wait.unwrap().suspended_at, Some(expected));
    }
}

/// Every engine accepts a job with a valid history, even if it can't keep that history.
// Guarantees: RP11
pub(in crate::steps) async fn an_import_refuses_only_an_invalid_history<H: Harness>(h: &H) {
    let source = Runs::of(reference(), &h.clock());
    let id = source.send(1).await;
    source.kill_next().await;
    let valid = source.job(id).await;
    let mut invalid = [(); 4].map(|()| valid.clone());
    invalid[0].errors = vec![JobError::default(); JobError::MAX_ENTRIES + 1];
    invalid[1].errors[0].message = "x".repeat(JobError::MAX_CHARS + 1);
    invalid[2].errors[0].message = "\0".into();
    invalid[3].errors[0].worker = Some("\0".into());
    let store = h.open().await;
    let import = store.import("test").await.unwrap();
    for job in invalid {
        let error = error_of(import.write(&[job.into()]).await);
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    }
    import.write(&[valid.into()]).await.unwrap();
}

// Guarantees: RP11
pub(in crate::steps) async fn an_engine_without_repairs_refuses_them<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    if runs.store.engine().has_runs() {
        return;
    }
    assert!(!h.has(crate::Extension::Runs));
    let id = runs.queue.job(&1).delay(DAY).send().await.unwrap();
    let before = runs.job(id).await;
    for error in [
        error_of(runs.queue.run_now(id).await),
        error_of(runs.queue.cancel_where(|_| true).dry_run().await),
        error_of(runs.queue.cancel_where(|_| true).run().await),
        error_of(runs.queue.workflow(id).plan_restart("charge").await),
        error_of(runs.queue.suspended(WaitFilter::default(), None, 1).await),
    ] {
        assert!(
            format!("{error:#}").contains("lacks workflows"),
            "{error:#}"
        );
    }
    assert_eq!(runs.job(id).await, before);
    assert_eq!(runs.store.waits(&[before]).await.unwrap(), [None]);
    assert_eq!(runs.store.unexpected_signals(NOW, 9).await.unwrap(), []);
}
