//! Claims under different query plans, and beside many other jobs.

use std::time::Duration;

use alkstore::engine::Queues as _;
use alkstore::{EnqueueOpts, QueueOpts, Store};
use sqlx::PgPool;

use crate::support::{database, enqueue, open, queue};

#[tokio::test]
async fn a_claim_takes_no_more_than_its_limit_under_any_plan() {
    let database = database();
    let settings = [
        "work_mem = '64kB'",
        "enable_hashjoin = off",
        "enable_nestloop = off",
        "enable_mergejoin = off",
        "enable_material = off",
        "enable_hashagg = off",
        "enable_indexscan = off",
        "enable_bitmapscan = off",
        "enable_sort = off",
        "enable_memoize = off",
        "plan_cache_mode = force_generic_plan",
        "plan_cache_mode = force_custom_plan",
        "random_page_cost = 1000",
    ];
    for seed in alkstore_contract_tests::dials::seeds(0, 8, 80) {
        let mut random = fastrand::Rng::with_seed(seed);
        for setting in random.choose_multiple(settings, 4) {
            database.sql(&format!("ALTER DATABASE {} SET {setting}", database.name()));
        }
        // Disabled plan types have a high cost estimate, which would trigger JIT compilation.
        database.sql(&format!("ALTER DATABASE {} SET jit = off", database.name()));
        // The engine sets nothing on an application's pool, so the database's settings apply.
        let pool = PgPool::connect(&database.url()).await.unwrap();
        let engine = alkstore_postgres::PostgresOptions::new()
            .over_pool(pool)
            .await
            .unwrap();
        let queue = queue(&Store::new(engine), &format!("work {seed}"));
        let mut ids = Vec::new();
        for priority in [1, 3, 2] {
            ids.push(
                queue
                    .clone()
                    .typed()
                    .each(&vec![0; 100])
                    .priority(priority)
                    .send()
                    .await
                    .unwrap(),
            );
        }
        let expected: Vec<_> = [1, 2, 0]
            .iter()
            .flat_map(|level| ids[*level].clone())
            .collect();
        for expected in expected.chunks(5).take(42) {
            let claimed = queue.claim_batch("w", 5).await.unwrap();
            let claimed: Vec<_> = claimed.iter().map(|job| job.id).collect();
            assert_eq!(claimed, expected, "seed {seed}");
        }
        database.sql(&format!("ALTER DATABASE {} RESET ALL", database.name()));
    }
}

/// Lifetimes beyond a maximum number are not searched one by one.
#[tokio::test]
async fn expiring_jobs_of_many_lifetimes_are_ready_after_the_clock_is_set_back() {
    const MANY: i64 = 300;
    let database = database();
    let store = open(&database).await;
    database.sql(&format!(
        "INSERT INTO alkstore.jobs (queue, priority, run_at, max_attempts, created_at,
             visibility_timeout_s, backoff_base_s, payload, expires_at, last_error)
         SELECT 'work', 5, 90000000000, 9, 90000000000 - delay, 300, 5, '', 90000000000 + n, error
         FROM generate_series(1, {MANY}) AS n,
             (VALUES (0, NULL), (0, 'retried'), (60, NULL)) AS kind (delay, error)"
    ));
    let claimed = queue(&store, "work").claim_batch("w", 9999).await.unwrap();
    assert_eq!(i64::try_from(claimed.len()), Ok(MANY));
    assert!(
        claimed
            .iter()
            .all(|job| job.last_error.is_none() && job.run_at == job.created_at)
    );
}

/// Each mix of jobs makes a different search for expiring jobs succeed, after others have given up.
#[tokio::test]
async fn expiring_jobs_are_claimed_in_order_whatever_is_in_front() {
    // Count, priority, run_at and expiry of jobs that can't be claimed.
    const IN_FRONT: [(i64, &str); 5] = [
        (20, "n % 3, n, n + 1"),
        (300, "9, n, n + 1"),
        (300, "n, 80000000000, 90000000000"),
        (4500, "n % 30, n, n + 1"),
        (4500, "n, n, 2 * n"),
    ];
    let database = database();
    let store = open(&database).await;
    for (nth, (count, columns)) in IN_FRONT.into_iter().enumerate() {
        let name = format!("work {nth}");
        let expected = database.sql(&format!(
            "WITH added AS (
                 INSERT INTO alkstore.jobs (queue, max_attempts, visibility_timeout_s, backoff_base_s,
                     payload, last_error, priority, run_at, expires_at, created_at)
                 SELECT '{name}', 9, 300, 5, '', 'retried', job.*, run_at - delay FROM (
                     SELECT {columns} FROM generate_series(1, {count}) AS n
                     UNION ALL
                     SELECT n % 4, 999 - n, 90000000000 - n + n % 3 FROM generate_series(1, 300) AS n
                 ) AS job (priority, run_at), generate_series(0, 1) AS delay
                 RETURNING *
             )
             SELECT id FROM added WHERE run_at < 999 AND expires_at > 80000000000
             ORDER BY priority DESC, run_at, id LIMIT 200"
        ));
        let mut claimed = Vec::new();
        for limit in [1, 199] {
            let jobs = queue(&store, &name).claim_batch("w", limit).await.unwrap();
            claimed.extend(jobs.iter().map(|job| job.id.to_string()));
        }
        assert_eq!(claimed, Vec::from_iter(expected.lines()), "{columns}");
    }
}

