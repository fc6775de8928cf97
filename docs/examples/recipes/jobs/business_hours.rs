//! Starting jobs only during business hours.

use std::time::{Duration, SystemTime};

use alkstore::worker::{Attempt, Failure, Outcome};
use alkstore::{BoxedStore, HOUR, MINUTE, QueueDef, SECOND};
use alkstore_test::TestDb;

use super::advance_to;

async fn send_text(phone: &str) -> Result<(), Failure> {
    match phone {
        "unreachable" => Err("no signal".into()),
        _ => Ok(()),
    }
}

// Recipe

use jiff::Timestamp;
use jiff::civil::Weekday::{Saturday, Sunday};

async fn remind(
    attempt: Attempt<BoxedStore>,
    phone: String,
) -> Result<Outcome, Failure> {
    let wait = time_until_open(attempt.state.now().await?)?;
    if !wait.is_zero() {
        return Ok(Outcome::Snooze(wait));
    }
    send_text(&phone).await?;
    Ok(Outcome::Done)
}

/// Returns zero from 9:00 to 17:00 on weekdays in Berlin.
fn time_until_open(now: SystemTime) -> Result<Duration, jiff::Error> {
    let zone = "Europe/Berlin";
    let local = Timestamp::try_from(now)?.in_tz(zone)?;
    let mut day = local.date();
    if local.hour() >= 17 {
        day = day.tomorrow()?;
    }
    while matches!(day.weekday(), Saturday | Sunday) {
        day = day.tomorrow()?;
    }
    let opens = SystemTime::try_from(day.at(9, 0, 0, 0).in_tz(zone)?)?;
    Ok(opens.duration_since(now).unwrap_or_default())
}

// Tests

const TEXTS: QueueDef<String> = QueueDef::new("texts").max_attempts(2);

#[test]
fn the_wait_ends_at_the_next_opening() -> Result<(), jiff::Error> {
    for (now, wait) in [
        ("2027-03-25T08:59:59+01", SECOND), // A Thursday.
        ("2027-03-25T09:00:00+01", Duration::ZERO),
        ("2027-03-25T16:59:59+01", Duration::ZERO),
        ("2027-03-25T17:00:00+01", 16 * HOUR),
        ("2027-03-26T17:00:00+01", 63 * HOUR), // The clocks go forward that weekend.
        ("2027-03-28T12:00:00+02", 21 * HOUR),
    ] {
        let time = now.parse::<Timestamp>()?;
        assert_eq!(time_until_open(time.try_into()?)?, wait, "{now}");
    }
    Ok(())
}

#[alkstore_test::test]
async fn new_jobs_and_retries_wait_for_monday(db: TestDb) -> Result<(), Failure> {
    advance_to(&db, "2100-01-08T16:59:59+01").await?; // A Friday.
    let store = db.store();
    let texts = store.queue_of(TEXTS);
    let worker = store
        .worker("test", store.clone())
        .handle(texts.slots(1), remind);
    texts.job(&"unreachable".to_owned()).send().await?;
    assert_eq!(worker.drain_now().await?.retried, 1);

    db.clock().advance(SECOND);
    texts.job(&"555-0100".to_owned()).send().await?;
    let weekend = worker.drain_for(db.clock(), 64 * HOUR - MINUTE).await?;
    assert_eq!(weekend.into_result()?.done, 0);
    let monday = worker.drain_for(db.clock(), 2 * MINUTE).await?;
    assert_eq!((monday.done, monday.dead), (1, 1));
    Ok(())
}
