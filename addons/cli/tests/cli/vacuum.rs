//! `doctor`'s check for a vacuum that can't keep up.

use alkstore::Result;
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use serde_json::Value;

use crate::support::run;

const SCHEMA: &str = "Our \"jobs\"";
/// A narrow table, in which dead rows are quick to make.
const TABLE: &str = r#""Our ""jobs""".requeued_runs"#;

#[tokio::test]
async fn doctor_names_what_holds_back_autovacuum_and_its_sql_fixes_that() -> Result<()> {
    // Autovacuum is on, but doesn't come during the test.
    let options = ServerOptions::new()
        .durable(true)
        .setting("autovacuum_naptime", "1d");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return Ok(());
    };
    let sql = |text: &str| server.sql("postgres", text);
    sql("CREATE ROLE reader LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data");
    // Autovacuum doesn't use a role's settings, so `doctor` mustn't either.
    sql("ALTER ROLE reader SET vacuum_cost_limit = 1");
    let reader = server.url_of_role("reader", "secret", "postgres");
    let findings = || {
        let output = run(&reader, &["doctor", "--schema", SCHEMA, "--json"], "");
        let mut findings: Vec<Value> = serde_json::from_slice(&output.stdout).expect("JSON");
        findings.retain(|finding| finding["is_hint"] == false);
        assert_eq!(output.status.success(), findings.is_empty(), "{output:?}");
        findings
    };
    let assert_fixes = |advice: &str| {
        let [finding] = &findings()[..] else {
            panic!("expected one finding that says {advice}");
        };
        assert_eq!(finding["subject"], format!("table {TABLE}"));
        assert!(finding["advice"].to_string().contains(advice), "{finding}");
        sql(finding["sql"].as_str().expect("a statement"));
    };
    let url = server.url("postgres");
    PostgresOptions::new().schema(SCHEMA).open(&url).await?;

    sql(&format!(
        "BEGIN; INSERT INTO {TABLE} SELECT n, n FROM generate_series(1, 500000) AS n; ROLLBACK"
    ));
    // A session reports its counts some time after its last statement.
    while sql(&format!(
        "SELECT pg_stat_get_dead_tuples('{TABLE}'::regclass)"
    )) == "0"
    {}
    assert_eq!(findings(), [] as [Value; 0]);

    for (setting, advice) in [
        ("enabled = off", "off for this table"),
        ("vacuum_threshold = 1000000", "starts too late"),
        ("vacuum_cost_limit = 1", "too slow"),
    ] {
        sql(&format!("ALTER TABLE {TABLE} SET (autovacuum_{setting})"));
        assert_fixes(advice);
        assert_eq!(findings(), [] as [Value; 0], "{setting}");
    }

    sql("ALTER SYSTEM SET autovacuum = off");
    sql("SELECT pg_reload_conf()");
    while sql("SHOW autovacuum") == "on" {}
    assert_fixes("turn it on in the server's settings");
    Ok(())
}

#[tokio::test]
async fn doctor_counts_the_dead_rows_of_large_postgres_payloads() -> Result<()> {
    let options = ServerOptions::new()
        .durable(true)
        .setting("autovacuum_naptime", "1d");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return Ok(());
    };
    let sql = |text: &str| server.sql("postgres", text);
    sql("CREATE ROLE reader LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data");
    let reader = server.url_of_role("reader", "secret", "postgres");
    let findings = || -> Vec<Value> {
        serde_json::from_slice(&run(&reader, &["doctor", "--json"], "").stdout).expect("JSON")
    };
    PostgresOptions::new().open(&server.url("postgres")).await?;

    // Without compression, each payload takes 26 rows of the TOAST table.
    sql("ALTER TABLE alkstore.jobs ALTER payload SET STORAGE EXTERNAL");
    sql("BEGIN;
         INSERT INTO alkstore.jobs (queue, max_attempts, visibility_timeout_s, backoff_base_s, payload, priority, run_at, created_at)
         SELECT 'mail', 1, 1, 1, convert_to(repeat('1', 50000), 'UTF8'), 0, 0, 0 FROM generate_series(1, 2100);
         ROLLBACK");
    while sql("SELECT pg_stat_get_dead_tuples('alkstore.jobs'::regclass)") == "0" {}
    assert_eq!(findings(), [] as [Value; 0]);

    for (setting, advice) in [
        ("autovacuum_enabled = off", "off for this table"),
        ("autovacuum_vacuum_threshold = 1000000", "starts too late"),
        ("toast.autovacuum_enabled = off", "off for this table"),
        ("toast.autovacuum_vacuum_threshold = 1000000", "too late"),
        ("toast.autovacuum_vacuum_cost_limit = 1", "too slow"),
    ] {
        sql(&format!("ALTER TABLE alkstore.jobs SET ({setting})"));
        let [finding] = &findings()[..] else {
            panic!("expected one finding with {setting}");
        };
        assert_eq!(finding["subject"], "table alkstore.jobs");
        assert!(finding["advice"].to_string().contains(advice), "{finding}");
        sql(finding["sql"].as_str().expect("a statement"));
        assert_eq!(findings(), [] as [Value; 0], "{setting}");
    }
    Ok(())
}
