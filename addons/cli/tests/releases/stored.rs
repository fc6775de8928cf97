//! Databases and exports that releases wrote: all of their content is there, and work continues.
//!
//! The name of a file in `stored` has the commit that wrote it. The SQL files are the output of
//! `pg_dump`. Some databases have their own export beside them, under the same name. The others were
//! filled by the same calls as the database of their commit's export, and those of bb61c16 like that
//! of 1658019.
//!
//! Databases and dumps are compressed with `gzip -9n`, and the tests name them without the `.gz`.
//! Exports aren't compressed, so that they can be read and searched.

mod branches;
mod compensations;
mod expected;
mod jobs;
mod target;
mod workflow_control;
mod workflows;

use alkstore::Result;
use rstest::rstest;
use serde_json::Value;

use self::branches::{finish_backoff, finish_branches};
use self::compensations::{finish_sagas, keep_old_dead_sagas};
use self::expected::*;
use self::jobs::{check_keys, check_plain, check_policies};
pub(crate) use self::target::Target;
use self::workflow_control::{check_workflow_control, finish_payment};
use self::workflows::{check_replays, check_suspended, check_workflows};

/// Clock time for the files up to 2176618, which were all written in the preceding 24 hours.
pub(crate) const NOW: i64 = 1_798_193_000;
/// Clock time for the files of ae310f8, about a minute after they were written.
const NOW_AE310F8: i64 = 1_798_380_200;
/// Clock time for the files of c3c0658, about a minute after they were written.
const NOW_C3C0658: i64 = 1_798_607_270;
/// Clock time for the files of 33470df, about a minute after they were written.
const NOW_33470DF: i64 = 1_798_739_730;
/// Clock time for the files of 61a56ef, about a minute after they were written.
const NOW_61A56EF: i64 = 1_798_810_710;
/// Clock time for the files of eebf7cc, about a minute after they were written.
const NOW_EEBF7CC: i64 = 1_799_033_310;
/// Clock time for the files of 67d531c, about a minute after they were written.
const NOW_67D531C: i64 = 1_799_100_590;
/// Clock time for the files of a3e605c, about a minute after they were written.
const NOW_A3E605C: i64 = 1_799_172_610;
/// Length of the leases and delays in the files: twenty years.
const LEASE: i64 = 630_720_000;
/// Length of the leases and retentions in queues with a policy: nine years.
const POLICY_LEASE: i64 = 283_824_000;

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

#[rstest]
#[case::sqlite(Target::sqlite)]
#[case::postgres(Target::postgres)]
#[tokio::test]
async fn an_export_with_policies_is_imported_whole(#[case] empty: fn() -> Target) -> Result<()> {
    let target = || empty().load("export-2176618.jsonl", NOW);
    check_plain(target().await?, NOW, &policy_records()).await?;
    check_policies(target().await?, NOW, &policy_records()).await
}

#[rstest]
#[case::sqlite(Target::sqlite)]
#[case::postgres(Target::postgres)]
#[tokio::test]
async fn the_first_exports_are_imported_whole(#[case] empty: fn() -> Target) -> Result<()> {
    let plain = "export-1658019.jsonl";
    check_plain(empty().load(plain, NOW).await?, NOW, &records(plain)).await?;
    for keys in ["sqlite-1658019-keys.jsonl", "postgres-1658019-keys.jsonl"] {
        check_keys(empty().load(keys, NOW).await?, &records(keys)).await?;
    }
    Ok(())
}

