//! Claims that commit, but whose reply is lost with the connection.

use alkstore::engine::{BoundedClaim, ClaimRequest, Queues as _};
use alkstore::{StopToken, Store};
use alkstore_contract_tests::postgres_server::{Database, Proxy};
use alkstore_postgres::{Postgres, PostgresOptions};
use tokio::sync::mpsc::unbounded_channel;

use crate::support::{database, queue, soon};

/// The payloads of the jobs that a claim's first and second statement return.
const FIRST: &str = "first statement";
const SECOND: &str = "second statement";

/// Opens a store through a proxy, and enqueues three jobs for each statement of a claim. The first
/// statement only takes jobs of the highest priority.
async fn store_with_jobs(database: &Database<'_>) -> (Store<Postgres>, Proxy) {
    let proxy = Proxy::to(database.server().address());
    let url = format!(
        "postgres://postgres@127.0.0.1:{}/{}",
        proxy.port(),
        database.name()
    );
    let store = Store::new(PostgresOptions::new().open(&url).await.unwrap());
    let queue = queue(&store, "work").typed::<String>();
    for (payload, priority) in [(FIRST, 1), (SECOND, 0)] {
        let payloads = vec![payload.to_owned(); 3];
        queue
            .each(&payloads)
            .priority(priority)
            .max_attempts(1)
            .send()
            .await
            .unwrap();
    }
    (store, proxy)
}

/// Asserts that each job runs once, as attempt 1, long before its five-minute lease expires.
async fn assert_worker_recovers(lost_payload: &str) {
    let database = database();
    let (store, proxy) = store_with_jobs(&database).await;
    proxy.lose_answer(lost_payload.as_bytes());
    let (sender, mut attempts) = unbounded_channel();
    let slots = queue(&store, "work").typed::<String>().slots(8);
    let worker = store.worker("w", sender).handle(slots, async |attempt, _| {
        Ok(attempt.state.send(attempt.attempts)?)
    });
    let stop = StopToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    for _ in 0..6 {
        assert_eq!(soon(attempts.recv()).await, Some(1));
    }
    stop.cancel();
    assert_eq!(soon(running).await.unwrap().unwrap().done, 6);
    assert!(attempts.is_empty(), "a job ran twice");
    assert_eq!(proxy.lost_answers(), 1);
}

#[tokio::test]
async fn a_worker_recovers_the_jobs_of_a_lost_reply() {
    assert_worker_recovers(FIRST).await;
}

#[tokio::test]
async fn a_worker_recovers_the_jobs_of_a_lost_second_reply() {
    assert_worker_recovers(SECOND).await;
}

fn claim(limit: i64, can_recover: bool) -> BoundedClaim<'static> {
    let mut claim = BoundedClaim::from(ClaimRequest {
        queue: "work",
        worker: "w",
        limit,
    });
    claim.can_recover = can_recover;
    claim
}

/// A caller that cannot recover gets its jobs from the first statement instead of the error.
#[tokio::test]
async fn a_lost_second_reply_is_an_error_only_if_all_callers_can_recover() {
    for (claims, expected) in [
        (vec![claim(8, true)], None),
        (vec![claim(8, false)], Some(vec![3])),
        (vec![claim(1, true), claim(8, true)], None),
        (vec![claim(1, false), claim(8, true)], Some(vec![1, 2])),
    ] {
        let database = database();
        let (store, proxy) = store_with_jobs(&database).await;
        proxy.lose_answer(SECOND.as_bytes());
        let claimed = store.engine().claim_bounded(&claims).await;
        let counts = claimed.map(|jobs| Vec::from_iter(jobs.iter().map(Vec::len)));
        assert_eq!(counts.ok(), expected, "{claims:?}");
        assert_eq!(proxy.lost_answers(), 1);
    }
}

/// The server has rolled the second statement back, so there is nothing to recover.
#[tokio::test]
async fn a_rejected_second_statement_returns_the_jobs_of_the_first() {
    let database = database();
    let (store, _proxy) = store_with_jobs(&database).await;
    database.sql("ALTER TABLE alkstore.jobs ADD CHECK (priority = 1 OR attempts = 0)");
    let claimed = store.engine().claim_bounded(&[claim(8, true)]).await;
    assert_eq!(claimed.unwrap()[0].len(), 3);
}
