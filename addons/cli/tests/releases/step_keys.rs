//! Only a newly installed schema has a salt, so no upgrade changes a step key.

use alkstore::{BoxedStore, QueueOpts, Result, StopToken};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use alkstore_sqlite::sqlx::{self, Connection as _, SqliteConnection};
use rstest::rstest;
use tokio::sync::mpsc;

use crate::stored::{NOW, Target};

/// The hash in the key that a3e605c gives to the step in [`next_hash`].
const UNSALTED: &str = "c2d2fb119dc8e8f2";

async fn run_sql(target: &Target, on_sqlite: &str, on_postgres: &str) {
    match target {
        Target::Postgres(database) => drop(database.sql(on_postgres)),
        Target::Sqlite(folder) => {
            let url = format!("{}?mode=rwc", folder.path().join("app.db").display());
            let mut file = SqliteConnection::connect(&url).await.expect("the file");
            let sql = sqlx::raw_sql(sqlx::AssertSqlSafe(on_sqlite));
            sql.execute(&mut file).await.expect("the SQL runs");
        }
    }
}

async fn installed(target: Target) -> Result<Target> {
    let postgres = PostgresOptions::new().install_sql()?;
    run_sql(&target, &SqliteOptions::install_sql(), &postgres).await;
    Ok(target)
}

async fn migrated(target: Target) -> Result<Target> {
    let [sqlite, postgres] = [
        SqliteOptions::migrations(),
        PostgresOptions::new().migrations()?,
    ]
    .map(|all| String::from_iter(all.into_iter().map(|one| one.sql)));
    run_sql(&target, &sqlite, &postgres).await;
    Ok(target)
}

fn hash_of(key: &str) -> String {
    key.split_once('-').expect("an id").1.to_owned()
}

/// Runs a job in a newly opened store, and returns its step key without the id.
async fn next_hash(target: &Target) -> Result<String> {
    let store = target.open(NOW).await?;
    let queue = store.queue("runs", QueueOpts::default())?.typed();
    queue.job(&1).send().await?;
    let (sender, mut keys) = mpsc::unbounded_channel();
    let worker = store.worker("w", sender);
    let worker = worker.handle(queue.slots(1), async |run, _| {
        Ok(run.state.send(run.step_key("charge"))?)
    });
    worker.drain_now().await?;
    store.close().await;
    Ok(hash_of(&keys.try_recv().expect("the job has run")))
}

async fn copy(from: &Target, to: &Target) -> Result<BoxedStore> {
    let (from, to) = (from.open(NOW).await?, to.open(NOW).await?);
    from.copy_to(&to, "test").await?.finish(drop).await?;
    from.close().await;
    Ok(to)
}

#[rstest]
#[case::sqlite(Target::sqlite)]
#[case::postgres(Target::postgres)]
#[tokio::test]
async fn new_databases_share_no_step_key(#[case] empty: fn() -> Target) -> Result<()> {
    let mut hashes = vec![UNSALTED.to_owned()];
    for target in [
        empty(),
        empty(),
        installed(empty()).await?,
        installed(empty()).await?,
    ] {
        let hash = next_hash(&target).await?;
        assert!(!hashes.contains(&hash), "{hash} is in {hashes:?}");
        assert_eq!(next_hash(&target).await?, hash);
        hashes.push(hash);
    }
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite)]
#[case::postgres(Target::postgres)]
#[tokio::test]
async fn no_migration_and_no_open_draws_a_salt(#[case] empty: fn() -> Target) -> Result<()> {
    for target in [migrated(empty()).await?, installed(empty()).await?] {
        let postgres = "DO $$ BEGIN EXECUTE (
            SELECT 'TRUNCATE ' || string_agg('alkstore.' || tablename, ',') FROM pg_tables WHERE schemaname = 'alkstore'
        ); END $$";
        run_sql(&target, "DELETE FROM __alkstore_meta", postgres).await;
        assert_eq!(next_hash(&target).await?, UNSALTED);
    }
    assert_eq!(next_hash(&migrated(empty()).await?).await?, UNSALTED);
    Ok(())
}

#[rstest]
#[case::sqlite_to_postgres(Target::sqlite, "sqlite-a3e605c.db", Target::postgres)]
#[case::postgres_to_sqlite(Target::postgres, "postgres-a3e605c.sql", Target::sqlite)]
#[tokio::test]
async fn a_released_database_keeps_its_step_keys_on_the_other_engine(
    #[case] engine: fn() -> Target,
    #[case] file: &str,
    #[case] other: fn() -> Target,
) -> Result<()> {
    let (old, new) = (engine().restore(file), other());
    copy(&old, &new).await?.close().await;
    assert_eq!(next_hash(&old).await?, UNSALTED);
    assert_eq!(next_hash(&new).await?, UNSALTED);
    Ok(())
}

/// The previous release would ignore the salt, and so must no longer open the database.
#[rstest]
#[case::sqlite(Target::sqlite, 23)]
#[case::postgres(Target::postgres, 33)]
#[tokio::test]
async fn importing_a_salt_raises_the_schema_version(
    #[case] empty: fn() -> Target,
    #[case] newest: i64,
) -> Result<()> {
    for (source, version) in [(migrated(empty()).await?, newest - 1), (empty(), newest)] {
        let target = migrated(empty()).await?;
        let store = copy(&source, &target).await?;
        let facts = store.stats().await?.facts;
        assert_eq!(
            (facts["schema_version"], facts["schema_revision"]),
            (version, newest)
        );
        store.close().await;
        assert_eq!(next_hash(&target).await?, next_hash(&source).await?);
    }
    Ok(())
}

