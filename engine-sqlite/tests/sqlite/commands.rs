//! The `alkstore_apply` view: malformed commands, ignored errors and open checkpoints.

use alkstore::engine::{ClaimId, Workflows as _};
use alkstore::{EnqueueOpts, JobHandle, Queue, QueueOpts};
use alkstore_sqlite::{APPLY, Sqlite};
use rstest::rstest;
use rusqlite::Connection;

use crate::support::{Files, PATIENCE, long_timeout, polled, soon};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const JOB: &str = r#"{"version":1,"jobs":[{"queue":"q","payload":"1"}]}"#;
const EVENT: &str = r#"{"version":1,"events":[{"stream":"s","payload":"1"}]}"#;
const CHECKPOINT: &str = r#"{"version":1,"step":{"queue":"q","job":1,"claims":1,"worker":"w","number":1,"name":"book","value":"7"}}"#;
const BOOK: &str = "BEGIN IMMEDIATE; INSERT INTO bookings VALUES (1)";

/// A claimed workflow that accepts [`CHECKPOINT`].
struct Fixture {
    client: Connection,
    job: JobHandle<Sqlite>,
    queue: Queue<Sqlite>,
    _files: Files,
}

impl Fixture {
    async fn new() -> Result<Self> {
        let files = Files::new();
        let store = files.open_with(long_timeout()).await;
        let queue = store.queue("q", QueueOpts::default())?;
        let id = queue.enqueue(&1, EnqueueOpts::default()).await?;
        let job = queue.claim_one("w").await?.expect("a job");
        let claim = ClaimId {
            queue: "q",
            id,
            claims: job.claims,
        };
        assert!(store.engine().begin_run(&claim).await?);
        let client = Connection::open(files.database())?;
        client.busy_timeout(PATIENCE)?;
        client.execute_batch("CREATE TABLE bookings (seat)")?;
        Ok(Self {
            client,
            job,
            queue,
            _files: files,
        })
    }

    fn count(&self, table: &str) -> rusqlite::Result<i64> {
        self.client
            .query_row(&format!("SELECT count(*) FROM {table}"), [], |row| {
                row.get(0)
            })
    }

    fn assert_refused(&self, command: &str, reason: &str) {
        let error = self.client.execute(APPLY, [command]).expect_err(command);
        assert!(error.to_string().contains(reason), "{command}: {error}");
    }

    /// Starts `call` between the checkpoint and its commit.
    async fn during_checkpoint<T>(
        &self,
        call: impl Future<Output = alkstore::Result<T>>,
    ) -> Result<T> {
        self.client.execute_batch(BOOK)?;
        self.client.execute(APPLY, [CHECKPOINT])?;
        let mut call = Box::pin(call);
        assert!(polled(10, &mut call).await.is_none());
        self.client.execute_batch("COMMIT")?;
        Ok(soon(call).await?)
    }

    fn expire_lease(&self) -> rusqlite::Result<()> {
        self.client
            .execute_batch("UPDATE __alkstore_jobs SET claim_expires_at = claimed_at - 100")
    }
}

