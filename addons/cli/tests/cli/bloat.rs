//! `doctor`'s check for bloated Postgres indexes.

use alkstore::{Policy, QueueOpts, Result, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use serde_json::Value;

use crate::support::run;

const SCHEMA: &str = "Our \"jobs\"";
const JOBS: &str = r#""Our ""jobs""".jobs"#;

#[tokio::test]
async fn doctor_tells_postgres_bloat_from_a_backlog_and_its_sql_removes_the_bloat() -> Result<()> {
    // On a shared server, other tests' snapshots could keep the deleted rows from being vacuumed.
    let options = ServerOptions::new()
        .durable(true)
        .setting("autovacuum", "off");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return Ok(());
    };
    let sql = |text: &str| server.sql("postgres", text);
    sql("CREATE ROLE reader LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data");
    let reader = server.url_of_role("reader", "secret", "postgres");
    let doctor = |flags: &[&str]| {
        let output = run(
            &reader,
            &[&["doctor", "--schema", SCHEMA], flags].concat(),
            "",
        );
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    // A session reports its counts some time after its last statement.
    let inserts = format!("SELECT pg_stat_get_ins_since_vacuum('{JOBS}'::regclass)");
    let await_inserts = |count| while sql(&inserts).parse::<u32>().expect("a count") < count {};
    let options = PostgresOptions::new().schema(SCHEMA);
    let store = Store::new(options.open(&server.url("postgres")).await?);

    // The statistics keep saying that the table is empty. Long names make a large index of few jobs.
    sql(&format!("VACUUM ANALYZE {JOBS}"));
    let name = "n".repeat(250);
    let queue = store.queue(&name, QueueOpts::default())?.typed::<u8>();
    queue.set_policy(Policy::default().group_limit(1)).await?;
    for _ in 0..22 {
        queue.each(&[0; 1000]).group(&name).send().await?;
    }
    // If these inserts were counted after the vacuum below, the table would look busy.
    store.close().await;
    await_inserts(22_000);
    sql("SELECT pg_stat_reset()");
    assert_eq!(doctor(&[]).trim(), "nothing found");

    sql(&format!("DELETE FROM {JOBS} WHERE id % 100 <> 0"));
    sql(&format!("VACUUM {JOBS}"));
    let findings: Vec<Value> = serde_json::from_str(&doctor(&["--json"])).expect("JSON");
    let rebuild = r#"REINDEX INDEX CONCURRENTLY "Our ""jobs""".jobs_groups;"#;
    assert!(doctor(&[]).contains(rebuild), "{findings:?}");

    // On a busy table, the space would soon be needed again.
    sql(&format!(
        "BEGIN;
         INSERT INTO {JOBS} (queue, max_attempts, visibility_timeout_s, backoff_base_s, payload, priority, run_at, created_at)
         SELECT 'busy', 1, 1, 1, '', 0, 0, 0 FROM generate_series(1, 50000);
         ROLLBACK"
    ));
    await_inserts(50_000);
    assert_eq!(doctor(&[]).trim(), "nothing found");
    sql(&format!("VACUUM {JOBS}"));

    for finding in findings {
        sql(finding["sql"].as_str().expect("a statement"));
    }
    assert_eq!(doctor(&[]).trim(), "nothing found");
    Ok(())
}
