//! The functions `enqueue` and `append`: types, privileges and late jobs.

use alkstore::Store;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::queue::watermark::hold_snapshot;
use crate::support::{database, enqueue, open, open_with, queue, soon};

async fn events(store: &Store<Postgres>) -> Vec<String> {
    let events = store
        .stream("s")
        .unwrap()
        .read_since(0, 1000)
        .await
        .unwrap();
    Vec::from_iter(
        events
            .into_iter()
            .map(|event| String::from_utf8(event.payload).unwrap()),
    )
}

#[tokio::test]
async fn a_producer_needs_usage_and_execute_only() {
    let database = database();
    let store = open(&database).await;
    let role = format!("{}_producer", database.name());
    database.sql(&format!(
        "CREATE ROLE {role}; GRANT USAGE ON SCHEMA alkstore TO {role}"
    ));
    let run = |sql: &str| database.try_sql(&format!("SET ROLE {role}; {sql}"));
    let denied = |sql| {
        assert!(
            run(sql)
                .unwrap_err()
                .to_string()
                .contains("permission denied")
        )
    };
    let calls = [
        "SELECT alkstore.enqueue('q', '1', run_at => 1)",
        "SELECT alkstore.enqueue('q', '1', unique_key => 'k')",
        "SELECT alkstore.append('s', '1')",
    ];
    calls.into_iter().for_each(denied);
    database.sql(&format!(
        "GRANT EXECUTE ON FUNCTION alkstore.enqueue, alkstore.append TO {role}"
    ));
    // The caller's search path has no effect.
    database.sql("CREATE FUNCTION public.convert_to(text, name) RETURNS bytea RETURN '2'::bytea");
    for call in calls {
        run(&format!("SET search_path = public, pg_catalog; {call}")).unwrap();
    }
    denied("SELECT FROM alkstore.jobs");
    denied("DELETE FROM alkstore.staged_events");
    let jobs = queue(&store, "q").claim_batch("w", 9).await.unwrap();
    assert_eq!(
        Vec::from_iter(jobs.iter().map(|job| &job.payload)),
        [b"1"; 2]
    );
    assert_eq!(events(&store).await, ["1"]);
    database.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}

#[tokio::test]
async fn arguments_can_have_other_types_and_collations() {
    let database = database();
    let store = open(&database).await;
    database.sql(
        r#"CREATE TABLE names AS SELECT 's'::varchar COLLATE "POSIX" AS name;
        CREATE TYPE digit AS ENUM ('4');
        CREATE FUNCTION label(digit) RETURNS text RETURN '"cast"';
        CREATE CAST (digit AS text) WITH FUNCTION label;
        SELECT alkstore.append(name, '[1,2]'::json), alkstore.append(name, to_jsonb(names), key => name),
            alkstore.append(name, 3, NULL, NULL, NULL), alkstore.append(name, '4'::digit) FROM names"#,
    );
    assert_eq!(
        events(&store).await,
        ["[1,2]", r#"{"name": "s"}"#, "3", "4"]
    );
    let unique = "SELECT alkstore.enqueue(name, '1', unique_key => name) FROM names";
    let ids = [database.sql(unique), database.sql(unique)];
    let job = queue(&store, "s").claim_one("w").await.unwrap().unwrap();
    assert_eq!(ids.map(|id| id.parse::<i64>().unwrap()), [job.id; 2]);
    for (call, reason) in [
        ("enqueue(NULL, '1')", "queue must"),
        ("append(NULL, '1')", "stream must"),
        ("enqueue('q', NULL)", "type json"),
    ] {
        let error = database
            .try_sql(&format!("SELECT alkstore.{call}"))
            .unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn an_append_waits_for_no_open_one() {
    let database = database();
    let store = open(&database).await;
    database.sql("BEGIN; SELECT alkstore.append('s', '0'); ROLLBACK");
    let mut first = PgConnection::connect(&database.url()).await.unwrap();
    first
        .execute("BEGIN; SELECT alkstore.append('s', '2')")
        .await
        .unwrap();
    database.sql("SET lock_timeout = '5s'; SELECT alkstore.append('s', '1')");
    assert_eq!(events(&store).await, ["1"]);
    soon(first.execute("COMMIT")).await.unwrap();
    assert_eq!(events(&store).await, ["1", "2"]);
}

#[tokio::test]
async fn late_jobs_are_claimed_although_scans_start_after_them() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().low_thresholds()).await;
    let (work, _snapshot) = (queue(&store, "q"), hold_snapshot(&database).await);
    let run_one = async || {
        let job = work.claim_one("w").await.unwrap().expect("a job is ready");
        let number: i64 = job.payload_as().unwrap();
        assert!(job.ack().await.unwrap());
        number
    };
    let mut client = PgConnection::connect(&database.url()).await.unwrap();
    for (before, after) in [
        ("", "SELECT alkstore.enqueue('q', '7', run_at => 1)"),
        (
            "",
            "SELECT alkstore.enqueue('q', '7', delay_s => -60, unique_key => 'k')",
        ),
        ("BEGIN; SELECT alkstore.enqueue('q', '7')", "COMMIT"),
    ] {
        client.execute(before).await.unwrap();
        for _ in 0..80 {
            enqueue(&work, 1).await;
            assert_eq!(run_one().await, 1);
        }
        client.execute(after).await.unwrap();
        enqueue(&work, 1).await;
        assert_eq!([run_one().await, run_one().await], [7, 1], "{after}");
    }
}

#[tokio::test]
async fn an_append_after_a_sequence_reset_is_refused_until_an_open() {
    let database = database();
    let store = open(&database).await;
    database.sql("SELECT alkstore.append('s', n) FROM generate_series(1, 100) AS n");
    assert_eq!(events(&store).await.len(), 100);
    database.sql("ALTER SEQUENCE alkstore.staged_events_seq RESTART");
    let append = "SELECT alkstore.append('s', '0')";
    assert!(
        database
            .try_sql(append)
            .unwrap_err()
            .to_string()
            .contains("open a store")
    );
    let store = open(&database).await;
    database.sql(append);
    assert_eq!(events(&store).await.len(), 101);

    // A copy has its source's reservations, so it needs no open.
    database.sql(
        "ALTER SEQUENCE alkstore.staged_events_seq RESTART;
         UPDATE alkstore.reserved_ids SET origin = 'source'",
    );
    database.sql(append);
    assert_eq!(events(&store).await.len(), 102);
}

#[tokio::test]
async fn the_functions_follow_a_renamed_schema() {
    let database = database();
    open(&database).await.close().await;
    database.sql(r#"ALTER SCHEMA alkstore RENAME TO "it's""#);
    let store = open_with(&database, PostgresOptions::new().schema("it's")).await;
    let mut wakes = queue(&store, "q").listen().await.unwrap();
    database.sql(r#"SELECT "it's".enqueue('q', '1'), "it's".append('s', '1')"#);
    soon(wakes.recv()).await.unwrap();
    assert_eq!(events(&store).await, ["1"]);
}
