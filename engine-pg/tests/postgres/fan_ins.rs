//! Fan-ins: the schema's version, their checks, and an earlier release.

use alkstore::{SentFanIn, Store};
use alkstore_postgres::Postgres;

use crate::support::{database, open, queue, soon};

async fn send(store: &Store<Postgres>, members: usize) -> SentFanIn {
    let (rows, sums) = (queue(store, "rows").typed(), queue(store, "sums").typed());
    rows.each(&vec![0; members])
        .then(sums.job(&0))
        .send()
        .await
        .unwrap()
}

#[tokio::test]
async fn the_first_fan_in_raises_the_version_and_holds_up_no_other() {
    let database = database();
    let store = open(&database).await;
    let (rows, mut tx) = (
        queue(&store, "rows").typed(),
        store.begin_tx().await.unwrap(),
    );
    rows.each(&[0])
        .then(rows.job(&0))
        .send_tx(&mut tx)
        .await
        .unwrap();
    let version = || database.sql("SELECT version FROM alkstore.schema_version");
    assert_eq!(version(), "4");
    soon(send(&store, 1)).await;
    assert_eq!(version(), "20");
    tx.commit().await.unwrap();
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
async fn a_sweep_finds_the_ends_by_an_earlier_release() {
    let database = database();
    let store = open(&database).await;
    let (sent, sums) = (send(&store, 2).await, queue(&store, "sums"));
    for end in ["member_of", "fan_in"] {
        database.sql(&format!(
            "DELETE FROM alkstore.jobs WHERE {end} IS NOT NULL"
        ));
        sums.sweep_expired().await.unwrap();
        let claimed = sums.claim_one("w").await.unwrap().map(|job| job.id);
        assert_eq!(claimed, (end == "member_of").then_some(sent.id));
    }
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.fan_ins"), "0");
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
