//! Databases and exports that releases wrote: all of their content is there, and work continues.
//!
//! The name of a file in `stored` has the commit that wrote it. The SQL files are the output of
//! `pg_dump`. Each `-keys` database has its export beside it. The other databases were filled by the
//! same calls as the database of their commit's export, and those of bb61c16 like that of 1658019.

mod expected;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use alkstore::worker::{Failure, StepRetry};
use alkstore::{
    BoxedEngine, BoxedStore, DAY, EnqueueOpts, EnqueueOutcome, ExportReader, MemberEnd, OnConflict,
    QueueOpts, Result, Store, Tx, WaitFilter, Waited,
};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use serde_json::Value;
use tempfile::TempDir;

use self::expected::*;

const FOLDER: &str = "tests/releases/stored";

/// Clock time for the files up to 2176618, which were all written in the preceding 24 hours.
pub(crate) const NOW: i64 = 1_798_193_000;
/// Clock time for the files of ae310f8, about a minute after they were written.
const NOW_AE310F8: i64 = 1_798_380_200;
/// Length of the leases and delays in the files: twenty years.
const LEASE: i64 = 630_720_000;
/// Length of the leases and retentions in queues with a policy: nine years.
const POLICY_LEASE: i64 = 283_824_000;
/// Next boundary of the cron schedule, on a Monday.
const BOUNDARY: i64 = 1_798_443_000;

pub(crate) enum Target {
    Sqlite(TempDir),
    Postgres(Database<'static>),
}

impl Target {
    pub(crate) fn sqlite() -> Self {
        Self::Sqlite(tempfile::tempdir().expect("a folder"))
    }

    pub(crate) fn postgres() -> Self {
        Self::Postgres(PostgresServer::shared().create_database())
    }

    /// Restores a database file or a dump.
    pub(crate) fn restore(self, file: &str) -> Self {
        match &self {
            Self::Sqlite(folder) => {
                fs::copy(format!("{FOLDER}/{file}"), folder.path().join("app.db")).expect("a copy");
            }
            Self::Postgres(database) => drop(database.sql(&with_inserts(&read(file)))),
        }
        self
    }

    async fn import(self, file: &str, now: i64) -> Result<Self> {
        let text = read(file);
        let mut reader = ExportReader::new(text.as_bytes());
        let store = self.open(now).await?;
        let import = store.import("export").await?;
        while let Some(records) = reader.next_page().expect("a whole export") {
            import.write(&records).await?;
        }
        import.finish().await?;
        store.close().await;
        Ok(self)
    }