/// Logical replication or a data-only restore adds a migrated database's rows to a new schema.
#[tokio::test]
async fn a_new_postgres_schema_with_the_rows_of_an_older_one_ignores_its_salt() -> Result<()> {
    let target = installed(Target::postgres()).await?;
    run_sql(
        &target,
        "",
        "INSERT INTO alkstore.schema_version VALUES (32, 33)",
    )
    .await;
    assert_eq!(next_hash(&target).await?, UNSALTED);
    Ok(())
}

/// Copies the salt and the version, as `pg_dump --data-only | psql` does. It carries on after a conflict.
fn restore_data(from: &Target, to: &Target) {
    let (Target::Postgres(from), Target::Postgres(to)) = (from, to) else {
        panic!("both must be on Postgres");
    };
    for table in ["alkstore.schema_version", "alkstore.step_key_salt"] {
        let row = from.sql(&format!("SELECT one::text FROM {table} AS one"));
        to.try_sql(&format!("INSERT INTO {table} SELECT ('{row}'::{table}).*"))
            .ok();
    }
}

async fn assert_refused(target: &Target) {
    let error = next_hash(target).await.expect_err("the keys would change");
    assert!(format!("{error:#}").contains("step_key_salt"), "{error:#}");
}

#[tokio::test]
async fn restoring_postgres_data_never_changes_its_step_keys() -> Result<()> {
    let source = Target::postgres();
    let hash = next_hash(&source).await?;

    let target = installed(Target::postgres()).await?;
    restore_data(&source, &target);
    assert_refused(&target).await;
    let own = "DELETE FROM alkstore.step_key_salt WHERE drawn_at = (SELECT max(drawn_at) FROM alkstore.step_key_salt)";
    run_sql(&target, "", own).await;
    assert_eq!(next_hash(&target).await?, hash);

    let target = migrated(Target::postgres()).await?;
    restore_data(&source, &target);
    assert_eq!(next_hash(&target).await?, hash);
    Ok(())
}

/// Leaves a workflow that has stored a step.
async fn suspend_a_workflow(target: &Target) -> Result<()> {
    let store = target.open(NOW).await?;
    let queue = store.queue("sleepers", QueueOpts::default())?.typed();
    queue.job(&1).send().await?;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |mut run, _| {
        run.sleep("rest", alkstore::DAY).await
    });
    worker.drain_now().await?;
    store.close().await;
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn no_job_runs_after_the_salt_was_lost(#[case] target: Target) -> Result<()> {
    suspend_a_workflow(&target).await?;
    let sqlite = "DELETE FROM __alkstore_meta WHERE key = 'step_key_salt'";
    run_sql(&target, sqlite, "DELETE FROM alkstore.step_key_salt").await;
    assert_refused(&target).await;
    Ok(())
}

/// Tools that clean a database between tests often spare the table with the schema's version.
#[tokio::test]
async fn an_emptied_postgres_database_keeps_working_without_a_salt() -> Result<()> {
    let target = installed(Target::postgres()).await?;
    run_sql(&target, "", "TRUNCATE alkstore.step_key_salt").await;
    suspend_a_workflow(&target).await?;
    assert_eq!(next_hash(&target).await?, UNSALTED);
    Ok(())
}

#[tokio::test]
async fn an_emptied_postgres_database_imports_workflows_without_a_salt() -> Result<()> {
    let (source, target) = (
        migrated(Target::sqlite()).await?,
        installed(Target::postgres()).await?,
    );
    suspend_a_workflow(&source).await?;
    run_sql(&target, "", "TRUNCATE alkstore.step_key_salt").await;
    copy(&source, &target).await?.close().await;
    assert_eq!(next_hash(&target).await?, UNSALTED);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn no_job_runs_or_loses_an_attempt_while_the_salt_is_unreadable(
    #[case] target: Target,
) -> Result<()> {
    let hash = next_hash(&target).await?;
    let store = target.open(NOW).await?;
    let queue = store
        .queue("runs", QueueOpts::default().max_attempts(1))?
        .typed();
    let id = queue.job(&1).send().await?;
    let rename = async |from: &str, to: &str| {
        let sqlite = format!("ALTER TABLE __alkstore_meta RENAME value{from} TO value{to}");
        let postgres = format!("ALTER TABLE alkstore.step_key_salt RENAME salt{from} TO salt{to}");
        run_sql(&target, &sqlite, &postgres).await;
    };
    rename("", "_hidden").await;
    let (sender, mut keys) = mpsc::unbounded_channel();
    let worker = store.worker("w", sender);
    let worker = worker.handle(queue.slots(1), async |run, _| {
        Ok(run.state.send(run.step_key("charge"))?)
    });
    let error = worker.drain_now().await.expect_err("the read fails");
    assert!(error.to_string().contains("salt"), "{error}");
    let job = queue.get_job(id).await?.expect("the job");
    assert_eq!((job.state, job.attempts), (alkstore::JobState::Pending, 0));

    let (health, stop) = (worker.health(), StopToken::new());
    let repair = async {
        let is_reported = async || {
            let health = health.check().await;
            health.is_err_and(|error| format!("{error:?}").contains("salt"))
        };
        while !is_reported().await {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        assert!(keys.is_empty());
        rename("_hidden", "").await;
        let key = keys.recv().await.expect("the job runs");
        stop.cancel();
        key
    };
    let (summary, key) = tokio::join!(worker.run(stop.clone()), repair);
    assert_eq!((summary?.done, hash_of(&key)), (1, hash));
    store.close().await;
    Ok(())
}
