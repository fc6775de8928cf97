//! A schedule for every second week.

use std::sync::{Arc, Mutex};

use alkstore::worker::{Attempt, Failure};
use alkstore::{BoxedEngine, CatchUp, DAY, QueueDef, Result, TypedQueue};
use alkstore_test::TestDb;

use super::advance_to;

/// Records the day that each report is for.
#[derive(Clone, Default)]
struct App(Arc<Mutex<Vec<String>>>);

impl App {
    async fn send_report(&self, day: Date) -> Result<(), Failure> {
        self.0.lock().expect("no panic").push(day.to_string());
        Ok(())
    }
}

// Recipe

use jiff::Timestamp;
use jiff::civil::{Date, date};

const ZONE: &str = "Europe/Berlin";
const A_REPORT_DAY: Date = date(2027, 1, 4); // Must be a Monday.

async fn register(reports: &TypedQueue<BoxedEngine, ()>) -> Result<()> {
    let weekly = reports.job(&()).cron("report", "0 9 * * mon", ZONE);
    weekly.catch_up(CatchUp::All).await?;
    Ok(())
}

async fn report(attempt: Attempt<App>, (): ()) -> Result<(), Failure> {
    // A job that you start by hand has no tick, and always runs.
    let tick = attempt.boundary_time();
    let time = Timestamp::try_from(tick.unwrap_or(attempt.creation_time()))?;
    let day = time.in_tz(ZONE)?.date();
    if tick.is_some() && (day - A_REPORT_DAY).get_days() % 14 != 0 {
        return Ok(());
    }
    attempt.state.send_report(day).await
}

// Tests

const REPORTS: QueueDef<()> = QueueDef::new("reports");

#[alkstore_test::test]
async fn reports_stay_two_weeks_apart(db: TestDb) -> Result<(), Failure> {
    advance_to(&db, "2099-12-08T12:00:00+01").await?; // That year has 53 ISO weeks.
    let (store, app) = (db.store(), App::default());
    let reports = store.queue_of(REPORTS);
    let worker = store.worker("test", app.clone());
    let worker = worker.handle(reports.slots(1), report);
    register(&reports).await?;
    worker
        .drain_for(db.clock(), 28 * DAY)
        .await?
        .into_result()?;
    assert_eq!(*app.0.lock().expect("no panic"), ["2099-12-14", "2099-12-28"]);

    // The service is down for a report's tick, and for the next one.
    db.clock().advance(14 * DAY);
    worker.drain_now().await?.into_result()?;
    store.run_schedule("report").await?;
    worker.drain_now().await?.into_result()?;
    assert_eq!(app.0.lock().expect("no panic")[2..], ["2100-01-11", "2100-01-19"]);
    Ok(())
}
