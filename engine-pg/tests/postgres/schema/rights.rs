//! Roles other than the owner: what the documented grants allow, and what a restore must not allow.

use alkstore::engine::Transfer as _;
use alkstore::{Migrate, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::logs::Logs;
use crate::support::{Role, database, empty_database, enqueue, eventually, open, open_with, queue};

/// The functions with the owner's rights that every role may call.
const PUBLIC_DEFINERS: &str = "SELECT string_agg(proname, ' ' ORDER BY proname) FROM pg_proc
    WHERE pronamespace = 'alkstore'::regnamespace AND prosecdef
        AND has_function_privilege('public', oid, 'EXECUTE')";

/// Leaves the functions as `pg_dump --no-acl` and a restore do.
fn lose_grants(database: &Database<'_>) {
    database.sql("UPDATE pg_proc SET proacl = NULL WHERE pronamespace = 'alkstore'::regnamespace");
}

#[tokio::test]
async fn an_open_by_the_owner_revokes_what_a_restore_has_made_public() {
    let database = empty_database();
    open(&database).await.close().await;
    let (reader, producer) = (Role::new(&database), Role::new(&database));
    database.sql(&format!(
        "GRANT USAGE ON SCHEMA alkstore TO {reader}, {producer};
         CREATE FUNCTION alkstore.append(int) RETURNS int SECURITY DEFINER RETURN 1"
    ));
    let public = database.sql(PUBLIC_DEFINERS);
    let enqueue = |role: &Role| {
        database.try_sql(&format!(
            "SET ROLE {role}; SELECT alkstore.enqueue('q', '1')"
        ))
    };
    for migrate in [Migrate::Apply, Migrate::Check] {
        lose_grants(&database);
        database.sql(&format!(
            "GRANT EXECUTE ON FUNCTION alkstore.enqueue TO {producer}"
        ));
        let options = || PostgresOptions::new().migrate(migrate);
        futures::future::join_all([(); 3].map(|()| open_with(&database, options()))).await;
        assert_eq!(database.sql(PUBLIC_DEFINERS), public);
        let error = enqueue(&reader).unwrap_err().to_string();
        assert!(error.contains("permission denied"), "{error}");
        enqueue(&producer).unwrap();
    }
    // An administrator's own decision stays.
    database.sql("GRANT EXECUTE ON FUNCTION alkstore.enqueue TO PUBLIC");
    open(&database).await.close().await;
    enqueue(&reader).unwrap();
}

#[tokio::test]
async fn a_restore_without_grants_lets_no_reader_write_before_an_open() {
    let database = empty_database();
    open(&database).await.close().await;
    let [reader, producer, writer] = [(); 3].map(|()| Role::new(&database));
    lose_grants(&database);
    database.sql(&format!(
        "GRANT USAGE ON SCHEMA alkstore TO {reader}, {producer}, {writer};
         GRANT SELECT ON ALL TABLES IN SCHEMA alkstore TO {reader};
         GRANT INSERT ON ALL TABLES IN SCHEMA alkstore TO {writer};
         GRANT EXECUTE ON FUNCTION alkstore.enqueue, alkstore.append TO {producer}"
    ));
    for call in [
        "SELECT alkstore.enqueue('q', '1')",
        "SELECT alkstore.append('s', '1')",
    ] {
        let call_as = |role: &Role| database.try_sql(&format!("SET ROLE {role}; {call}"));
        let error = call_as(&reader).unwrap_err().to_string();
        assert!(error.contains("permission denied"), "{error}");
        let mut session = PgConnection::connect(&reader.url).await.unwrap();
        let error = session.execute(call).await.unwrap_err().to_string();
        assert!(error.contains("permission denied"), "{error}");
        call_as(&producer).unwrap();
        call_as(&writer).unwrap();
        database.sql(call);
    }
}

/// A migrated schema also has private functions that a new one lacks.
#[rstest::rstest]
#[tokio::test]
async fn a_restore_leaves_nothing_public_in_a_migrated_schema(
    #[values(12, crate::migration::newest())] revision: usize,
) {
    let (restored, new) = (empty_database(), empty_database());
    for migration in &PostgresOptions::new().migrations().unwrap()[..revision] {
        restored.sql(&migration.sql);
    }
    lose_grants(&restored);
    for database in [&restored, &new] {
        open(database).await.close().await;
    }
    assert_eq!(restored.sql(PUBLIC_DEFINERS), new.sql(PUBLIC_DEFINERS));
}

/// Opening a renamed schema rewrites the current functions, but not those that only a migrated one has.
#[tokio::test]
async fn a_restore_leaves_nothing_public_in_a_renamed_schema() {
    let (restored, new) = (empty_database(), empty_database());
    for migration in PostgresOptions::new()
        .schema("former")
        .migrations()
        .unwrap()
    {
        if migration.version == 17 {
            // The view makes the migration keep `enqueue` as `former_enqueue`.
            restored.sql("CREATE VIEW sent AS SELECT former.enqueue('q', '1')");
        }
        restored.sql(&migration.sql);
    }
    restored.sql("ALTER SCHEMA former RENAME TO alkstore");
    open(&restored).await.close().await;
    lose_grants(&restored);
    for database in [&restored, &new] {
        open(database).await.close().await;
    }
    assert_eq!(restored.sql(PUBLIC_DEFINERS), new.sql(PUBLIC_DEFINERS));
}

#[tokio::test]
async fn the_documented_grants_allow_exports_and_imports() {
    let databases = [empty_database(), empty_database()];
    let (mut roles, mut stores) = (Vec::new(), Vec::new());
    for database in &databases {
        open(database).await.close().await;
        let role = Role::with_documented_grants(database);
        stores.push(Store::new(
            PostgresOptions::new().open(&role.url).await.unwrap(),
        ));
        roles.push(role);
    }
    let (source, target) = (&stores[0], &stores[1]);
    let (mut id, mut token) = (0, 0);
    for _ in 0..3 {
        id = enqueue(&queue(source, "q"), 1).await;
        let lock = source.try_lock("lock", "me", 60).await.unwrap().unwrap();
        token = lock.token();
        lock.release().await.unwrap();
    }
    let last = source.engine().last_ids().await.unwrap();
    assert!(last.job >= id && last.lock_token == token, "{last:?}");
    let copy = source.copy_to(target, "source").await.unwrap();
    copy.finish(|_| ()).await.unwrap();
    assert!(queue(target, "q").get_job(id).await.unwrap().is_some());
    assert!(enqueue(&queue(target, "q"), 2).await > last.job);
    let lock = target.try_lock("lock", "me", 60).await.unwrap().unwrap();
    assert!(lock.token() > token);
}

async fn open_without_sequences(database: &Database<'static>) -> (Store<Postgres>, Role) {
    let role = Role::with_documented_grants(database);
    database.sql(&format!(
        "REVOKE ALL ON ALL SEQUENCES IN SCHEMA alkstore FROM {role}"
    ));
    let options = PostgresOptions::new().low_thresholds();
    (Store::new(options.open(&role.url).await.unwrap()), role)
}

/// From Postgres 18, such a sequence looks unused, so a copy's ids would start again at 1.
#[tokio::test]
async fn an_export_fails_for_a_role_that_cannot_read_the_sequences() {
    let database = database();
    enqueue(&queue(&open(&database).await, "q"), 1).await;
    let (store, role) = open_without_sequences(&database).await;
    let mut export = store.export();
    let error = loop {
        match export.next().await {
            Ok(records) => assert!(records.is_some(), "the export has succeeded"),
            Err(error) => break format!("{error:#}"),
        }
    };
    assert!(error.contains("permission denied for sequence"), "{error}");

    // A restart would number the workflow's next signals wrongly.
    let restart = format!("SET ROLE {role}; SELECT alkstore.forget_steps(0, 'q', 1, 1, true)");
    let error = database.try_sql(&restart).unwrap_err().to_string();
    assert!(error.contains("permission denied for sequence"), "{error}");
}

/// Watermarks rely on a sequence to reveal late jobs.
#[tokio::test]
async fn a_role_that_cannot_read_the_sequences_gets_no_watermarks() {
    let logs = Logs::all();
    let database = database();
    let owner = queue(&open(&database).await, "q");
    let (store, _role) = open_without_sequences(&database).await;
    let work = queue(&store, "q");
    eventually(async || {
        enqueue(&owner, 1).await;
        work.claim_one("w").await.ok();
        logs.count("reading positions of live jobs failed") > 0
    })
    .await;
}

#[tokio::test]
async fn the_backfill_check_passes_for_a_role_that_cannot_read_its_progress() {
    let database = empty_database();
    open(&database).await.close().await;
    let role = Role::with_documented_grants(&database);
    database.sql(&format!(
        "REVOKE ALL ON alkstore.suspension_backfill FROM {role}"
    ));
    let engine = PostgresOptions::new().open(&role.url).await.unwrap();
    engine.check_backfill().await.unwrap();
    engine.finish_backfill().await.unwrap();
    Store::new(engine).close().await;
}
