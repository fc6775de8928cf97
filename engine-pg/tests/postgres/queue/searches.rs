//! Searches, limits and counts that ordinary use rarely reaches.

use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::{Operate as _, Queues as _};
use alkstore::testing::Clock;
use alkstore::{DAY, MINUTE, Policy, SECOND};
use alkstore_postgres::PostgresOptions;
use rstest::rstest;

use crate::support::{database, enqueue, eventually, hold_old_snapshot, open, open_with, queue};

/// Each round adds expired jobs that make more searches give up. The time is 9000.
#[rstest]
#[case::ready("run_at")]
#[case::delayed("run_at - 1")]
#[tokio::test]
async fn every_search_for_expiring_jobs_agrees_with_a_plain_query(#[case] created_at: &str) {
    let database = database();
    open(&database).await.close().await;
    let insert = |rows: &str| {
        database.sql(&format!(
            "INSERT INTO alkstore.jobs (queue, priority, run_at, expires_at, last_error, claim_expires_at,
                created_at, max_attempts, visibility_timeout_s, backoff_base_s, payload)
            SELECT *, {created_at}, 3, 60, 1, '0' FROM ({rows}) AS given (queue, priority, run_at)"
        ))
    };
    insert(
        "SELECT * FROM unnest(ARRAY['work', 'other']) AS queue, generate_series(0, 1) AS priority,
            generate_series(8999, 9001) AS run_at, unnest(ARRAY[9000, 9001, 9002, NULL]) AS expires_at,
            unnest(ARRAY[NULL, 'busy']) AS last_error, unnest(ARRAY[NULL, 9999]) AS lease",
    );
    for (expired, lifetimes) in [(0, 1), (300, 1), (30, 30), (4000, 300)] {
        insert(&format!(
            "SELECT 'work', 9, 0, 1 + n % {lifetimes}, NULL, NULL::bigint FROM generate_series(1, {expired}) AS n"
        ));
        for most in [3, 99] {
            let first = |jobs: &str| {
                database.sql(&format!(
                    "SELECT id FROM {jobs} ORDER BY priority DESC, run_at, id LIMIT {most}"
                ))
            };
            assert_eq!(
                first(&format!("alkstore.expiring_candidates(9000, 'work', {most}) AS found (priority, run_at, id)")),
                first("alkstore.jobs WHERE queue = 'work' AND claim_expires_at IS NULL AND expires_at > 9000
                    AND (run_at <= 9000 OR run_at <= created_at AND last_error IS NULL)"),
                "{most} jobs after {expired} more have expired"
            );
        }
    }
}

#[rstest]
#[case::plain(Policy::default())]
#[case::gated(Policy::default().limit(9))]
#[tokio::test]
async fn with_watermarks_only_claimable_jobs_end_a_workers_sleep(#[case] policy: Policy) {
    // Watermarks are only used once the clock's offset is zero.
    let (database, clock) = (database(), Clock::from_offset(Arc::new((-60).into())));
    let store = open_with(
        &database,
        PostgresOptions::new().clock(&clock).low_thresholds(),
    )
    .await;
    let _snapshot = hold_old_snapshot(&database).await;
    let [work, other] = ["work", "other"].map(|name| queue(&store, name).typed::<i64>());
    work.set_policy(policy).await.unwrap();
    for queue in [&work, &other] {
        for delay in [Duration::ZERO, SECOND] {
            queue.job(&0).delay(delay).send().await.unwrap();
            queue
                .job(&0)
                .delay(delay)
                .expires(DAY)
                .send()
                .await
                .unwrap();
        }
    }
    clock.advance(MINUTE);
    assert_eq!(work.claim_batch("w", 9).await.unwrap().len(), 4);
    // With watermarks, a worker sleeps for a second at most. Without them, it sleeps until the leases end.
    eventually(async || {
        enqueue(&work, 0).await;
        assert!(
            work.claim_one("w")
                .await
                .unwrap()
                .unwrap()
                .ack()
                .await
                .unwrap()
        );
        let sleep = store.engine().next_ready("work").await.unwrap().unwrap();
        assert!(sleep >= SECOND, "nothing is ready in {sleep:?}");
        sleep == SECOND
    })
    .await;
}

#[tokio::test]
async fn a_page_of_signals_ends_at_four_mebibytes() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    let job = work
        .get_job(enqueue(&work, 0).await)
        .await
        .unwrap()
        .unwrap();
    database.sql(
        "INSERT INTO alkstore.signals
        SELECT id, generate_series(1, 5), 0, queue, 'paid', repeat('1', 1 << 20)::bytea FROM alkstore.jobs",
    );
    assert_eq!(store.signals(&job).await.unwrap().len(), 4);
}

/// A gated claim for two jobs gives up after 16,384 candidates.
#[tokio::test]
async fn urgent_delayed_jobs_do_not_hide_a_group() {
    let database = database();
    let work = queue(&open(&database).await, "work").typed::<i64>();
    work.set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    work.job(&0).group("a").send().await.unwrap();
    database.sql(
        "INSERT INTO alkstore.jobs (queue, priority, run_at, created_at, max_attempts, visibility_timeout_s, backoff_base_s, payload)
        SELECT 'work', 9, 1e12, 0, 3, 60, 1, '0' FROM generate_series(1, 17000)",
    );
    assert_eq!(work.claim_batch("w", 2).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_worker_does_not_poll_quickly_while_the_limit_is_reached() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    work.set_policy(Policy::default().limit(2)).await.unwrap();
    work.each(&[0; 3]).send().await.unwrap();
    for is_full in [false, true] {
        work.claim_one("w").await.unwrap().unwrap();
        let sleep = store.engine().next_ready("work").await.unwrap();
        assert_eq!(sleep >= Some(SECOND), is_full, "{sleep:?}");
    }
}

#[tokio::test]
async fn only_staged_events_that_readers_have_passed_count_as_stranded() {
    let database = database();
    let store = open(&database).await;
    store.stream("s").unwrap().publish(&0).await.unwrap();
    database.sql("SELECT alkstore.append('s', '0')");
    for (distance, stranded) in [(1, None), (0, Some(&1))] {
        database.sql(&format!("UPDATE alkstore.streams SET staged_after = (SELECT id - {distance} FROM alkstore.staged_events)"));
        assert_eq!(
            store.engine().facts().await.unwrap().get("stranded_events"),
            stranded
        );
    }
}

#[tokio::test]
async fn with_watermarks_a_claim_spans_priorities() {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().low_thresholds()).await;
    let _snapshot = hold_old_snapshot(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    for round in 0..30 {
        let mut sent = Vec::new();
        for priority in [2, 1, 0] {
            sent.extend(work.each(&[0; 2]).priority(priority).send().await.unwrap());
        }
        let mut claims = work.claim_batch("w", 1).await.unwrap();
        claims.extend(work.claim_batch("w", 5).await.unwrap());
        assert_eq!(
            Vec::from_iter(claims.iter().map(|job| job.id)),
            sent,
            "round {round}"
        );
    }
}