#[rstest]
#[case::sqlite_17(Target::sqlite, "sqlite-ae310f8.db", workflow_records())]
#[case::postgres_21(Target::postgres, "postgres-ae310f8.sql", postgres_workflow_records())]
#[case::export_on_sqlite(Target::sqlite, "export-ae310f8.jsonl", workflow_records())]
#[case::export_on_postgres(Target::postgres, "export-ae310f8.jsonl", workflow_records())]
#[tokio::test]
async fn the_data_of_ae310f8_opens_whole_and_its_workflow_finishes(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
    #[case] expected: Vec<Value>,
) -> Result<()> {
    let target = || empty().load(file, NOW_AE310F8);
    let copies = [target().await?, target().await?, target().await?];
    check_workflows(copies, NOW_AE310F8, &expected).await?;
    let checkout = job_with_key(&expected, "order 7");
    check_replays(target().await?, NOW_AE310F8, checkout).await?;
    check_suspended(target().await?, checkout).await
}

#[rstest]
#[case::sqlite_19(Target::sqlite, "sqlite-c3c0658.db", "export-c3c0658.jsonl")]
#[case::postgres_25(Target::postgres, "postgres-c3c0658.sql", "postgres-c3c0658.jsonl")]
#[case::export_on_sqlite(Target::sqlite, "export-c3c0658.jsonl", "export-c3c0658.jsonl")]
#[case::export_on_postgres(Target::postgres, "export-c3c0658.jsonl", "export-c3c0658.jsonl")]
#[tokio::test]
async fn the_data_of_c3c0658_opens_whole_and_its_workflows_finish(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
    #[case] export: &str,
) -> Result<()> {
    let expected = records(export);
    let target = || empty().load(file, NOW_C3C0658);
    let copies = [target().await?, target().await?, target().await?];
    check_workflows(copies, NOW_C3C0658, &expected).await?;
    let checkout = job_with_key(&expected, "order 7");
    check_replays(target().await?, NOW_C3C0658, checkout).await?;
    check_workflow_control(target().await?, NOW_C3C0658, &expected).await
}

#[rstest]
#[case::sqlite_21(Target::sqlite, "sqlite-33470df.db", "export-33470df.jsonl")]
#[case::postgres_27(Target::postgres, "postgres-33470df.sql", "postgres-33470df.jsonl")]
#[case::export_on_sqlite(Target::sqlite, "export-33470df.jsonl", "export-33470df.jsonl")]
#[case::export_on_postgres(Target::postgres, "export-33470df.jsonl", "export-33470df.jsonl")]
#[tokio::test]
async fn the_data_of_33470df_opens_whole_and_its_sagas_finish(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
    #[case] export: &str,
) -> Result<()> {
    let expected = records(export);
    let target = || empty().load(file, NOW_33470DF);
    let copies = [target().await?, target().await?, target().await?];
    check_workflows(copies, NOW_33470DF, &expected).await?;
    check_workflow_control(target().await?, NOW_33470DF, &expected).await?;
    finish_sagas(target().await?, NOW_33470DF, &expected).await
}

#[rstest]
#[case::sqlite_22(Target::sqlite, "sqlite-61a56ef.db", "export-61a56ef.jsonl")]
#[case::postgres_28(Target::postgres, "postgres-61a56ef.sql", "postgres-61a56ef.jsonl")]
#[case::export_on_sqlite(Target::sqlite, "export-61a56ef.jsonl", "export-61a56ef.jsonl")]
#[case::export_on_postgres(Target::postgres, "export-61a56ef.jsonl", "export-61a56ef.jsonl")]
#[tokio::test]
async fn the_data_of_61a56ef_opens_whole_and_its_branches_finish(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
    #[case] export: &str,
) -> Result<()> {
    let expected = records(export);
    let target = || empty().load(file, NOW_61A56EF);
    let copies = [target().await?, target().await?, target().await?];
    check_workflows(copies, NOW_61A56EF, &expected).await?;
    check_workflow_control(target().await?, NOW_61A56EF, &expected).await?;
    finish_sagas(target().await?, NOW_61A56EF, &expected).await?;
    finish_branches(target().await?, NOW_61A56EF).await?;
    finish_backoff(target().await?, NOW_61A56EF).await
}

