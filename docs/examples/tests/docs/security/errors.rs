//! The middleware that filters errors, and the errors that it doesn't see.

use std::collections::BTreeSet;

use alkstore::worker::{Attempt, Failure, Outcome, SkippedEvent, StepRetry, Worker};
use alkstore::{DAY, Engine, HOUR, JobState, MINUTE, QueueDef, StreamDef};
use alkstore_test::TestDb;

use super::search::stored;

/// Replaces every word that looks like an email address.
fn scrub(message: String) -> String {
    let words = message.split(' ');
    let words = words.map(|word| if word.contains('@') { "[email]" } else { word });
    words.collect::<Vec<_>>().join(" ")
}

fn with_filter<E: Engine>(worker: Worker<E, ()>) -> Worker<E, ()> {
    worker.around(|_job, attempt| async move {
        let mut result = attempt.await;
        if let Ok(Outcome::Retry { error, .. } | Outcome::Fail { error }) = &mut result {
            *error = scrub(error.clone());
        }
        result.map_err(|failure| failure.map_message(scrub))
    })
}

const MAIL: QueueDef<bool> = QueueDef::new("mail");
const CASES: QueueDef<usize> = QueueDef::new("cases");
const REFUNDS: QueueDef<()> = QueueDef::new("refunds");
const SKIPPED: QueueDef<SkippedEvent> = QueueDef::new("skipped");
const REMINDERS: QueueDef<u64> = QueueDef::new("reminders").max_attempts(3);
const EVENTS: StreamDef<usize> = StreamDef::new("events");
const NUMBERS: QueueDef<u8> = QueueDef::new("numbers").max_attempts(1);

const ADDRESS: &str = "ada@example.com";
const BOUNCE: &str = "550 no mailbox ada@example.com";

async fn send_mail() -> Result<(), Failure> {
    Err(Failure::permanent(BOUNCE))
}

#[alkstore_test::test]
async fn a_handlers_errors_are_filtered<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let numbers = db.store().queue_of(NUMBERS);
    let worker = with_filter(db.store().worker("test", ()));
    let worker = worker.handle(numbers.slots(1), async |run, case| {
        let error = BOUNCE.to_owned();
        match case {
            0 => Err(error.into()),
            1 => Ok(Outcome::Fail { error }),
            2 => Ok(Outcome::Retry { after: HOUR, error }),
            3 => panic!("{error}"),
            _ => run
                .step("mail", async || Err(BOUNCE.into()))
                .await
                .map(|()| Outcome::Done),
        }
    });
    for case in 0..5 {
        numbers.job(&case).send().await?;
    }
    assert!(worker.drain_now().await.is_err(), "one handler panics");
    let dead = numbers.jobs(JobState::Dead, None, 5).await?.jobs;
    assert_eq!(dead.len(), 5);
    for job in dead {
        let error = job.last_error.unwrap_or_default();
        assert!(error.ends_with("550 no mailbox [email]"), "{error}");
    }
    assert_eq!(stored(&db, &[ADDRESS]).await?, BTreeSet::new());

    // serde's error quotes a payload of the wrong type.
    let texts = db.store().queue_of(QueueDef::new(NUMBERS.name()));
    texts.job(&ADDRESS.to_owned()).send().await?;
    let error = &worker.drain_now().await?.failures[0].error;
    assert!(error.contains("invalid type: string [email]"), "{error}");
    Ok(())
}

#[alkstore_test::test]
async fn the_filter_keeps_permanence_and_delays<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let mail = db.store().queue_of(MAIL);
    let worker = with_filter(db.store().worker("test", ()));
    let worker = worker.handle(mail.slots(1), async |_, is_permanent| {
        if is_permanent {
            send_mail().await
        } else {
            Err(Failure::retry_after(HOUR, BOUNCE))
        }
    });
    mail.job(&true).send().await?;
    mail.job(&false).send().await?;
    let drained = worker.drain_for(db.clock(), 59 * MINUTE).await?;
    assert_eq!((drained.dead, drained.failures.len()), (1, 2));
    let drained = worker.drain_for(db.clock(), 30 * MINUTE).await?;
    assert_eq!(drained.failures.len(), 1);
    assert_eq!(drained.failures[0].error, "550 no mailbox [email]");
    Ok(())
}

/// Errors that are stored although the middleware would have changed them.
const UNFILTERED: [&str; 4] = ["try@step", "permanent@step", "pivot@step", "event@consumer"];

/// Fails in each of those ways, passing the error through `filter` where it arises.
async fn fail_past_the_middleware<E: Engine>(
    db: &TestDb<E>,
    filter: fn(String) -> String,
) -> Result<BTreeSet<&'static str>, Failure> {
    let store = db.store();
    let fail =
        move |case: usize| Err::<(), _>(Failure::permanent(UNFILTERED[case]).map_message(filter));
    let cases = store.queue_of(CASES);
    let refunds = store.queue_of(REFUNDS);
    let events = store.stream_of(EVENTS);
    // A drain only stores a consumer's error if the event is skipped.
    let skipped = store.queue_of(SKIPPED);
    let reader = events.consumer("reader").skip_after(1, &skipped);
    let worker = with_filter(store.worker("test", ()))
        .handle(reader, async move |_, case| fail(case))
        .handle(cases.slots(1), async move |run, case| {
            let body = async move || fail(case);
            match case {
                0 => run.try_step("mail", StepRetry::attempts(1), body).await?,
                1 => run.step("mail", body).await,
                _ => {
                    run.add_compensation("refund", refunds.job(&())).await?;
                    run.point_of_no_return("ship", body).await
                }
            }
        });
    for case in 0..3 {
        cases.job(&case).send().await?;
    }
    events.event(&3).send().await?;
    assert_eq!(worker.drain_now().await?.failures.len(), 4);
    Ok(stored(db, &UNFILTERED).await?)
}

#[alkstore_test::test]
async fn some_errors_bypass_the_middleware<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let found = fail_past_the_middleware(&db, |message| message).await?;
    assert_eq!(found, BTreeSet::from(UNFILTERED));
    Ok(())
}

#[alkstore_test::test]
async fn those_errors_can_be_filtered_where_they_arise<E: Engine>(
    db: TestDb<E>,
) -> Result<(), Failure> {
    let found = fail_past_the_middleware(&db, scrub).await?;
    assert_eq!(found, BTreeSet::new());
    Ok(())
}

async fn remind(run: Attempt<()>, _user: u64) -> Result<(), Failure> {
    let mail = async || send_mail().await.map_err(|error| error.map_message(scrub));
    run.try_step("mail", StepRetry::attempts(5), mail).await?
}

#[alkstore_test::test]
async fn a_step_filters_its_own_error<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let reminders = db.store().queue_of(REMINDERS);
    let worker = db.store().worker("test", ());
    let worker = worker.handle(reminders.slots(1), remind);
    reminders.job(&7).send().await?;
    assert_eq!(worker.drain_for(db.clock(), DAY).await?.dead, 1);
    let found = stored(&db, &[ADDRESS, "no mailbox [email]"]).await?;
    assert_eq!(found, BTreeSet::from(["no mailbox [email]"]));
    Ok(())
}
