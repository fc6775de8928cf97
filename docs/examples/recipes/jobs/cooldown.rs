//! Holding back all of a provider's jobs after a 429, without pausing their queue.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use alkstore::worker::{Attempt, Failure, Outcome};
use alkstore::{BoxedStore, MINUTE, QueueDef, SECOND};
use alkstore_sql::{query, query_scalar};
use alkstore_test::TestDb;

#[derive(Clone)]
struct App {
    store: BoxedStore,
    crm: Crm,
}

/// A mock provider. It gives the queued replies first, and then accepts every call.
#[derive(Clone, Default)]
struct Crm {
    replies: Arc<Mutex<Vec<Reply>>>,
    calls: Arc<Mutex<Vec<u64>>>,
}

enum Reply {
    Accepted,
    TooManyRequests { retry_after: Duration },
}

impl Crm {
    async fn sync(&self, contact: u64) -> Result<Reply, Failure> {
        self.calls.lock().expect("no panic").push(contact);
        Ok(self.replies.lock().expect("no panic").pop().unwrap_or(Reply::Accepted))
    }
}

// Recipe

const TABLE: &str =
    "CREATE TABLE cooldowns (provider TEXT PRIMARY KEY, ends_at BIGINT NOT NULL)";

async fn sync(attempt: Attempt<App>, contact: u64) -> Result<Outcome, Failure> {
    let App { store, crm } = &attempt.state;
    let select = "SELECT ends_at FROM cooldowns WHERE provider = 'crm'";
    if let Some(ends_at) = query_scalar::<i64>(select).fetch_optional(store).await?
    {
        let end = UNIX_EPOCH + Duration::from_secs(ends_at.try_into()?);
        let left = end.duration_since(store.now().await?).unwrap_or_default();
        if !left.is_zero() {
            return Ok(Outcome::Snooze(left));
        }
    }
    match crm.sync(contact).await? {
        Reply::Accepted => Ok(Outcome::Done),
        Reply::TooManyRequests { retry_after } => {
            cool_down(store, retry_after).await?;
            Err(Failure::retry_after(retry_after, "429 Too Many Requests"))
        }
    }
}

async fn cool_down(store: &BoxedStore, time: Duration) -> Result<(), Failure> {
    // The extra second makes up for rounding down.
    let end = store.now().await? + time + SECOND;
    let ends_at = i64::try_from(end.duration_since(UNIX_EPOCH)?.as_secs())?;
    let extend = "INSERT INTO cooldowns VALUES ('crm', $1)
        ON CONFLICT (provider) DO UPDATE SET ends_at = $1
        WHERE cooldowns.ends_at < $1";
    query(extend).bind(ends_at).execute(store).await?;
    Ok(())
}

// Tests

const CONTACTS: QueueDef<u64> = QueueDef::new("contacts");

async fn create_table(db: &TestDb) -> Result<(), Failure> {
    query(TABLE).execute(db.store()).await?;
    Ok(())
}

#[alkstore_test::test(setup = create_table)]
async fn a_cooldown_holds_across_instances_and_ends_by_itself(
    db: TestDb,
) -> Result<(), Failure> {
    let crm = Crm::default();
    let retry_after = 10 * MINUTE;
    crm.replies
        .lock().expect("no panic")
        .push(Reply::TooManyRequests { retry_after });
    let instance = async || {
        let store = db.open().await?;
        let contacts = store.queue_of(CONTACTS);
        let app = App {
            store: store.clone(),
            crm: crm.clone(),
        };
        let worker = store.worker("test", app).handle(contacts.slots(1), sync);
        Ok::<_, Failure>((store, contacts, worker))
    };

    let (store, contacts, worker) = instance().await?;
    contacts.job(&1).send().await?;
    assert_eq!(worker.drain_now().await?.failures.len(), 1);
    store.close().await;

    let (_store, contacts, worker) = instance().await?;
    // These would die if the cooldown used an attempt.
    contacts.each(&[2, 3]).max_attempts(1).send().await?;
    worker
        .drain_for(db.clock(), retry_after - SECOND)
        .await?
        .into_result()?;
    assert_eq!(*crm.calls.lock().expect("no panic"), [1]);
    let summary = worker
        .drain_for(db.clock(), retry_after)
        .await?
        .into_result()?;
    assert_eq!(summary.done, 3);
    Ok(())
}

#[alkstore_test::test(setup = create_table)]
async fn a_cooldown_is_extended_but_never_shortened(
    db: TestDb,
) -> Result<(), Failure> {
    let mut ends = Vec::new();
    for minutes in [10, 1, 20] {
        cool_down(db.store(), minutes * MINUTE).await?;
        let select = query_scalar::<i64>("SELECT ends_at FROM cooldowns");
        ends.push(select.fetch_one(db.store()).await?);
    }
    assert_eq!(ends, [ends[0], ends[0], ends[0] + 600]);
    Ok(())
}