/// These files have the same kinds of data as those of 61a56ef, a throttled branch, and on Postgres
/// the stamps and reserved ids that detect a failover.
#[rstest]
#[case::sqlite_22(Target::sqlite, "sqlite-eebf7cc.db", "export-eebf7cc.jsonl")]
#[case::postgres_31(Target::postgres, "postgres-eebf7cc.sql", "postgres-eebf7cc.jsonl")]
#[case::export_on_sqlite(Target::sqlite, "export-eebf7cc.jsonl", "export-eebf7cc.jsonl")]
#[case::export_on_postgres(Target::postgres, "export-eebf7cc.jsonl", "export-eebf7cc.jsonl")]
#[tokio::test]
async fn the_data_of_eebf7cc_opens_whole_and_its_workflows_finish(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
    #[case] export: &str,
) -> Result<()> {
    let expected = records(export);
    let target = || empty().load(file, NOW_EEBF7CC);
    let copies = [target().await?, target().await?, target().await?];
    check_workflows(copies, NOW_EEBF7CC, &expected).await?;
    check_workflow_control(target().await?, NOW_EEBF7CC, &expected).await?;
    finish_sagas(target().await?, NOW_EEBF7CC, &expected).await?;
    finish_branches(target().await?, NOW_EEBF7CC).await?;
    finish_backoff(target().await?, NOW_EEBF7CC).await
}

/// This dump has the same kinds of data as that of eebf7cc. The other formats didn't change.
#[tokio::test]
async fn the_postgres_data_of_67d531c_opens_whole_and_its_workflows_finish() -> Result<()> {
    let expected = records("postgres-67d531c.jsonl");
    let target = || Target::postgres().restore("postgres-67d531c.sql");
    check_workflows([target(), target(), target()], NOW_67D531C, &expected).await?;
    check_workflow_control(target(), NOW_67D531C, &expected).await?;
    finish_sagas(target(), NOW_67D531C, &expected).await?;
    finish_branches(target(), NOW_67D531C).await?;
    finish_backoff(target(), NOW_67D531C).await
}

/// These files have the same kinds of data as those of eebf7cc, and a workflow that has stored its
/// step key. The databases also have the application's own tables.
#[rstest]
#[case::sqlite_22(Target::sqlite, "sqlite-a3e605c.db", "export-a3e605c.jsonl")]
#[case::postgres_32(Target::postgres, "postgres-a3e605c.sql", "postgres-a3e605c.jsonl")]
#[case::export_on_sqlite(Target::sqlite, "export-a3e605c.jsonl", "export-a3e605c.jsonl")]
#[case::export_on_postgres(Target::postgres, "export-a3e605c.jsonl", "export-a3e605c.jsonl")]
#[tokio::test]
async fn the_data_of_a3e605c_opens_whole_and_keeps_its_step_keys(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
    #[case] export: &str,
) -> Result<()> {
    let expected = records(export);
    let target = || empty().load(file, NOW_A3E605C);
    let copies = [target().await?, target().await?, target().await?];
    check_workflows(copies, NOW_A3E605C, &expected).await?;
    check_workflow_control(target().await?, NOW_A3E605C, &expected).await?;
    finish_sagas(target().await?, NOW_A3E605C, &expected).await?;
    finish_branches(target().await?, NOW_A3E605C).await?;
    finish_backoff(target().await?, NOW_A3E605C).await?;
    finish_payment(target().await?, NOW_A3E605C, &expected).await
}

#[rstest]
#[case::sqlite_22(Target::sqlite, "sqlite-a3e605c.db")]
#[case::postgres_32(Target::postgres, "postgres-a3e605c.sql")]
#[tokio::test]
async fn an_upgrade_refunds_no_dead_saga_that_is_past_its_retention(
    #[case] empty: fn() -> Target,
    #[case] file: &str,
) -> Result<()> {
    keep_old_dead_sagas(empty().restore(file), NOW_A3E605C).await
}
