//! When a provider's `Retry-After` holds.

use alkstore::worker::Failure;
use alkstore::{MINUTE, OnConflict};

use super::support::*;

fn throttled() -> Result<(), Failure> {
    Err(Failure::retry_after(10 * MINUTE, "429"))
}

#[tokio::test]
async fn a_batch_with_a_result_per_job_waits() -> Result<(), Failure> {
    let (app, clock) = open().await?;
    let (pages, api) = (queue::<u8>(&app, "pages"), app.api.clone());
    let worker = worker(&app).handle(pages.batches(10), async move |_, pages| {
        api.post("/index", &fastrand::u64(..).to_string()).await?;
        Ok(Vec::from_iter(pages.iter().map(|_| throttled())))
    });
    pages.each(&[1, 2, 3]).send().await?;
    worker.drain_for(&clock, 9 * MINUTE).await?;
    assert_eq!(app.api.counts(["/index"]), [1]);
    worker.drain_for(&clock, 20 * MINUTE).await?;
    assert_ne!(app.api.counts(["/index"]), [1]);
    Ok(())
}

#[tokio::test]
async fn sending_a_key_again_ends_the_delay_unless_the_job_is_kept() -> Result<(), Failure> {
    for (on_conflict, calls) in [(OnConflict::Keep, 1), (OnConflict::Replace, 2), (OnConflict::RunAgain, 2)] {
        let (app, _clock) = open().await?;
        let pages = queue::<u8>(&app, "pages");
        let worker = worker(&app).handle(pages.slots(1), async |attempt, _| {
            attempt.state.api.post("/index", &fastrand::u64(..).to_string()).await?;
            throttled()
        });
        for _ in 0..2 {
            pages.job(&1).unique("page", on_conflict).send().await?;
            worker.drain_now().await?;
        }
        assert_eq!(app.api.counts(["/index"]), [calls]);
    }
    Ok(())
}