/// A claim of ten jobs reads at most twenty rows for each.
#[tokio::test]
async fn a_claim_reads_few_rows_of_a_large_queue() {
    const MANY: i64 = 20_000;
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    // The statements are planned now, while the tables are empty.
    enqueue(&work, 1).await;
    work.claim_one("w")
        .await
        .unwrap()
        .unwrap()
        .ack()
        .await
        .unwrap();
    database.sql(&format!(
        "INSERT INTO alkstore.jobs (queue, priority, run_at, max_attempts, created_at,
             visibility_timeout_s, backoff_base_s, payload, claim_expires_at, expires_at)
         SELECT 'work', 5, CASE WHEN kind = 'delayed' THEN 99999999999 ELSE 0 END, 9, 0, 300, 5, '',
             CASE WHEN kind = 'held' THEN 99999999999 END,
             CASE WHEN kind = 'expiring' THEN 99999999999 END
         FROM generate_series(1, {MANY}),
             unnest(ARRAY['ready', 'delayed', 'held', 'expiring']) AS kind
         ORDER BY random();
         INSERT INTO alkstore.dead_jobs (id, queue, priority, run_at, attempts, max_attempts,
             created_at, visibility_timeout_s, backoff_base_s, payload, died_at)
         SELECT -id, 'work', 5, 0, 1, 1, 0, 1, 1, '', 0 FROM generate_series(1, {MANY}) AS id;"
    ));
    let rows_read = || -> i64 {
        let sum = "SELECT coalesce(sum(seq_tup_read + idx_tup_fetch), 0)
             FROM pg_stat_user_tables WHERE relname = 'jobs'";
        database.sql(sum).parse().unwrap()
    };
    // A session reports its statistics at the latest when it is closed.
    store.close().await;
    let before = settled(&rows_read).await;
    let store = open(&database).await;
    for _ in 0..5 {
        assert_eq!(
            queue(&store, "work")
                .claim_batch("w", 10)
                .await
                .unwrap()
                .len(),
            10
        );
    }
    store.close().await;
    let read = settled(&rows_read).await - before;
    assert!(read <= 5 * 10 * 20, "{read} rows were read");
}

/// Each claim scans the index of claim deadlines once, and each fourth one does it once more for its
/// watermark. The handle's methods do not use it.
#[tokio::test]
async fn a_handle_finds_its_job_without_scanning_claims() {
    const ROUNDS: i64 = 10;
    let database = database();
    let looks = || -> i64 {
        let scans = "SELECT coalesce(sum(idx_scan), 0) FROM pg_stat_user_indexes
             WHERE indexrelname = 'jobs_claimed'";
        database.sql(scans).parse().unwrap()
    };
    // Surveys of watermarks read the index too, as often as claims are slow. A clock offset switches them off.
    let options = alkstore_postgres::PostgresOptions::new().clock(
        &alkstore::testing::Clock::from_offset(std::sync::Arc::new(1.into())),
    );
    let store = crate::support::open_with(&database, options).await;
    let work = queue(&store, "work");
    work.clone().typed().each(&[1; 200]).send().await.unwrap();
    for _ in 0..ROUNDS {
        let jobs = work.claim_batch("w", 10).await.unwrap();
        assert!(jobs[0].heartbeat(60).await.unwrap());
        assert_eq!(work.ack_batch(&jobs).await.unwrap(), 10);
        let job = work.claim_one("w").await.unwrap().unwrap();
        assert!(job.ack().await.unwrap());
        let job = work.claim_one("w").await.unwrap().unwrap();
        assert!(job.retry("again", Some(0)).await.unwrap());
    }
    store.close().await;
    let looks = settled(&looks).await;
    assert!(looks <= 4 * ROUNDS, "{looks} looks");
}

