//! A saga that makes its bookings concurrently, and undoes them if one fails.
//!
//! The rollback cancels the failed booking too, because a try that timed out may have succeeded.

use alkstore::testing::Finding;
use alkstore::{JobState, SagaState};

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure, StepRetry};
use alkstore::{DAY, MINUTE, QueueDef};

#[derive(serde::Serialize, serde::Deserialize)]
struct Booking {
    path: String,
    key: String,
}

const CANCELLATIONS: QueueDef<Booking> =
    QueueDef::new("cancellations").retry_for(DAY.saturating_mul(2));

async fn book_trip(run: Attempt<App>, trip: u64) -> Result<(), Failure> {
    let App { store, api } = &run.state;
    let cancellations = store.queue_of(CANCELLATIONS);
    let retry = StepRetry::attempts(3).timeout(MINUTE);

    let bookings = ["hotel", "flight", "car"].map(|part| Booking {
        path: format!("/{part}/{trip}"),
        key: run.step_key(part),
    });
    // A branch can't add a compensation, so add them all first.
    for booking in &bookings {
        let name = format!("cancel {}", booking.path);
        run.add_compensation(&name, cancellations.job(booking))
            .await?;
    }
    let branches = bookings.iter().map(async |Booking { path, key }| {
        run.try_step(path, retry, async || api.post(path, key).await)
            .await?
            .map_err(Failure::permanent)
    });
    run.all_of(3, branches).await?;
    run.point_of_no_return("booked", async || Ok(())).await
}

/// The handler for `CANCELLATIONS`.
async fn cancel_booking(attempt: Attempt<App>, booking: Booking) -> Result<(), Failure> {
    attempt.state.api.undo(&booking.path, &booking.key).await
}

// Tests

#[tokio::test]
async fn a_trip_is_booked_completely_or_undone() -> Result<(), Finding> {
    for (explorer, failures, state, saga_state, booked, cancelled) in [
        (all_faults(), u32::MAX, JobState::Dead, Some(SagaState::RolledBack), [1, 0, 1], [1, 1, 1]),
        (all_faults(), 1, JobState::Done, None, [1, 1, 1], [0, 0, 0]),
    ] {
        explore(
            explorer,
            async |app| {
                app.api.fail("/flight/7", failures);
                workflows(app).job(&7_u64).send().await?;
                Ok(())
            },
            |app| worker(app)
                .handle(workflows(app).slots(1), book_trip)
                .handle(app.store.queue_of(CANCELLATIONS).slots(1), cancel_booking),
            |api, job| {
                let parts = ["/hotel/7", "/flight/7", "/car/7"];
                if api.was_unhappy(&job) {
                    assert_ne!(job.state, JobState::Done);
                    for part in parts {
                        assert!(api.counts([part]) == [0] || api.was_compensated(part), "{part} is still booked");
                    }
                    return;
                }
                assert_eq!((job.state, job.saga_state()), (state, saga_state));
                assert_eq!(api.counts(parts), booked);
                assert_eq!(api.counts(["undo /hotel/7", "undo /flight/7", "undo /car/7"]), cancelled);
            },
        ).await?;
    }
    Ok(())
}
