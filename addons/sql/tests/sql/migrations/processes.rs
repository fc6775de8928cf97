//! Instances in separate processes, one of which may be killed.

use std::process::{Child, Command, Stdio};

use alkstore::Drivers;
use alkstore_sqlite::Sqlite;

use super::*;

const URL: &str = "ALKSTORE_MIGRATION_TEST_URL";
/// The texts of the files, separated by `|`.
const FILES: &str = "ALKSTORE_MIGRATION_TEST_FILES";

#[tokio::test]
#[ignore = "the other tests run this in a child process"]
async fn instance() -> Result<()> {
    let (Ok(url), Ok(texts)) = (std::env::var(URL), std::env::var(FILES)) else {
        return Ok(());
    };
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    Ok(apply(
        &drivers.open(&url).await?,
        &Vec::from_iter(texts.split('|')),
    )
    .await?)
}

struct Instance(Child);

impl Instance {
    fn start(url: &str, texts: &[&str]) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--ignored", "--exact", "migrations::processes::instance"]);
        command.env(URL, url).env(FILES, texts.join("|"));
        Ok(Self(command.stdout(Stdio::null()).spawn()?))
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[alkstore_test::test]
async fn processes_that_start_together_apply_each_file_once(db: TestDb) -> Result<()> {
    let mut all = vec![
        TABLES,
        ADD_ITEM,
        "-- no-transaction\nINSERT INTO notes VALUES (2)",
    ];
    all.extend(match Dialect::of(db.store())? {
        Dialect::Sqlite => [sqlite::REBUILD, "-- no-transaction\nVACUUM"],
        Dialect::Postgres => [
            "SELECT pg_sleep(0.3)",
            "-- no-transaction\nCREATE INDEX CONCURRENTLY by_id ON items (id)",
        ],
    });
    let instances = (0..5).map(|_| Instance::start(db.url(), &all));
    for mut instance in instances.collect::<Result<Vec<_>>>()? {
        assert!(instance.0.wait()?.success());
    }
    assert_eq!(count(db.store(), "items").await?, 4);
    assert_eq!(count(db.store(), "notes").await?, 2);
    Ok(())
}

/// Waits until another process is in the middle of its second file.
async fn await_second_file(db: &TestDb) -> Result<()> {
    loop {
        sleep(SECOND / 20).await;
        if Dialect::of(db.store())? == Dialect::Postgres {
            let sleeping =
                "pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()";
            if count(db.store(), sleeping).await? > 0 {
                return Ok(());
            }
        } else if count(db.store(), "_sqlx_migrations").await.ok() == Some(1) {
            // Only the second file holds the write lock for longer than the busy timeout.
            let mut writer = SqliteConnection::connect(db.url()).await?;
            let write = sqlx::raw_sql("PRAGMA busy_timeout = 1000; BEGIN IMMEDIATE; ROLLBACK");
            if write.execute(&mut writer).await.is_err() {
                return Ok(());
            }
        }
    }
}

#[alkstore_test::test]
async fn a_killed_process_leaves_no_part_of_its_file(db: TestDb) -> Result<()> {
    let slow = match Dialect::of(db.store())? {
        Dialect::Sqlite => format!("{} DELETE FROM items; {ENDLESS}", sqlite::REBUILD),
        Dialect::Postgres => "DELETE FROM items; SELECT pg_sleep(4)".to_owned(),
    };
    let killed = Instance::start(db.url(), &[TABLES, &slow])?;
    timeout(60 * SECOND, await_second_file(&db)).await??;
    drop(killed);
    timeout(60 * SECOND, apply(db.store(), &[TABLES, ADD_ITEM])).await??;
    assert_eq!(count(db.store(), "items").await?, 4);
    Ok(())
}
