//! The examples of the guide's page on testing.

#[cfg(unix)]
mod migrated;

use alkstore::testing::assert_enqueued;
use alkstore::worker::{Attempt, Failure};
use alkstore::{Engine, HOUR, MINUTE, QueueDef};
use alkstore_test::TestDb;

const REMINDERS: QueueDef<String> = QueueDef::new("reminders");

async fn remind(attempt: Attempt<()>, _name: String) -> Result<(), Failure> {
    if attempt.attempts == 1 {
        Err("busy".into())
    } else {
        Ok(())
    }
}

#[alkstore_test::test]
async fn a_reminder_is_retried<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let (store, clock) = (db.store(), db.clock());
    let reminders = store.queue_of(REMINDERS);
    reminders.job(&"ada".to_owned()).delay(HOUR).send().await?;
    assert_enqueued(&reminders, |name| name == "ada").await;

    let worker = store.worker("test", ()).handle(reminders.slots(1), remind);
    clock.advance(HOUR);
    let drained = worker.drain_now().await?;
    assert_eq!(drained.failures[0].error, "busy");
    // Advance the clock past the retry delay.
    let summary = worker.drain_for(clock, MINUTE).await?.into_result()?;
    assert_eq!(summary.done, 1);
    Ok(())
}

use alkstore_sql::{query, query_scalar};

async fn create_tables<E: Engine>(db: &TestDb<E>) -> Result<(), Failure> {
    let create = query("CREATE TABLE users (name TEXT NOT NULL)");
    create.execute(db.store()).await?;
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn instances_share_users<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let (one, two) = (db.store(), db.open().await?);
    let insert = query("INSERT INTO users VALUES ($1)").bind("ada");
    insert.execute(one).await?;
    let select = query_scalar::<String>("SELECT name FROM users");
    assert_eq!(select.fetch_all(&two).await?, ["ada"]);
    Ok(())
}
