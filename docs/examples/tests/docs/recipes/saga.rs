//! A saga that undoes its bookings.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::MINUTE;
use alkstore::worker::{Attempt, Failure, StepRetry};

async fn book_trip(run: Attempt<App>, trip: u64) -> Result<(), Failure> {
    let api = &run.state.api;
    let retry = StepRetry::attempts(3).timeout(MINUTE);
    let parts = ["hotel", "flight", "car"];

    for (index, part) in parts.into_iter().enumerate() {
        let name = format!("book {part}");
        let book = async || api.post(&format!("/{part}/{trip}"), &run.step_key(&name)).await;
        let Err(error) = run.try_step(&name, retry, book).await? else { continue };

        // Cancel the failed booking too, because a try that timed out may have succeeded.
        for part in parts[..=index].iter().rev() {
            let name = format!("cancel {part}");
            let path = format!("/{part}/{trip}/cancel");
            run.step(&name, async || api.post(&path, &run.step_key(&name)).await).await?;
        }
        return Err(Failure::permanent(error));
    }
    Ok(())
}

// Tests

#[tokio::test]
async fn a_trip_is_booked_completely_or_undone() -> Result<(), Finding> {
    for (explorer, failures, state, booked, cancelled) in [
        (all_faults(), u32::MAX, JobState::Dead, [1, 0, 0], [1, 1, 0]),
        (restarts(), 2, JobState::Done, [1, 1, 1], [0, 0, 0]),
    ] {
        explore(
            explorer,
            async |app| {
                app.api.fail("/flight/7", failures);
                workflows(app).job(&7_u64).send().await?;
                Ok(())
            },
            |app| worker(app).handle(workflows(app).slots(1), book_trip),
            |api, job| {
                assert_eq!(job.state, state);
                assert_eq!(api.counts(["/hotel/7", "/flight/7", "/car/7"]), booked);
                let cancellations = ["/hotel/7/cancel", "/flight/7/cancel", "/car/7/cancel"];
                assert_eq!(api.counts(cancellations), cancelled);
            },
        ).await?;
    }
    Ok(())
}
