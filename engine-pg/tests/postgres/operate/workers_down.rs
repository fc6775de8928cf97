//! Statistics and lists while no worker claims, so that nothing processes a queue's checks.

use alkstore::testing::Clock;
use alkstore::{DAY, HOUR, JobState, MINUTE, Store};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{database, open_with, queue};

/// Returns a queue's ready, delayed and waiting counts, and `oldest_ready_s`.
async fn stats(store: &Store<Postgres>, name: &str) -> ([u64; 3], Option<i64>) {
    let queues = store.stats().await.unwrap().queues;
    let queue = queues.iter().find(|queue| queue.name == name).unwrap();
    let counts = [queue.ready, queue.delayed, queue.waiting];
    (counts.map(|count| count.at_least), queue.oldest_ready_s)
}

#[tokio::test]
async fn a_workflow_counts_as_ready_once_its_wait_is_over() {
    let database = database();
    let clock = Clock::stopped();
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let flows = queue(&store, "flows").typed::<i64>();
    let children = queue(&store, "children").typed::<i64>();
    let worker = store.worker("w", children.clone());
    let worker = worker.handle(flows.slots(1), async |mut run, _| {
        let children = run.state.clone();
        run.signal::<i64>("paid", HOUR).await?;
        run.join("children", children.each(&[0]), HOUR).await?;
        Ok(())
    });
    for job in [
        flows.job(&0),
        flows.job(&0).expires(DAY),
        flows.job(&0).group("a"),
    ] {
        let id = job.send().await.unwrap();
        worker.drain_now().await.unwrap();
        flows
            .workflow(id)
            .signal_untyped("another", &0)
            .await
            .unwrap();
        clock.advance(MINUTE);
        assert_eq!(stats(&store, "flows").await, ([0, 1, 0], None));
        for _ in 0..2 {
            flows.workflow(id).signal_untyped("paid", &0).await.unwrap();
            clock.advance(5 * MINUTE);
        }
        assert_eq!(stats(&store, "flows").await, ([1, 0, 0], Some(600)));

        worker.drain_now().await.unwrap();
        flows
            .workflow(id)
            .signal_untyped("another", &0)
            .await
            .unwrap();
        clock.advance(MINUTE);
        assert_eq!(stats(&store, "flows").await, ([0, 1, 0], None));
        let child = children.claim_one("w").await.unwrap().unwrap();
        child.ack().await.unwrap();
        clock.advance(MINUTE);
        assert_eq!(stats(&store, "flows").await, ([1, 0, 0], Some(60)));
        // It still counts once after the wait has timed out too.
        clock.advance(HOUR);
        assert_eq!(stats(&store, "flows").await, ([1, 0, 0], Some(3660)));
        assert_eq!(worker.drain_now().await.unwrap().done, 1);
    }
}

#[tokio::test]
async fn a_follow_up_is_pending_once_its_members_have_finished() {
    let database = database();
    let clock = Clock::stopped();
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let rows = queue(&store, "rows").typed::<i64>();
    let sums = queue(&store, "sums").typed::<i64>();
    let due = rows.each(&[0]).then(sums.job(&0)).send().await.unwrap().id;
    let waiting = rows.each(&[0]).then(sums.job(&0)).send().await.unwrap().id;
    sums.workflow(waiting)
        .signal_untyped("early", &0)
        .await
        .unwrap();
    clock.advance(MINUTE);
    assert_eq!(stats(&store, "sums").await, ([0, 0, 2], None));

    let member = rows.claim_one("w").await.unwrap().unwrap();
    member.ack().await.unwrap();
    clock.advance(10 * MINUTE);
    assert_eq!(stats(&store, "sums").await, ([1, 0, 1], Some(600)));
    for (id, state) in [(due, JobState::Pending), (waiting, JobState::Waiting)] {
        let job = sums.get_job(id).await.unwrap().unwrap();
        assert_eq!(job.state, state);
        assert_eq!(sums.jobs(state, None, 10).await.unwrap().jobs, [job]);
    }
}
