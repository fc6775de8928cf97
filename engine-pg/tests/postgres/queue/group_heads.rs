//! The fast paths for grouped jobs.

use alkstore::{HOUR, JobHandle, Policy};
use alkstore_postgres::Postgres;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};

use crate::support::{database, in_time, isolated_server, open, open_with, poll_sql, queue};

/// Runs statements and returns the text in the first column of all their rows.
async fn lines(connection: &mut PgConnection, sql: String) -> Vec<String> {
    let rows = connection.fetch_all(AssertSqlSafe(sql)).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// A delayed check that is now due makes a claim use `open_groups`.
const FORCE_GENERAL_PATH: &str =
    "INSERT INTO alkstore.group_checks VALUES ('work', 'unused', 1000, 0)";

/// Everything that a claim changes, except for `opened_at` and the values drawn from the sequence.
const STATE: &str = "
    SELECT (to_jsonb(jobs) - 'opened_at' - 'turn')::text FROM alkstore.jobs ORDER BY priority, turn, id;
    SELECT (group_key, due_at, first_place)::text FROM alkstore.group_checks WHERE group_key <> 'unused' ORDER BY 1";

#[rstest::rstest]
#[case::ordered(Policy::default().group_limit(1))]
#[case::held(Policy::default().group_limit(1).hold_on_dead())]
#[case::limited(Policy::default().group_limit(1).limit(3))]
#[case::pairs(Policy::default().group_limit(2))]
#[case::unordered(Policy::default())]
#[tokio::test]
async fn the_fast_path_agrees_with_open_groups(#[case] policy: Policy) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<u8>();
    work.set_policy(policy).await.unwrap();
    let url = database.socket_url();
    let mut session = PgConnection::connect(&url).await.unwrap();
    let mut locker = PgConnection::connect(&url).await.unwrap();
    let seed = alkstore_contract_tests::dials::seed().unwrap_or_else(|| fastrand::u64(..));
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut running = Vec::<JobHandle<Postgres>>::new();
    let mut delayed = Vec::new();
    for _ in 0..alkstore_contract_tests::dials::size(400, 4000) {
        let job = work.job(&0).priority(random.i64(0..4) / 3);
        let group = random.char('a'..='f').to_string();
        match random.u8(..100) {
            0..22 => drop(job.group(&group).send().await.unwrap()),
            22..24 => drop(job.send().await.unwrap()),
            24..26 => delayed.push(job.group(&group).delay(HOUR).send().await.unwrap()),
            26..34 => drop(work.cancel(delayed.pop().unwrap_or(0)).await.unwrap()),
            34..38 => {
                let dead = "SELECT id::text FROM alkstore.dead_jobs".to_owned();
                for id in lines(&mut session, dead).await {
                    work.requeue(id.parse().unwrap()).await.unwrap();
                }
            }
            38..75 if !running.is_empty() => {
                let job = running.swap_remove(random.usize(..running.len()));
                let settled = match random.u8(..10) {
                    0 => job.fail(None).await,
                    1 => job.release().await,
                    _ => job.ack().await,
                };
                assert!(settled.unwrap());
            }
            _ => {
                // Lock a job now and then, and stop the clock so that both claims see the same time.
                let lock = format!(
                    "BEGIN; SELECT (extract(epoch FROM now()) * 1e6 - {})::bigint::text;
                    SELECT '' FROM alkstore.jobs WHERE id / 1000 % 23 = {} FOR UPDATE",
                    i64::MAX,
                    random.u8(..23)
                );
                let clock = lines(&mut locker, lock).await.remove(0);
                let wanted = random.u8(2..6);
                let max_bytes = random.u8(1..8);
                let claim = format!(
                    "SELECT (job).id::text FROM alkstore.claim_bounded(
                        {clock}, 'work', '{{v,w}}', '{{1,{wanted}}}', {max_bytes}, 2, NULL, NULL, false
                    ); {STATE}; ROLLBACK"
                );
                let fast = lines(&mut session, format!("BEGIN; {claim}")).await;
                let general = lines(
                    &mut session,
                    format!("BEGIN; {FORCE_GENERAL_PATH}; {claim}"),
                )
                .await;
                assert_eq!(fast, general);
                locker.execute("ROLLBACK").await.unwrap();
                running.extend(work.claim_batch("w", random.u8(1..4).into()).await.unwrap());
            }
        }
    }
}

#[tokio::test]
async fn only_the_jobs_that_a_claim_leaves_are_opened() {
    let database = database();
    let work = queue(&open(&database).await, "work").typed::<u8>();
    work.set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    let jobs = work.each(&[1, 1, 2, 3]).group_by(|job| job.to_string());
    jobs.send().await.unwrap();
    assert_eq!(work.claim_batch("w", 2).await.unwrap().len(), 2);
    let opened = "SELECT group_key FROM alkstore.jobs WHERE opened_at IS NOT NULL";
    assert_eq!(database.sql(opened), "3");
}

