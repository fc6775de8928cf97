//! Calling one child, and sleeping until a point in time.

use std::time::UNIX_EPOCH;

use alkstore::worker::CallError;

use super::*;

/// A call starts its child once and stores the output, or how the child ended. A cancelled child
/// is an ordinary failure for its parent.
// Guarantees: WC8
pub(super) async fn a_call_stores_how_its_child_ended<H: Harness>(h: &H) {
    let runs = open(h).await;
    let queue = runs.queue.clone();
    let worker = runs.worker(async move |mut run, payload, log| {
        match payload {
            0 => {}
            1 => return Ok(run.output(&(u128::MAX, log.add("child")))?),
            2 => return Err(Failure::permanent("declined")),
            4 => return run.sleep("until it expires", DAY).await,
            _ => {
                queue.workflow(run.id).request_cancel().await?;
                return run.sleep("pause", DAY).await;
            }
        }
        let output = run.call("done", queue.job(&1), DAY).await?;
        assert_eq!(output, Ok((u128::MAX, 1)));
        let dead = run.call::<()>("dead", queue.job(&2), DAY).await?;
        assert_eq!(dead, Err(CallError::Dead("declined".into())));
        let expiring = queue.job(&4).expires(MINUTE);
        assert_eq!(
            run.call::<()>("expired", expiring, DAY).await?,
            Err(CallError::Expired)
        );
        let slow = run
            .call::<()>("slow", queue.job(&1).delay(HOUR), MINUTE)
            .await?;
        assert!(matches!(slow, Err(CallError::TimedOut { .. })));
        run.sleep("until the slow child is done", 2 * HOUR).await?;
        Ok(run.call::<()>("cancelled", queue.job(&3), DAY).await??)
    });
    let id = runs.queue.job(&0).max_attempts(1).send().await.unwrap();
    let drained = runs.drain(&worker, 3 * HOUR).await;
    assert_eq!(
        errors(&drained),
        ["declined", "the child job was cancelled"]
    );
    assert_eq!((drained.done, drained.cancelled), (2, 1));
    assert_eq!(runs.job(id).await.state, JobState::Dead);
}

/// `sleep_until` never returns early, and doesn't suspend for a time in the past.
// Guarantees: WC8
pub(super) async fn a_sleep_can_end_at_a_point_in_time<H: Harness>(h: &H) {
    let runs = open(h).await;
    let departure = runs.store.now().await.unwrap() + HOUR + SECOND / 2;
    runs.queue.job(&1).delay(MINUTE).send().await.unwrap();
    let worker = runs.worker(async move |mut run, _, _| {
        run.sleep_until("past", UNIX_EPOCH - DAY).await?;
        run.sleep_until("departure", departure).await
    });
    let drained = runs.drain(&worker, HOUR).await;
    assert_eq!((drained.snoozed, drained.done), (1, 0));
    assert_eq!(runs.done(&worker, SECOND).await, 1);
}
