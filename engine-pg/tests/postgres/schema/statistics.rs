//! The planner's statistics hold samples of a column's values, which outlive deleted rows.

use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;

use crate::support::{database, empty_database, open};

const SAMPLED: &str = "SELECT string_agg(attname, ' ' ORDER BY attname) FROM pg_stats
    WHERE schemaname = 'alkstore' AND pg_stats::text ~ 'secret|736563726574'";

fn analyze_secrets(database: &Database<'_>) {
    database.sql(
        r#"SELECT alkstore.enqueue('work', to_jsonb('secret'::text)) FROM generate_series(1, 5);
        UPDATE alkstore.jobs
        SET headers = 'secret', last_error = 'secret', progress = 'secret', errors = '["secret"]';
        ANALYZE alkstore.jobs; DELETE FROM alkstore.jobs; ANALYZE alkstore.jobs"#,
    );
}

#[tokio::test]
async fn an_erased_job_leaves_no_samples() {
    let database = database();
    open(&database).await.close().await;
    analyze_secrets(&database);
    assert_eq!(database.sql(SAMPLED), "");
    // The other tables name their values in the same way.
    let others =
        "SELECT attrelid::regclass, attname FROM pg_attribute JOIN pg_class ON oid = attrelid
        WHERE relnamespace = 'alkstore'::regnamespace AND relkind = 'r'
            AND attstattarget IS DISTINCT FROM 0
            AND (atttypid IN ('bytea'::regtype, 'jsonb'::regtype, 'alkstore.next_runs'::regtype)
                OR attname ~ 'error|headers')";
    assert_eq!(database.sql(others), "");
}

#[tokio::test]
async fn the_guides_statement_clears_samples_from_before_the_upgrade() {
    let database = empty_database();
    for migration in &PostgresOptions::new().migrations().unwrap()[..31] {
        database.sql(&migration.sql);
    }
    analyze_secrets(&database);
    open(&database).await.close().await;
    let values = "errors headers last_error payload progress";
    assert_eq!(database.sql(SAMPLED), values);

    let files = "SELECT sum(relfilenode::bigint) FROM pg_class";
    let before = database.sql(files);
    let guide = include_str!("../../../../docs/upgrading-old.md");
    let (_, section) = guide.split_once("### Deleting old samples").unwrap();
    let (_, recipe) = section.split_once("```sql").unwrap();
    database.sql(recipe.split_once("```").unwrap().0);
    assert_eq!(database.sql(SAMPLED), "");
    assert_eq!(database.sql(files), before, "a table was rewritten");
    analyze_secrets(&database);
    assert_eq!(database.sql(SAMPLED), "");
}