    /// Opens a store whose clock starts at `time`.
    pub(crate) async fn open(&self, time: i64) -> Result<BoxedStore> {
        let now = UNIX_EPOCH.elapsed().expect("a time").as_secs();
        let offset = Arc::new(AtomicI64::new(time - now.cast_signed()));
        Ok(match self {
            Self::Sqlite(folder) => {
                let path = folder.path().join("app.db");
                let options = SqliteOptions::new().clock_offset(offset);
                Store::new(options.open(&path.to_string_lossy()).await?).boxed()
            }
            Self::Postgres(database) => {
                let options = PostgresOptions::new().clock_offset(offset);
                Store::new(options.open(&database.url()).await?).boxed()
            }
        })
    }
}

fn read(file: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{file}")).expect("the file exists")
}

/// Replaces the `COPY` blocks of a dump, which only psql runs, with inserts.
fn with_inserts(dump: &str) -> String {
    let literal = |field: &str| match field {
        r"\N" => "NULL".to_owned(),
        _ => format!("E'{}'", field.replace('\'', "''")),
    };
    let (mut lines, mut sql) = (dump.lines(), Vec::new());
    while let Some(line) = lines.next() {
        let copy = line.strip_prefix("COPY ");
        let Some(table) = copy.and_then(|copy| copy.strip_suffix(" FROM stdin;")) else {
            sql.push(line.to_owned());
            continue;
        };
        for row in lines.by_ref().take_while(|row| *row != r"\.") {
            let values = Vec::from_iter(row.split('\t').map(literal)).join(", ");
            sql.push(format!(
                "INSERT INTO {table} OVERRIDING SYSTEM VALUE VALUES ({values});"
            ));
        }
    }
    sql.join("\n")
}

/// Compares the fields that a release knew. Later releases may add others.
fn has_fields(found: &Value, expected: &Value) -> bool {
    match expected.as_object() {
        Some(fields) if !fields.is_empty() => fields
            .iter()
            .all(|(name, value)| has_fields(&found[name], value)),
        _ => found == expected,
    }
}

/// Checks every record, and then that ids, tokens and offsets continue.
async fn assert_whole(store: &BoxedStore, expected: &[Value]) -> Result<()> {
    let (last_ids, expected) = expected.split_first().expect("records");
    let (mut export, mut found) = (store.export(), Vec::new());
    while let Some(page) = export.next().await? {
        found.extend(page.iter().map(|record| serde_json::json!(record)));
    }
    found.retain(|record| record["record"] != "last_ids");
    for record in expected {
        assert!(
            found.iter().any(|found| has_fields(found, record)),
            "{record} is not in {}",
            Value::from(found)
        );
    }
    assert_eq!(found.len(), expected.len(), "{found:?}");

    let last = |field: &str| last_ids[field].as_i64().expect("a number");
    let queue = store.queue("new", QueueOpts::default())?;
    assert!(queue.enqueue(&1, EnqueueOpts::default()).await? > last("job"));
    assert!(store.try_lock("night", "other", 60).await?.is_none());
    let own = store.try_lock("night", "me", 60).await?;
    assert!(own.expect("the owner's lock").release().await?);
    let next = store.try_lock("night", "other", 60).await?;
    assert!(next.expect("a free lock").token() > last("lock_token"));
    let orders = store.stream("orders")?;
    assert_eq!(orders.publish(&10).await?, 10);
    let unread = orders.read_from_consumer("billing", 100).await?;
    assert_eq!(
        Vec::from_iter(unread.iter().map(|event| event.offset)),
        [6, 7, 8, 9, 10]
    );
    Ok(())
}

/// Claims and acks all ready jobs, and returns their payloads.
async fn drain(store: &BoxedStore, queue: &str) -> Result<Vec<Value>> {
    let (queue, mut payloads) = (store.queue(queue, QueueOpts::default())?, Vec::new());
    while let Some(job) = queue.claim_one("new").await? {
        payloads.push(job.payload_as()?);
        assert!(job.ack().await?);
    }
    Ok(payloads)
}

async fn check_plain(target: Target, now: i64, expected: &[Value]) -> Result<()> {
    let store = target.open(now).await?;
    assert_whole(&store, expected).await?;
    assert_eq!(drain(&store, "mäil").await?, ["urgent", "ready \0 🙂"]);
    store
        .queue("mäil", QueueOpts::default())?
        .requeue(1)
        .await?;
    assert_eq!(drain(&store, "mäil").await?, ["dead"]);
    let message = store.outbox("hooks")?.queue().claim_one("new").await?;
    assert_eq!(message.expect("a message").payload, b"\"message\"");
    store.close().await;

    let store = target.open(now + 86_400).await?;
    store.worker("new", ()).schedules().drain().await?;
    assert_eq!(drain(&store, "ticks").await?, [7]);
    store.close().await;

    let store = target.open(now + LEASE).await?;
    assert_eq!(drain(&store, "mäil").await?, ["claimed", "later"]);
    store.close().await;
    Ok(())
}

async fn check_keys(target: Target, expected: &[Value]) -> Result<()> {
    let store = target.open(NOW).await?;
    assert_whole(&store, expected).await?;
    assert_eq!(store.stream("trimmed")?.publish(&3).await?, 3);
    let index = store.queue("index", QueueOpts::default())?;
    for (key, outcome) in [
        ("done", EnqueueOutcome::Kept),
        ("running", EnqueueOutcome::Kept),
        ("pending", EnqueueOutcome::Kept),
        ("dead", EnqueueOutcome::New),
    ] {
        let enqueued = index.enqueue_unique(key, "new", EnqueueOpts::default(), OnConflict::Keep);
        assert_eq!(enqueued.await?.outcome, outcome, "{key}");
    }
    assert!(index.claim_one("new").await?.is_none());
    assert!(index.resume().await?);
    assert_eq!(drain(&store, "index").await?, ["pending", "new"]);
    store.close().await;

    let store = target.open(NOW + LEASE).await?;
    assert_eq!(drain(&store, "index").await?, ["first run", "next run"]);
    store.close().await;
    Ok(())
}

/// Continues the groups, results, appended events and cron schedule, which [`check_plain`] only reads.
async fn check_policies(target: Target, now: i64, expected: &[Value]) -> Result<()> {
    let store = target.open(now).await?;
    assert_eq!(store.stream("appended")?.publish(&8).await?, 2);

    let done = expected.iter().find(|record| record["state"] == "done");
    let done = done.and_then(|job| job["id"].as_i64()).expect("an id");
    let exports = store.queue("exports", QueueOpts::default())?;
    let Waited::Done(job) = exports.wait(done, Duration::from_secs(60)).await? else {
        panic!("the job is not done");
    };
    assert_eq!(job.output_as::<String>()?.as_deref(), Some("report.csv"));

    let sync = store.queue("sync", QueueOpts::default())?;
    let unique = || sync.enqueue_unique("key", "new", EnqueueOpts::default(), OnConflict::Keep);
    assert_eq!(unique().await?.outcome, EnqueueOutcome::Kept);
    assert_eq!(drain(&store, "sync").await?, ["free 1", "free 2"]);
    assert_eq!(unique().await?.outcome, EnqueueOutcome::New);
    assert_eq!(drain(&store, "sync").await?, ["new"]);
    let held = sync.held_groups(10).await?;
    assert_eq!(
        (held.len(), &*held[0].group, held[0].waiting),
        (1, "held", 1)
    );
    sync.requeue(held[0].dead_job).await?;
    assert_eq!(drain(&store, "sync").await?, ["held 1", "held 2"]);

    // The stored claim takes one of the five that the limit allows.
    sync.enqueue_batch(&[0; 5], EnqueueOpts::default()).await?;
    assert_eq!(sync.ack_batch(&sync.claim_batch("new", 5).await?).await?, 4);
    assert_eq!(drain(&store, "sync").await?, [0]);
    store.close().await;

    let tuesday = BOUNDARY + 86_400;
    let store = target.open(tuesday + 60).await?;
    let exports = store.queue("exports", QueueOpts::default())?;
    store.worker("new", ()).schedules().drain().await?;
    assert!(exports.claim_one("new").await?.is_none());
    assert!(store.resume_schedule("report").await?);
    store.worker("new", ()).schedules().drain().await?;
    let fired = exports.claim_batch("new", 5).await?;
    assert_eq!(
        (fired.len(), fired[0].boundary(), fired[0].payload_as()?),
        (1, Some(tuesday), 2)
    );
    assert_eq!(exports.ack_batch(&fired).await?, 1);
    store.close().await;

    let store = target.open(now + POLICY_LEASE).await?;
    assert_eq!(drain(&store, "sync").await?, ["busy 1", "busy 2"]);
    let exports = store.queue("exports", QueueOpts::default())?;
    assert!(exports.get_job(done).await?.is_none());
    assert!(exports.get_job(fired[0].id).await?.is_some());
    store.close().await;
    Ok(())
}

/// Resumes a workflow that has completed one step, waits for a signal and has another buffered.
async fn finish_workflow(store: &BoxedStore) -> Result<()> {
    let checkouts = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<i64>();
    let worker = store.worker("new", ());
    let worker = worker.handle(checkouts.slots(1), async |mut run, order| {
        let charge = run.step("charge", async || Ok("charged twice".to_owned()));
        assert_eq!(charge.await?, format!("chärge {order}"));
        assert_eq!(run.signal("paid", DAY).await?, Some(250));
        assert_eq!(run.signal("note", DAY).await?, Some("early".to_owned()));
        Ok(())
    });
    let suspended = worker.drain_now().await?;
    assert_eq!((suspended.done, suspended.failures.len()), (0, 0));
    assert!(checkouts.signal_unique("order 7", "paid", &250).await?);
    let resumed = worker.drain_now().await?;
    assert_eq!(resumed.done, 1, "{resumed:?}");
    assert!(!checkouts.signal_unique("order 7", "paid", &250).await?);
    Ok(())
}

/// Resumes the same workflow through a retried step, a death and a requeue. No replay may change a
/// step key or repeat a transaction.
async fn check_replays(target: Target, id: i64) -> Result<()> {
    let store = target.open(NOW_AE310F8).await?;
    let checkouts = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<i64>();
    let worker = store.worker("new", Arc::new(AtomicI64::new(0)));
    let worker = worker.handle(checkouts.slots(1), async move |mut run, _| {
        // In ae310f8, a key is the id and the FNV-1a hash of "{queue}\0{step}\0{payload}".
        assert_eq!(run.step_key("charge"), format!("{id}-f733a3be7bd8aa5b"));
        assert_eq!(run.step_key("ship"), format!("{id}-aed1cace0744e075"));
        // "charge" is already stored. `step` and `step_tx` store the same row.
        for (name, expected) in [("charge", "chärge 7"), ("invoice", "new")] {
            let value = run.step_tx(name, async |tx: &mut Tx<BoxedEngine>| {
                tx.enqueue_tx("effects", EnqueueOpts::default(), name)
                    .await?;
                Ok("new".to_owned())
            });
            assert_eq!(value.await?, expected);
            if name == "charge" {
                assert_eq!(run.signal("paid", DAY).await?, Some(250));
            }
        }
        let retry = StepRetry::attempts(2).backoff(Duration::ZERO);
        run.try_step("ship", retry, async || {
            match run.state.fetch_add(1, Ordering::Relaxed) {
                0 => Err("no courier".into()),
                _ => Ok(()),
            }
        })
        .await??;
        if run.id == id {
            return Err(Failure::permanent("outage"));
        }
        assert_eq!(run.signal("note", DAY).await?, Some("early".to_owned()));
        Ok(())
    });
    assert!(checkouts.signal(id, "paid", &250).await?);
    let drained = worker.drain_now().await?;
    let dead = checkouts.workflow(id).get().await?.expect("the dead job");
    assert_eq!(dead.last_error.as_deref(), Some("outage"), "{drained:?}");
    checkouts.requeue(id).await?;
    let drained = worker.drain_now().await?;
    assert_eq!(drained.done, 1, "{drained:?}");
    assert_eq!(drain(&store, "effects").await?, ["invoice"]);
    store.close().await;
    Ok(())
}

/// The workflow was suspended without a time, so its wait counts from its completed step.
async fn check_suspended(target: Target, id: i64) -> Result<()> {
    let store = target.open(NOW_AE310F8).await?;
    let checkouts = store.queue("checkouts", QueueOpts::default())?;
    let all = WaitFilter::default();
    let short = Duration::from_secs(10);
    for (filter, expected) in [
        (all, vec![id]),
        (all.name("paid").min_age(short), vec![id]),
        (all.name("note"), vec![]),
        (all.min_age(DAY), vec![]),
    ] {
        let jobs = checkouts.suspended(filter, None, 10).await?.jobs;
        assert_eq!(
            Vec::from_iter(jobs.iter().map(|job| job.id)),
            expected,
            "{filter:?}"
        );
    }
    let job = checkouts.get_job(id).await?.expect("the workflow");
    let steps = store.steps(&job).await?;
    assert_eq!(steps[1].suspended_at, steps[0].ended_at);
    assert_eq!(store.waits(&[job]).await?, [Some(steps[1].clone())]);
    let signals = store.unexpected_signals(short, 10).await?;
    let signals = signals
        .iter()
        .map(|signal| (signal.job, &*signal.name, &*signal.awaited));
    assert_eq!(Vec::from_iter(signals), [(id, "note", "paid")]);

    finish_workflow(&store).await?;
    assert!(checkouts.suspended(all, None, 10).await?.jobs.is_empty());
    store.close().await;
    Ok(())
}

/// Completes a fan-in that has one done, one dead and one pending member.
async fn finish_fan_in(store: &BoxedStore) -> Result<()> {
    let sums = store.queue("sums", QueueOpts::default())?;
    assert!(sums.claim_one("new").await?.is_none());
    assert_eq!(drain(store, "rows").await?, [3]);
    let follow_up = sums.claim_one("new").await?.expect("the follow-up");
    let members = store.ended_members(follow_up.id, 0, 10).await?;
    assert_eq!(
        Vec::from_iter(members.iter().map(|member| member.end)),
        [MemberEnd::Done, MemberEnd::Dead, MemberEnd::Done]
    );
    assert!(follow_up.ack().await?);
    assert!(store.fan_ins(0, 10).await?.is_empty());
    Ok(())
}

/// Runs all checks on the data of ae310f8. They consume jobs, so they need separate copies of it.
async fn check_ae310f8(copies: [Target; 3], expected: &[Value]) -> Result<()> {
    let [plain, policies, target] = copies;
    check_plain(plain, NOW_AE310F8, expected).await?;
    check_policies(policies, NOW_AE310F8, expected).await?;

    let store = target.open(NOW_AE310F8).await?;
    finish_workflow(&store).await?;
    finish_fan_in(&store).await?;

    let doomed = store.queue("doomed", QueueOpts::default())?.typed::<i64>();
    doomed.job(&6).expires(DAY).send().await?;
    // Group "a" has a second job, which its rate limit holds back.
    assert_eq!(drain(&store, "tenants").await?, [1, 3]);
    assert!(drain(&store, "index").await?.is_empty());
    store.close().await;

    let store = target.open(NOW_AE310F8 + POLICY_LEASE).await?;
    assert_eq!(drain(&store, "tenants").await?, [2]);
    assert_eq!(drain(&store, "index").await?, [1]);
    // Of all the ticks that the "sweep" schedule missed, only the latest fires.
    store.unschedule("tick").await?;
    store.worker("new", ()).schedules().drain_now().await?;
    assert_eq!(drain(&store, "index").await?, [0]);
    // The expired job adds a death notice to the stored one.
    assert!(drain(&store, "doomed").await?.is_empty());
    let notices = drain(&store, "doomed:deaths").await?;
    let errors = Vec::from_iter(notices.iter().map(|notice| &notice["error"]));
    assert_eq!(errors, ["boom", "expired"]);
    store.close().await;
    Ok(())
}

#[tokio::test]
async fn sqlite_1_opens_whole() -> Result<()> {
    let target = Target::sqlite().restore("sqlite-bb61c16.db");
    check_plain(target, NOW, &plain_records(-5, 1, 1)).await
}

#[tokio::test]
async fn sqlite_3_opens_whole() -> Result<()> {
    let target = Target::sqlite().restore("sqlite-1658019.db");
    check_plain(target, NOW, &plain_records(0, 1, 1)).await
}

#[tokio::test]
async fn sqlite_3_keeps_keys_headers_and_pauses() -> Result<()> {
    let target = Target::sqlite().restore("sqlite-1658019-keys.db");
    check_keys(target, &records("sqlite-1658019-keys.jsonl")).await
}

#[tokio::test]
async fn sqlite_8_opens_whole() -> Result<()> {
    let target = || Target::sqlite().restore("sqlite-2176618.db");
    check_plain(target(), NOW, &policy_records()).await?;
    check_policies(target(), NOW, &policy_records()).await
}

#[tokio::test]
async fn postgres_1_opens_whole() -> Result<()> {
    let target = Target::postgres().restore("postgres-bb61c16.sql");
    check_plain(target, NOW, &plain_records(-2, 1000, 1)).await
}

#[tokio::test]
async fn postgres_4_opens_whole() -> Result<()> {
    let target = Target::postgres().restore("postgres-1658019.sql");
    check_plain(target, NOW, &plain_records(1, 1000, 2)).await
}

#[tokio::test]
async fn postgres_4_keeps_keys_headers_and_pauses() -> Result<()> {
    let target = Target::postgres().restore("postgres-1658019-keys.sql");
    check_keys(target, &records("postgres-1658019-keys.jsonl")).await
}

#[tokio::test]
async fn postgres_11_opens_whole() -> Result<()> {
    let target = || Target::postgres().restore("postgres-2176618.sql");
    check_plain(target(), NOW, &postgres_policy_records()).await?;
    check_policies(target(), NOW, &postgres_policy_records()).await
}

#[tokio::test]
async fn an_export_with_policies_is_imported_whole_by_both_engines() -> Result<()> {
    for empty in [Target::sqlite, Target::postgres] {
        let target = || empty().import("export-2176618.jsonl", NOW);
        check_plain(target().await?, NOW, &policy_records()).await?;
        check_policies(target().await?, NOW, &policy_records()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn exports_are_imported_whole_by_both_engines() -> Result<()> {
    for empty in [Target::sqlite, Target::postgres] {
        let plain = records("export-1658019.jsonl");
        check_plain(
            empty().import("export-1658019.jsonl", NOW).await?,
            NOW,
            &plain,
        )
        .await?;
        for keys in ["sqlite-1658019-keys.jsonl", "postgres-1658019-keys.jsonl"] {
            check_keys(empty().import(keys, NOW).await?, &records(keys)).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn sqlite_17_opens_whole_and_its_workflow_finishes() -> Result<()> {
    let target = || Target::sqlite().restore("sqlite-ae310f8.db");
    check_ae310f8([target(), target(), target()], &workflow_records()).await
}

#[tokio::test]
async fn postgres_21_opens_whole_and_its_workflow_finishes() -> Result<()> {
    let target = || Target::postgres().restore("postgres-ae310f8.sql");
    check_ae310f8([target(), target(), target()], &postgres_workflow_records()).await
}

#[tokio::test]
async fn a_stored_workflow_keeps_its_step_keys_and_repeats_no_transaction() -> Result<()> {
    check_replays(Target::sqlite().restore("sqlite-ae310f8.db"), 14).await?;
    check_replays(Target::postgres().restore("postgres-ae310f8.sql"), 22_001).await?;
    for empty in [Target::sqlite, Target::postgres] {
        check_replays(
            empty().import("export-ae310f8.jsonl", NOW_AE310F8).await?,
            14,
        )
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_exported_workflow_finishes_on_both_engines() -> Result<()> {
    for empty in [Target::sqlite, Target::postgres] {
        let target = || empty().import("export-ae310f8.jsonl", NOW_AE310F8);
        let copies = [target().await?, target().await?, target().await?];
        check_ae310f8(copies, &workflow_records()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn stored_and_exported_suspended_workflows_are_listed_on_sqlite() -> Result<()> {
    check_suspended(Target::sqlite().restore("sqlite-ae310f8.db"), 14).await?;
    let imported = Target::sqlite().import("export-ae310f8.jsonl", NOW_AE310F8);
    check_suspended(imported.await?, 14).await
}

#[tokio::test]
async fn stored_and_exported_suspended_workflows_are_listed_on_postgres() -> Result<()> {
    check_suspended(Target::postgres().restore("postgres-ae310f8.sql"), 22_001).await?;
    let imported = Target::postgres().import("export-ae310f8.jsonl", NOW_AE310F8);
    check_suspended(imported.await?, 14).await
}
