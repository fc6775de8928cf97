//! Transactions that switch to a role without access to our schema, as for row-level security.

use alkstore::worker::Failure;
use alkstore::{OnConflict, Store, Tx};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use serde_json::json;
use sqlx::{AssertSqlSafe, Executor as _, PgPool};

use crate::stream::staged_sessions::run;
use crate::support::{Role, database, open, queue};

#[tokio::test]
async fn every_deferred_trigger_commits_under_another_role() {
    let database = database();
    let tenant = Role::new(&database);
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    let rerun = || work.job(&1).unique("k", OnConflict::RunAgain);
    let running = rerun().send().await.unwrap().id;
    work.claim_one("w").await.unwrap().unwrap();
    let workflow = work.job(&2).send().await.unwrap();
    database.sql(&format!(
        "UPDATE alkstore.jobs SET run_id = id WHERE id = {workflow}"
    ));

    let mut tx = store.begin_tx().await.unwrap();
    let events = store.stream("events").unwrap().typed();
    events.event(&1).send_tx(&mut tx).await.unwrap();
    work.job(&3).group("g").send_tx(&mut tx).await.unwrap();
    work.each(&[4])
        .then(work.job(&5))
        .send_tx(&mut tx)
        .await
        .unwrap();
    work.workflow(running)
        .signal_untyped_tx(&mut tx, "paid", &())
        .await
        .unwrap();
    rerun().send_tx(&mut tx).await.unwrap();
    work.cancel_tx(&mut tx, workflow).await.unwrap();
    run(tx.connection(), &format!("SET LOCAL ROLE {tenant}")).await;
    tx.commit().await.unwrap();
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.next_runs"), "1");

    let unfit = "SELECT tgname FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid WHERE tgdeferrable AND (
        prosecdef AND 'search_path=pg_catalog, pg_temp' = ANY (proconfig)
        AND NOT has_function_privilege('public', tgfoid, 'EXECUTE')) IS NOT TRUE";
    assert_eq!(database.sql(unfit), "");
}

async fn write_as(tx: &mut Tx<Postgres>, role: &str) -> Result<(), Failure> {
    let sql = format!("SET LOCAL ROLE {role}; INSERT INTO writes VALUES (current_user)");
    tx.connection().execute(AssertSqlSafe(sql)).await?;
    Ok(())
}

#[rstest]
#[tokio::test]
async fn handlers_commit_under_another_role(#[values("url", "pool", "pooler")] opened_by: &str) {
    let database = database();
    let tenant = Role::new(&database);
    // The application's own deferred triggers must not gain the store's privileges.
    database.sql(&format!(
        "CREATE TABLE writes (writer name); GRANT INSERT ON writes TO {tenant};
         CREATE FUNCTION check_writer() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN ASSERT new.writer = current_user; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER checked AFTER INSERT ON writes INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION check_writer()"
    ));
    let options = match opened_by {
        "pooler" => PostgresOptions::new().session_pooler(false),
        _ => PostgresOptions::new(),
    };
    let engine = if opened_by == "pool" {
        options
            .over_pool(PgPool::connect(&database.url()).await.unwrap())
            .await
    } else {
        options.open(&database.url()).await
    };
    let store = Store::new(engine.unwrap());
    let [jobs, batches, workflows] =
        ["jobs", "batches", "workflows"].map(|name| queue(&store, name).typed::<()>());
    let events = store.stream("events").unwrap().typed::<()>();
    jobs.job(&()).send().await.unwrap();
    jobs.job(&())
        .unique("k", OnConflict::Keep)
        .send()
        .await
        .unwrap();
    batches.each(&[(); 2]).send().await.unwrap();
    workflows.job(&()).send().await.unwrap();
    events.each(&[(); 2]).send().await.unwrap();

    let worker = store
        .worker("w", tenant.to_string())
        .handle_tx(jobs.slots(1), async |tx, job, ()| {
            write_as(tx, &job.state).await
        })
        .handle_tx(batches.batches(2), async |tx, batch, _| {
            write_as(tx, &batch.state).await
        })
        .handle_tx(events.consumer("c").per_commit(2), async |tx, event, ()| {
            write_as(tx, &event.state).await
        })
        .handle(workflows.slots(1), async |run, ()| {
            for value in [json!(7), json!("seven")] {
                let name = value.to_string();
                let role = String::clone(&run.state);
                let body =
                    async move |tx: &mut Tx<Postgres>| write_as(tx, &role).await.map(|()| value);
                run.step_tx(&name, body).await?;
            }
            Ok(())
        });
    assert_eq!(worker.drain_now().await.unwrap().failures, vec![]);
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "7");
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "0");
}
