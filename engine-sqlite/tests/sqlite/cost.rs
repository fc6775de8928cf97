//! An operation's cost must depend neither on unrelated rows nor on the planner's statistics.
//!
//! Each case fills a database with one kind of bulk data, runs all [`operations`], and compares
//! their VM steps and page requests with those on an empty database.

mod operations;

use std::time::Duration;

use alkstore::Store;
use alkstore::testing::Clock;
use alkstore_sqlite::SqliteOptions;
use rstest::rstest;
use sqlx::Executor as _;
use tokio::sync::OnceCell;

use self::operations::Costs;
use crate::meter::Meter;
use crate::support::Files;

/// Enough rows for one scan to cost several times as much as a whole operation.
const MANY: u32 = 2000;
/// The number of rows with a large value.
const LARGE: u32 = 8;
/// Longer than the engine's interval between checks for statistics.
const CHECK_INTERVAL: Duration = Duration::from_millis(110);

#[derive(Debug, Clone, Copy)]
enum Statistics {
    Missing,
    Fresh,
    /// Gathered when the bulk data had only this many rows.
    Stale(u32),
}

#[derive(Debug, Clone, Copy)]
enum Opened {
    /// After the data has arrived.
    ByUrl,
    /// Before the data arrives, so that open connections load the statistics.
    OverPool,
}

/// Returns the statements of a section of `bulk.sql`.
fn bulk(kind: &str) -> &'static str {
    let mut sections = include_str!("cost/bulk.sql").split("\n-- # ");
    let section = sections.find_map(|section| section.strip_prefix(kind)?.strip_prefix('\n'));
    section.expect("a section")
}

fn fill(files: &Files, kind: &str, rows: u32, statistics: Statistics) -> rusqlite::Result<()> {
    let mut connection = rusqlite::Connection::open(files.database())?;
    connection.pragma_update(None, "synchronous", "OFF")?;
    let tx = connection.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
    tx.execute_batch(bulk("setup"))?;
    let insert = |first: u32, last: u32| {
        tx.execute_batch(&format!(
            "DELETE FROM numbers;
             WITH RECURSIVE up (n) AS (SELECT {first} UNION ALL SELECT n + 1 FROM up WHERE n < {last})
             INSERT INTO numbers (n) SELECT n FROM up; {}",
            bulk(kind)
        ))
    };
    match statistics {
        Statistics::Missing => insert(1, rows)?,
        Statistics::Fresh => {
            insert(1, rows)?;
            tx.execute_batch("ANALYZE")?;
        }
        Statistics::Stale(known) => {
            insert(1, known)?;
            tx.execute_batch("ANALYZE")?;
            insert(known + 1, rows)?;
        }
    }
    tx.commit()
}

async fn measure(opened: Opened, fill: &dyn Fn(&Files)) -> Costs {
    // Copying a database is much cheaper than migrating one.
    static NEW: OnceCell<Vec<u8>> = OnceCell::const_new();
    let files = &Files::new();
    let new = NEW.get_or_init(async || {
        let files = Files::new();
        files.open().await.close().await;
        std::fs::read(files.database()).expect("a database")
    });
    std::fs::write(files.database(), new.await).expect("a copy");
    let meter = Meter::attach(files);
    let clock = Clock::stopped();
    let options = SqliteOptions::new()
        .clock(&clock)
        .busy_timeout(alkstore::MINUTE);
    let store = match opened {
        Opened::ByUrl => {
            fill(files);
            files.open_with(options).await
        }
        Opened::OverPool => {
            let pool = files.pool().await;
            let engine = options.over_pool(pool.clone()).await.expect("it opens");
            fill(files);
            pool.execute("SELECT 1 FROM __alkstore_meta")
                .await
                .expect("read");
            Store::new(engine)
        }
    };
    let costs = operations::run(&store, &clock, meter).await;
    store.close().await;
    store.engine().pool().close().await;
    costs.expect("all operations succeed")
}

#[rstest]
#[case::ready("ready", MANY)]
#[case::delayed("delayed", MANY)]
#[case::expiring("expiring", MANY)]
#[case::claimed("claimed", MANY)]
#[case::grouped("grouped", MANY)]
#[case::snoozed("snoozed", MANY)]
#[case::sleeping("sleeping", MANY)]
#[case::long_workflow("long workflow", MANY)]
#[case::dead_and_done("dead and done", MANY)]
#[case::cancelled("cancelled", MANY)]
#[case::keys("keys", MANY)]
#[case::fan_ins("fan-ins", MANY)]
#[case::members("members", MANY)]
#[case::streams("streams", MANY)]
#[case::names("names", MANY)]
#[case::large_values("large values", LARGE)]
#[tokio::test]
async fn bulk_data_at_most_doubles_the_cost_of_an_operation(#[case] kind: &str, #[case] rows: u32) {
    static EMPTY: OnceCell<Costs> = OnceCell::const_new();
    let empty = EMPTY
        .get_or_init(async || measure(Opened::ByUrl, &|_| {}).await)
        .await;
    let mut failures = Vec::new();
    for (statistics, opened) in [
        (Statistics::Missing, Opened::ByUrl),
        (Statistics::Fresh, Opened::OverPool),
        (Statistics::Stale(1), Opened::OverPool),
        (Statistics::Stale(3), Opened::ByUrl),
    ] {
        let fill = |files: &Files| fill(files, kind, rows, statistics).expect("bulk data");
        for ((operation, work), (_, base)) in measure(opened, &fill).await.iter().zip(empty) {
            // A search in an empty tree requests no page below the root, and inserts never split it.
            let max_pages = 3 * base.pages + 20;
            if work.steps > 2 * base.steps || work.pages > max_pages {
                failures.push(format!(
                    "{kind}, {statistics:?}: {operation}: steps {} -> {}, pages {} -> {}: {}",
                    base.steps,
                    work.steps,
                    base.pages,
                    work.pages,
                    work.culprit(base)
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn any_call_deletes_our_statistics_and_keeps_those_of_the_application()
-> Result<(), Box<dyn std::error::Error>> {
    let files = Files::new();
    let store = files.open().await;
    let application = rusqlite::Connection::open(files.database())?;
    application.execute_batch(
        "CREATE TABLE users AS SELECT 1 AS id;
         INSERT INTO alkstore_append (stream, payload) VALUES ('s', '1')",
    )?;
    for call in ["read", "write", "transaction"] {
        application.execute_batch("ANALYZE")?;
        tokio::time::sleep(CHECK_INTERVAL).await;
        match call {
            "read" => store.ping().await?,
            "write" => store.notify("c", &1).await?,
            _ => store.begin_tx().await?.commit().await?,
        }
        let tables = "SELECT group_concat(tbl) FROM sqlite_stat1";
        let tables: String = application.query_row(tables, [], |row| row.get(0))?;
        assert_eq!(tables, "users", "after a {call}");
        // The connection that gathered the statistics has forgotten them too.
        let plan = "EXPLAIN QUERY PLAN SELECT * FROM __alkstore_events WHERE place > 5";
        let plan: String = application.query_row(plan, [], |row| row.get("detail"))?;
        assert!(plan.starts_with("SEARCH"), "after a {call}: {plan}");
    }
    Ok(())
}
