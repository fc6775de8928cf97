//! Fan-ins' checks, and their cleanup.

use alkstore::{HOUR, Policy, SentFanIn, Store};
use alkstore_postgres::Postgres;
use sqlx::Executor as _;

use crate::support::{database, open, queue};

async fn send(store: &Store<Postgres>, members: usize) -> SentFanIn {
    let (rows, sums) = (queue(store, "rows").typed(), queue(store, "sums").typed());
    rows.each(&vec![0; members])
        .then(sums.job(&0))
        .send()
        .await
        .unwrap()
}

/// So the other ends send no `NOTIFY`, for which their commits would take turns.
#[tokio::test]
async fn only_the_last_end_leaves_a_check() {
    let database = database();
    let store = open(&database).await;
    send(&store, 20).await;
    let jobs = queue(&store, "rows").claim_batch("w", 20).await.unwrap();
    for (left, job) in (0..20).rev().zip(jobs) {
        assert!(job.ack().await.unwrap());
        let checks = database.sql("SELECT count(*) FROM alkstore.group_checks");
        assert_eq!(checks, if left == 0 { "1" } else { "0" }, "{left} left");
    }
}

#[tokio::test]
async fn a_sweep_finds_members_that_were_deleted_with_plain_sql() {
    let database = database();
    let store = open(&database).await;
    let (sent, sums) = (send(&store, 2).await, queue(&store, "sums"));
    database.sql("DELETE FROM alkstore.jobs WHERE member_of IS NOT NULL");
    sums.sweep_expired().await.unwrap();
    assert_eq!(sums.claim_one("w").await.unwrap().unwrap().id, sent.id);
}

#[tokio::test]
async fn claims_delete_a_large_fan_in_in_steps() {
    let database = database();
    let store = open(&database).await;
    let sent = send(&store, 2500).await;
    assert!(store.cancel_fan_in(sent.id).await.unwrap());
    for left in ["1500", "500", "0"] {
        assert!(
            queue(&store, "sums")
                .claim_one("w")
                .await
                .unwrap()
                .is_none()
        );
        assert_eq!(
            database.sql("SELECT count(*) FROM alkstore.ended_members"),
            left
        );
    }
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.fan_ins"), "0");
}

/// One claim works off 1024 checks.
#[tokio::test]
async fn no_job_passes_one_of_many_requeued_follow_ups() {
    let database = database();
    let store = open(&database).await;
    let (sums, groups) = (queue(&store, "sums").typed(), Vec::from_iter(0..1100));
    sums.set_policy(Policy::default().group_limit(1).hold_on_dead())
        .await
        .unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    for group in groups.iter().map(i64::to_string) {
        sums.each(&[])
            .then(sums.job(&-1).group(&group).expires(HOUR))
            .send_tx(&mut tx)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    database.sql("UPDATE alkstore.jobs SET created_at = created_at - 9999, run_at = run_at - 9999, expires_at = expires_at - 9999");
    assert_eq!(sums.sweep_expired().await.unwrap().expired, 1100);
    sums.each(&groups)
        .group_by(i64::to_string)
        .send()
        .await
        .unwrap();
    assert_eq!(
        sums.requeue_where(|_| true, 1100).await.unwrap().changed,
        1100
    );
    let mut claimed = Vec::new();
    for _ in 0..4 {
        claimed.extend(sums.claim_batch("w", 1100).await.unwrap());
    }
    assert_eq!(
        claimed.iter().filter(|job| job.fan_in.is_some()).count(),
        1100
    );
}

#[tokio::test]
async fn many_held_follow_ups_stop_no_group() {
    let database = database();
    let store = open(&database).await;
    let (rows, sums) = (queue(&store, "rows").typed(), queue(&store, "sums").typed());
    let mut tx = store.begin_tx().await.unwrap();
    for _ in 0..1030 {
        rows.each(&[0])
            .then(sums.job(&0))
            .send_tx(&mut tx)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.connection()
        .execute("SELECT FROM alkstore.jobs WHERE queue = 'sums' FOR UPDATE")
        .await
        .unwrap();
    rows.ack_batch(&rows.claim_batch("w", 1030).await.unwrap())
        .await
        .unwrap();
    let other = sums.job(&1).group("other").send().await.unwrap();
    let first = sums.claim_one("w").await.unwrap();
    assert_eq!(
        first
            .or(sums.claim_one("w").await.unwrap())
            .map(|job| job.id),
        Some(other)
    );
}
