//! Checks the guide's advice on finding and changing a job, and on running SQL through a `BoxedStore`.

use alkstore::{DAY, EnqueueOutcome, JobState, OnConflict, Policy, QueueDef};
use alkstore_test::TestDb;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const MAIL: QueueDef<u32> = QueueDef::new("mail");

#[alkstore_test::test]
async fn a_job_can_be_found_and_changed(db: TestDb) -> TestResult {
    let store = db.store();
    let mail = store.queue_of(MAIL);
    mail.set_policy(Policy::default().keep_done(DAY)).await?;
    let worker = store
        .worker("test", ())
        .handle_tx(mail.slots(1), async |tx, _, payload| {
            let connection = tx.connection();
            assert!(
                connection.is::<sqlx::SqliteConnection>() || connection.is::<sqlx::PgConnection>()
            );
            match payload {
                0 => Err("a bad payload".into()),
                _ => Ok(()),
            }
        });

    let first = mail.job(&0).unique("ada", OnConflict::Keep).send().await?;
    assert_eq!(worker.drain_now().await?.failures.len(), 1);
    let by_key = mail.workflow_by_key("ada");
    let failing = by_key.get().await?.expect("a plain job");
    assert_eq!((failing.id, failing.attempts), (first.id, 1));
    assert!(failing.claimed_at.is_some() && failing.errors[0].at > 0);

    let corrected = mail.job(&1).priority(5).unique("ada", OnConflict::Replace);
    assert_eq!(corrected.send().await?.outcome, EnqueueOutcome::Replaced);
    let replaced = by_key.get().await?.expect("the same job");
    assert_eq!((replaced.priority, replaced.attempts), (5, 0));

    let keyless = mail.job(&0).send().await?;
    let mut tx = store.begin_tx().await?;
    assert!(mail.cancel_tx(&mut tx, keyless).await?);
    mail.job(&2).send_tx(&mut tx).await?;
    tx.commit().await?;

    assert_eq!(worker.drain_now().await?.done, 2);
    assert!(by_key.get().await?.is_none());
    let latest = by_key.latest().await?.expect("a kept job");
    assert_eq!(latest.state, JobState::Done);
    Ok(())
}
