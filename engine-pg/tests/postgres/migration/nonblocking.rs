//! The migrations after 31 take no lock that blocks sends or claims, whoever applies them.

use alkstore::{Migrate, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;
use rstest::rstest;
use sqlx::PgConnection;

use super::versions::{migrated, versions};
use super::{LAST_RELEASE, create_revision};
use crate::stream::staged_sessions::{begin, run};
use crate::support::{assert_works, empty_database, open, poll_sql, soon};

const REVISION: &str = "SELECT revision FROM alkstore.schema_version ORDER BY version DESC LIMIT 1";
const SEND: &str = "SELECT alkstore.enqueue('other', 1), alkstore.append('others', 1),
    alkstore.enqueue('other', 1, group_key => 'g')";
pub(super) const WAITING: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

#[derive(Debug, Clone, Copy)]
enum Applied {
    ByLibrary,
    AsPrinted,
}

async fn upgrade(database: &Database<'_>, applied: Applied) {
    match applied {
        Applied::ByLibrary => open(database).await.close().await,
        Applied::AsPrinted => {
            let migrations = PostgresOptions::new().migrations().unwrap();
            let applied: usize = database.sql(REVISION).parse().unwrap();
            for migration in &migrations[applied..] {
                let mut tool = begin(&database.url(), "").await;
                run(&mut tool, &migration.sql).await;
                run(&mut tool, "COMMIT").await;
            }
        }
    }
}

/// Takes the lock of a writer on every table, and fails if that would have to wait.
async fn write_everywhere(database: &Database<'_>, client: &mut PgConnection) {
    let tables = database.sql(
        "SELECT string_agg('alkstore.' || tablename, ',') FROM pg_tables
         WHERE schemaname = 'alkstore'",
    );
    let lock = format!("LOCK {tables} IN ROW EXCLUSIVE MODE NOWAIT; {SEND}");
    run(client, &lock).await;
}

/// Takes the lock that a manual `VACUUM` holds.
async fn vacuum(database: &Database<'_>, table: &str) -> PgConnection {
    let mut vacuum = begin(&database.url(), "").await;
    let lock = format!("LOCK alkstore.{table} IN SHARE UPDATE EXCLUSIVE MODE");
    run(&mut vacuum, &lock).await;
    vacuum
}

async fn assert_is_current(database: &Database<'_>) {
    let checking = PostgresOptions::new().migrate(Migrate::Check);
    assert_works(&Store::new(checking.open(&database.url()).await.unwrap())).await;
}

/// The transaction's first append and first grouped job have queued the triggers that used to raise
/// the version. At `REPEATABLE READ`, it can't see the migration's change to the version row.
#[rstest]
#[case(Applied::ByLibrary, "ISOLATION LEVEL READ COMMITTED")]
#[case(Applied::AsPrinted, "ISOLATION LEVEL REPEATABLE READ")]
#[case(Applied::ByLibrary, "ISOLATION LEVEL SERIALIZABLE")]
#[tokio::test]
async fn it_passes_while_a_transaction_has_sent_a_job_and_an_event(
    #[case] applied: Applied,
    #[case] isolation: &str,
    #[values(31, LAST_RELEASE)] revision: usize,
) {
    let database = empty_database();
    create_revision(&database, revision);
    let mut client = begin(&database.url(), isolation).await;
    write_everywhere(&database, &mut client).await;
    soon(upgrade(&database, applied)).await;
    assert_eq!(versions(&database), migrated());
    run(&mut client, &format!("{SEND}; COMMIT")).await;
    assert_eq!(versions(&database), migrated());
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "4");
    let dummies = "SELECT count(*) FROM alkstore.group_checks WHERE queue = ''";
    assert_eq!(database.sql(dummies), "0");
    assert_is_current(&database).await;
}

/// The last release locks the version row while it commits the first use of a feature.
#[rstest]
#[tokio::test]
async fn it_waits_for_a_transaction_that_has_raised_the_version(
    #[values(Applied::ByLibrary, Applied::AsPrinted)] applied: Applied,
) {
    let database = empty_database();
    create_revision(&database, 32);
    let mut raising = begin(&database.url(), "").await;
    run(&mut raising, "SELECT alkstore.require_version(21)").await;
    tokio::join!(upgrade(&database, applied), async {
        let waiting = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event = 'transactionid'";
        poll_sql(&database, waiting, |count| count != "0").await;
        database.sql("SET lock_timeout = '500ms'; SELECT alkstore.enqueue('other', 1)");
        run(&mut raising, "COMMIT").await;
    });
    assert_eq!(versions(&database), migrated());
}

#[rstest]
#[tokio::test]
async fn it_waits_for_a_manual_vacuum_and_blocks_nobody(
    #[values(Applied::ByLibrary, Applied::AsPrinted)] applied: Applied,
    #[values("events", "group_checks")] table: &str,
) {
    let database = empty_database();
    create_revision(&database, 31);
    let mut vacuum = vacuum(&database, table).await;
    tokio::join!(upgrade(&database, applied), async {
        poll_sql(&database, WAITING, |count| count != "0").await;
        let mut client = begin(&database.url(), "").await;
        write_everywhere(&database, &mut client).await;
        run(&mut client, "COMMIT").await;
        assert_eq!(database.sql(REVISION), "31");
        run(&mut vacuum, "COMMIT").await;
    });
    assert_is_current(&database).await;
}

/// Otherwise it would keep the earlier migrations' exclusive locks while it waits for a vacuum.
#[rstest]
#[tokio::test]
async fn an_upgrade_commits_before_it(#[values(1, 21, 28, 30)] revision: usize) {
    let database = empty_database();
    create_revision(&database, revision);
    if revision == 1 {
        // The earliest layout, which the upgrade repairs first.
        database.sql("CREATE INDEX jobs_pending ON alkstore.jobs (queue)");
    }
    database.sql(
        "CREATE TABLE commits (revision text, writer xid8);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO commits VALUES (to_jsonb(new) ->> 'revision', pg_current_xact_id());
             RETURN NULL;
         END $$;
         CREATE TRIGGER note AFTER UPDATE ON alkstore.schema_version
             FOR EACH ROW EXECUTE FUNCTION note()",
    );
    open(&database).await.close().await;
    let transactions = "SELECT count(DISTINCT writer) FROM commits WHERE revision IN ('31', '32')";
    assert_eq!(database.sql(transactions), "2");
}

/// Logical replication delivers the publisher's revision, but none of its schema changes.
#[tokio::test]
async fn a_subscriber_that_has_only_received_the_revision_is_migrated() {
    let database = empty_database();
    create_revision(&database, 31);
    database.sql("UPDATE alkstore.schema_version SET revision = 32");
    open(&database).await.close().await;
    let target = "SELECT attstattarget FROM pg_attribute
        WHERE attrelid = 'alkstore.jobs'::regclass AND attname = 'payload'";
    assert_eq!(database.sql(target), "0");
}