/// Waits until the figure no longer changes.
async fn settled(figure: &impl Fn() -> i64) -> i64 {
    let mut last = figure();
    let mut same = 0;
    while same < 10 {
        tokio::time::sleep(Duration::from_millis(30)).await;
        let now = figure();
        same = if now == last { same + 1 } else { 0 };
        last = now;
    }
    last
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_on_the_same_jobs_do_not_deadlock() {
    let database = database();
    let store = open(&database).await;
    let payloads = vec![0; 300];
    let tasks = (0..8).map(|n| {
        let (store, payloads) = (store.clone(), payloads.clone());
        tokio::spawn(async move {
            let opts = QueueOpts::default().lease(Duration::from_secs(1));
            let queue = store.queue("work", opts).unwrap();
            let mut random = fastrand::Rng::with_seed(n);
            for _ in 0..15 {
                let expire = EnqueueOpts::default().expires(Duration::from_secs(random.u64(0..2)));
                queue
                    .clone()
                    .typed()
                    .each(&payloads[..50])
                    .__exact(expire)
                    .send()
                    .await
                    .unwrap();
                let mut jobs = queue.claim_batch("w", 60).await.unwrap();
                random.shuffle(&mut jobs);
                match random.u8(0..4) {
                    0 => drop(queue.ack_batch(&jobs).await.unwrap()),
                    1 => drop(queue.sweep_expired().await.unwrap()),
                    2 => {
                        for job in jobs.iter().take(5) {
                            queue.cancel(job.id).await.unwrap();
                        }
                    }
                    _ => {
                        let mut tx = store.begin_tx().await.unwrap();
                        let mut are_held = true;
                        for job in jobs.iter().take(2) {
                            are_held &= tx.ack_tx(job).await.unwrap();
                        }
                        assert_eq!(tx.commit().await.is_ok(), are_held);
                    }
                }
            }
        })
    });
    for task in futures::future::join_all(tasks).await {
        task.unwrap();
    }
    let deadlocks = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()";
    assert_eq!(database.sql(deadlocks), "0");
}

/// The time is that of the engine's clock with its fraction of a second.
#[tokio::test]
async fn the_time_of_the_next_claim_is_exact_and_cheap() {
    let database = database();
    let store = open(&database).await;
    let engine = store.engine();
    let next = async || engine.next_ready("work").await.unwrap().unwrap();
    let insert = |run_at: &str, expires_at: &str, count: i64| {
        database.sql(&format!(
            "INSERT INTO alkstore.jobs (queue, priority, run_at, max_attempts, created_at,
                 visibility_timeout_s, backoff_base_s, payload, expires_at)
             SELECT 'work', n % 7, {run_at}, 9, 0, 300, 5, '', {expires_at}
             FROM generate_series(1, {count}) AS n"
        ));
    };
    let clock = || -> f64 {
        let clock = "SELECT date_part('epoch', clock_timestamp())";
        database.sql(clock).parse().unwrap()
    };
    let before = clock();
    let run_at = before.floor() + 99.0;
    insert(&run_at.to_string(), "NULL", 1);
    let seconds = next().await.as_secs_f64();
    assert!(run_at - clock() <= seconds && seconds <= run_at - before);
    database.sql("UPDATE alkstore.jobs SET run_at = run_at - 99");
    assert_eq!(next().await, Duration::ZERO);

    // A claim skips a locked job, and the next one must not follow at once.
    let mut holder = <sqlx::PgConnection as sqlx::Connection>::connect(&database.url())
        .await
        .unwrap();
    let lock = "BEGIN; SELECT FROM alkstore.jobs FOR UPDATE";
    sqlx::Executor::execute(&mut holder, lock).await.unwrap();
    assert!(next().await > Duration::from_millis(10));
    sqlx::Connection::close(holder).await.unwrap();
    database.sql("DELETE FROM alkstore.jobs");

    insert("99999999 + 99999999999", "999999999999", 900);
    assert!(next().await > Duration::from_secs(99));
    insert("99999999 + 99999999999", "999999999999", 30_000);
    assert!(next().await > Duration::from_secs(99));
    insert("1", "2 + 99999999999", 1);
    assert_eq!(next().await, Duration::ZERO);
    assert_eq!(engine.next_ready("other").await.unwrap(), None);
}

#[tokio::test]
async fn checks_of_a_job_that_is_put_off_go_with_it() {
    let database = database();
    let store = open(&database).await;
    let (work, checks) = (
        queue(&store, "work"),
        "SELECT count(*) FROM alkstore.group_checks",
    );
    let id = database.sql(
        "SELECT min(alkstore.enqueue('work', n, delay_s => 9999 + n, group_key => n % 2 || '', unique_key => n % 2 || '',
            on_conflict => 'replace')) FROM generate_series(1, 2) AS n",
    );
    for n in 0..20 {
        work.clone()
            .typed()
            .job(&n)
            .unique("1", alkstore::OnConflict::Replace)
            .group("1")
            .delay(Duration::from_secs(1000 + n))
            .send()
            .await
            .unwrap();
    }
    assert!(work.claim_one("w").await.unwrap().is_none());
    assert_eq!(database.sql(checks), "2");
    assert!(work.cancel(id.parse().unwrap()).await.unwrap());
    assert!(work.claim_one("w").await.unwrap().is_none());
    assert_eq!(database.sql(checks), "1");
}