#[tokio::test]
async fn the_last_ack_of_a_group_leaves_a_check_only_during_a_claim() {
    let database = database();
    let work = queue(&open(&database).await, "work").typed::<u8>();
    let mut session = PgConnection::connect(&database.socket_url()).await.unwrap();
    let claim = "BEGIN; SELECT FROM alkstore.claim_bounded(0, 'work', '{w}', '{1}', NULL, 2, NULL, NULL, false)";
    for (concurrently, checks) in [("SELECT", "0"), (claim, "1")] {
        work.job(&0).group("a").send().await.unwrap();
        let job = work.claim_one("w").await.unwrap().unwrap();
        session.execute(concurrently).await.unwrap();
        assert!(job.ack().await.unwrap());
        assert_eq!(
            database.sql("SELECT count(*) FROM alkstore.group_checks"),
            checks
        );
    }
}

#[tokio::test]
async fn a_job_that_arrives_during_the_last_ack_is_claimed() {
    let database = database();
    let work = queue(&open(&database).await, "work").typed::<u8>();
    work.set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    let first = work.job(&0).group("a").send().await.unwrap();
    let _running = work.claim_one("w").await.unwrap().unwrap();
    let mut session = PgConnection::connect(&database.socket_url()).await.unwrap();
    let ack =
        format!("BEGIN; SELECT wakes::text FROM alkstore.ack_gated(0, 'work', {first}, 1, 0)");
    assert_eq!(lines(&mut session, ack).await, ["false"]);

    let second = work.job(&0).group("a").send().await.unwrap();
    let commit = async {
        let waiting = "SELECT count(*)::text FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
        poll_sql(&database, waiting, |count| count == "1").await;
        session.execute("COMMIT").await.unwrap();
    };
    let (job, ()) = tokio::join!(in_time(async || work.claim_one("w").await), commit);
    assert_eq!(job.unwrap().id, second);
}

/// Behind a pooler the commit is a separate message, which a frozen process never sends.
#[tokio::test]
async fn an_ack_behind_a_pooler_takes_no_lock_that_blocks_claims() {
    let database = database();
    let options = alkstore_postgres::PostgresOptions::new().statement_cache(false);
    let store = open_with(&database, options).await;
    let work = queue(&store, "work").typed::<()>();
    let policy = Policy::default().group_limit(1);
    work.set_policy(policy).await.unwrap();
    work.job(&()).group("g").send().await.unwrap();
    let job = work.claim_one("w").await.unwrap().unwrap();
    database.sql(
        "CREATE FUNCTION check_locks() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             ASSERT NOT EXISTS (SELECT FROM pg_locks
                 WHERE pid = pg_backend_pid() AND locktype = 'advisory' AND mode = 'ShareLock');
             ASSERT current_setting('idle_in_transaction_session_timeout') <> '0', 'the job would stay locked';
             RETURN NULL;
         END $$;
         CREATE CONSTRAINT TRIGGER checked AFTER DELETE ON alkstore.jobs INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION check_locks()",
    );
    assert!(job.ack().await.unwrap());
}

#[tokio::test]
async fn a_job_that_dies_during_a_claim_holds_its_group() {
    let Some(server) = isolated_server() else {
        return;
    };
    let database = server.create_database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<u8>();
    let policy = Policy::default().group_limit(1).hold_on_dead();
    work.set_policy(policy).await.unwrap();
    work.job(&1).group("g").send().await.unwrap();
    let first = work.claim_one("w").await.unwrap().unwrap();
    work.job(&2).group("g").send().await.unwrap();

    // Pause the claim just before it looks for the groups' heads, until the first job is dead.
    let pause = "WHILE NOT EXISTS (SELECT FROM alkstore.dead_jobs) LOOP
        PERFORM pg_sleep(0.1); END LOOP";
    let function = database.sql("SELECT pg_get_functiondef('alkstore.take_group_heads'::regproc)");
    let search = "heads := ARRAY(";
    assert!(function.contains(search));
    database.sql(&function.replace(search, &format!("{pause}; {search}")));
    let die = async {
        let paused = "SELECT count(*) FROM pg_stat_activity
             WHERE datname = current_database() AND wait_event = 'PgSleep'";
        poll_sql(&database, paused, |count| count == "1").await;
        assert!(first.fail(None).await.unwrap());
    };
    let (claimed, ()) = tokio::join!(work.claim_one("w"), die);
    assert!(claimed.unwrap().is_none(), "the second job has overtaken");
}