#[tokio::test]
async fn malformed_and_newer_commands_store_nothing() -> Result {
    let fixture = Fixture::new().await?;
    fixture.client.execute_batch(BOOK)?;
    for (command, reason) in [
        ("{", "JSON text"),
        ("1", "version 1"),
        ("[]", "version 1"),
        (r#"{"version":1}"#, "exactly one"),
        (r#"{"version":1,"jobs":{}}"#, "exactly one"),
        (r#"{"version":1,"signals":[]}"#, "exactly one"),
        (r#"{"version":1,"jobs":[],"events":[]}"#, "exactly one"),
    ] {
        fixture.assert_refused(command, reason);
    }
    for blob in [None, Some(JOB.as_bytes())] {
        assert!(fixture.client.execute(APPLY, [blob]).is_err());
    }
    for (command, from, to, reason) in [
        (JOB, ":1", ":2", "newer release"),
        (JOB, "}]", r#"},"text"]"#, "arguments of enqueue"),
        (JOB, "}]", r#","colour":1}]"#, "arguments of enqueue"),
        (JOB, "}]", r#","priority":0.5}]"#, "priority must"),
        (JOB, "}]", r#"},{"queue":"","payload":"1"}]"#, "not blank"),
        (JOB, r#""1""#, "{}", "arguments of enqueue"),
        (EVENT, "}]", "},[]]", "arguments of append"),
        (EVENT, "}]", r#","colour":1}]"#, "arguments of append"),
        (
            EVENT,
            "}]",
            r#"},{"stream":"s","payload":"{"}]"#,
            "payload must",
        ),
    ] {
        fixture.assert_refused(&command.replace(from, to), reason);
    }
    // As with the SQL producers, only the statement fails.
    fixture.client.execute_batch("COMMIT")?;
    assert_eq!(fixture.count("__alkstore_jobs")?, 1);
    assert_eq!(fixture.count("__alkstore_events")?, 0);
    Ok(())
}

#[tokio::test]
async fn payloads_and_integers_are_exact() -> Result {
    let fixture = Fixture::new().await?;
    let payload = r#" {"b":1.0e0, "a":"é\u0000", "b":18446744073709551615}"#;
    for priority in [i64::MIN, i64::MIN + 1, i64::MAX - 1] {
        let command = JOB.replace(r#""1""#, &format!(r#"{payload:?},"priority":{priority}"#));
        fixture.client.execute(APPLY, [command])?;
        let job = fixture.queue.claim_one("w").await?.expect("a job");
        assert_eq!(job.payload, payload.as_bytes());
        assert_eq!(job.priority, priority);
    }
    Ok(())
}

#[rstest]
#[tokio::test]
async fn ignoring_a_refused_checkpoint_commits_nothing(
    #[values("", "SAVEPOINT nested")] savepoint: &str,
) -> Result {
    let fixture = Fixture::new().await?;
    fixture.client.execute(APPLY, [CHECKPOINT])?;
    let next = CHECKPOINT.replace(r#""number":1"#, r#""number":2"#);
    for (from, to, reason) in [
        (r#""number":2"#, r#""number":1"#, "already stored"),
        (r#""number":2"#, r#""number":0"#, "a step with"),
        (r#""version":1"#, r#""version":2"#, "newer release"),
        (r#""claims":1"#, r#""claims":2"#, "claim is lost"),
        (r#""w""#, r#""other""#, "claim is lost"),
        (r#""q""#, r#""other""#, "claim is lost"),
        (r#""7""#, "null", "a step with"),
        (r#""7""#, r#""{""#, "a step with"),
        ("name", "title", "a step with"),
        ("}}", r#"},"jobs":[]}"#, "exactly one"),
    ] {
        fixture
            .client
            .execute_batch(&format!("{BOOK}; {savepoint}"))?;
        fixture.assert_refused(&next.replace(from, to), reason);
        assert!(fixture.client.execute_batch("COMMIT").is_err(), "{to}");
    }
    assert_eq!(fixture.count("bookings")?, 0);
    assert_eq!(fixture.count("__alkstore_steps")?, 1);
    Ok(())
}

#[tokio::test]
async fn an_open_checkpoint_prevents_a_reclaim() -> Result {
    let fixture = Fixture::new().await?;
    fixture.expire_lease()?;
    assert!(
        fixture
            .during_checkpoint(fixture.queue.claim_one("w"))
            .await?
            .is_none()
    );
    fixture.expire_lease()?;
    assert!(fixture.queue.claim_one("w").await?.is_some());
    fixture.assert_refused(CHECKPOINT, "claim is lost");
    Ok(())
}

#[tokio::test]
async fn a_cancel_waits_for_an_open_checkpoint_and_deletes_its_step() -> Result {
    let fixture = Fixture::new().await?;
    assert!(
        fixture
            .during_checkpoint(fixture.queue.cancel(fixture.job.id))
            .await?
    );
    assert_eq!(fixture.count("__alkstore_steps")?, 0);
    fixture.assert_refused(CHECKPOINT, "claim is lost");
    Ok(())
}

#[tokio::test]
async fn a_heartbeat_that_a_checkpoint_has_blocked_keeps_the_claim() -> Result {
    let fixture = Fixture::new().await?;
    fixture.expire_lease()?;
    assert!(fixture.during_checkpoint(fixture.job.heartbeat(60)).await?);
    Ok(())
}
