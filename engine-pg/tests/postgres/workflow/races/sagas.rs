//! Cancellations of a saga that overlap its pivot or a change to one of its children.
//!
//! Whichever commits first, the order must be either shipped or refunded, exactly once.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use alkstore::testing::Clock;
use alkstore::{CancelOutcome, DAY, HOUR, JobHandle, Store, Tx, TypedQueue};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::PgConnection;
use tokio::sync::Notify;

use super::Races;
use crate::stream::staged_sessions::{begin, run};
use crate::support::{eventually, open_with, poll_sql, queue, soon};
use Point::{AfterPivot, AfterRefundIsStored, BeforePivot, InPivot};

/// The row changes whose commit a test can pause, as an event and a condition.
type Change = (&'static str, &'static str);
const PIVOT_START: Change = ("INSERT ON alkstore.steps", "new.kind = 'pivot'");
const PIVOT_SUCCESS: Change = ("UPDATE ON alkstore.steps", "new.kind = 'pivot'");
const JOB_END: Change = ("DELETE ON alkstore.jobs", "true");
const REQUEUE: Change = ("DELETE ON alkstore.dead_jobs", "true");

/// An order's payload is its number of compensations and its number of children.
type Payload = (u32, usize);
const SIMPLE: Payload = (1, 0);

#[derive(Debug, PartialEq)]
struct Outcome {
    shipments: u32,
    refunds: u32,
}

const SHIPPED: Outcome = Outcome {
    shipments: 1,
    refunds: 0,
};
const REFUNDED: Outcome = Outcome {
    shipments: 0,
    refunds: 1,
};

/// Where the handler can stop until the test resumes it.
#[derive(Clone, Copy, PartialEq)]
enum Point {
    AfterRefundIsStored,
    BeforePivot,
    InPivot,
    AfterPivot,
}

/// The state that the handlers share with the test.
struct Shop {
    refunds: TypedQueue<Postgres, i64>,
    children: TypedQueue<Postgres, i64>,
    shipment_count: AtomicU32,
    refund_count: AtomicU32,
    stopped: Notify,
    resumed: Notify,
}

impl Shop {
    async fn pass(&self, point: Point, stops: &[Point]) {
        if stops.contains(&point) {
            self.stopped.notify_one();
            self.resumed.notified().await;
        }
    }
}

struct Saga {
    shop: Arc<Shop>,
    id: i64,
    races: Races,
}

impl Saga {
    async fn send(payload: Payload, (event, condition): Change) -> Self {
        let races = Races::pausing(event, condition).await;
        let orders = queue(&races.store, "orders").typed::<Payload>();
        let id = orders.job(&payload).send().await.unwrap();
        let shop = Arc::new(Shop {
            refunds: queue(&races.store, "refunds").typed(),
            children: queue(&races.store, "children").typed(),
            shipment_count: AtomicU32::new(0),
            refund_count: AtomicU32::new(0),
            stopped: Notify::new(),
            resumed: Notify::new(),
        });
        Self { shop, id, races }
    }

    /// Sends an order, and runs it until it waits for its children.
    async fn joining(children: usize, change: Change) -> Self {
        let saga = Self::send((1, children), change).await;
        saga.run_orders(&saga.races.store, &[]).await;
        saga
    }

    async fn run_orders(&self, store: &Store<Postgres>, stops: &'static [Point]) {
        let orders = queue(store, "orders").typed::<Payload>();
        let worker = store.worker("w", self.shop.clone());
        let worker = worker.handle(orders.slots(1), async move |mut run, payload: Payload| {
            let (refunds, children) = payload;
            let shop = run.state.clone();
            run.add_compensation("refund", shop.refunds.job(&1)).await?;
            shop.pass(AfterRefundIsStored, stops).await;
            if refunds == 2 {
                run.add_compensation("refund the fee", shop.refunds.job(&2))
                    .await?;
            }
            if children > 0 {
                let payloads = vec![0; children];
                run.join("children", shop.children.each(&payloads), DAY)
                    .await?;
            }
            shop.pass(BeforePivot, stops).await;
            let ship = async || {
                shop.shipment_count.fetch_add(1, Ordering::SeqCst);
                shop.pass(InPivot, stops).await;
                Ok(())
            };
            run.point_of_no_return("ship", ship).await?;
            shop.pass(AfterPivot, stops).await;
            Ok(())
        });
        worker.drain_now().await.unwrap();
    }

    /// Runs the handler, and starts `script` when it reaches the first of `stops`.
    async fn run_with(&self, stops: &'static [Point], script: impl Future<Output = ()>) {
        let script = async {
            self.stopped().await;
            script.await;
        };
        tokio::join!(self.run_orders(&self.races.store, stops), script);
    }

    async fn stopped(&self) {
        soon(self.shop.stopped.notified()).await;
    }

    fn resume(&self) {
        self.shop.resumed.notify_one();
    }

    async fn begin_tx(&self) -> Tx<Postgres> {
        self.races.sender.begin_tx().await.unwrap()
    }

    async fn request_cancel_tx(&self, tx: &mut Tx<Postgres>) {
        let workflow = queue(&self.races.sender, "orders").workflow(self.id);
        let outcome = soon(workflow.request_cancel_tx(tx)).await.unwrap();
        assert_eq!(outcome, CancelOutcome::Requested);
    }

    async fn request_cancel(&self) {
        let mut tx = self.begin_tx().await;
        self.request_cancel_tx(&mut tx).await;
        tx.commit().await.unwrap();
    }

    async fn delete_tx(&self, tx: &mut Tx<Postgres>) -> alkstore::Result<bool> {
        let orders = queue(&self.races.sender, "orders");
        orders.cancel_tx(tx, self.id).await
    }

    async fn delete(&self, in_tx: bool) -> bool {
        if !in_tx {
            let orders = queue(&self.races.sender, "orders");
            return orders.cancel(self.id).await.unwrap();
        }
        let mut tx = self.begin_tx().await;
        let was_deleted = self.delete_tx(&mut tx).await.unwrap();
        tx.commit().await.unwrap();
        was_deleted
    }

    /// Pauses the commits of this test's [`Change`] until the returned transaction ends.
    async fn pause_commits(&self) -> PgConnection {
        let mut pause = begin(&self.races.database.url(), "").await;
        run(&mut pause, "SELECT pg_advisory_xact_lock(1)").await;
        pause
    }

    async fn wait_for_session(&self, wait_events: &str) {
        let query = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event IN ({wait_events})"
        );
        poll_sql(&self.races.database, &query, |count| count != "0").await;
    }

    async fn wait_for_paused_commit(&self) {
        self.wait_for_session("'advisory'").await;
    }

    /// A worker that saves a step polls its job's lock instead of queueing for it.
    async fn wait_for_blocked_session(&self) {
        self.wait_for_session("'transactionid', 'tuple', 'PgSleep'")
            .await;
    }

    /// Pauses the commit of `first` until `second` is waiting for one of its row locks.
    async fn overlap<A, B>(
        &self,
        first: impl Future<Output = A>,
        second: impl Future<Output = B>,
    ) -> (A, B) {
        let mut pause = self.pause_commits().await;
        let second = async {
            self.wait_for_paused_commit().await;
            let release = async {
                self.wait_for_blocked_session().await;
                run(&mut pause, "COMMIT").await;
            };
            tokio::join!(second, release).0
        };
        tokio::join!(first, second)
    }

    async fn claim_child(&self) -> JobHandle<Postgres> {
        self.shop.children.claim_one("w").await.unwrap().unwrap()
    }

    async fn assert_refund_waits(&self) {
        let refund = self.shop.refunds.claim_one("w").await.unwrap();
        assert!(refund.is_none(), "the refund has started too early");
    }

    /// Unlike a drain, this doesn't sweep, which would repair a fan-in that has missed its check.
    async fn claim_refund(&self) -> JobHandle<Postgres> {
        let mut refund = None;
        eventually(async || {
            refund = self.shop.refunds.claim_one("w").await.unwrap();
            refund.is_some()
        })
        .await;
        self.shop.refund_count.fetch_add(1, Ordering::SeqCst);
        refund.unwrap()
    }

    async fn assert_refund_runs_now(&self) {
        assert!(self.claim_refund().await.ack().await.unwrap());
        self.assert_ends_as(REFUNDED).await;
    }

    /// Runs what is left after every lease and backoff has ended.
    async fn assert_ends_as(&self, expected: Outcome) {
        let (database, clock) = (&self.races.database, Clock::new());
        clock.advance(HOUR);
        let later = open_with(database, PostgresOptions::new().clock(&clock)).await;
        self.run_orders(&later, &[]).await;
        let refunds = queue(&later, "refunds").typed::<i64>();
        let worker = later.worker("w", self.shop.clone());
        let worker = worker.handle(refunds.slots(1), async |run, _| {
            run.state.refund_count.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        worker.drain_now().await.unwrap();
        let outcome = Outcome {
            shipments: self.shop.shipment_count.load(Ordering::SeqCst),
            refunds: self.shop.refund_count.load(Ordering::SeqCst),
        };
        assert_eq!(outcome, expected);
        let left = "SELECT count(*) FROM (
            SELECT FROM alkstore.jobs UNION ALL SELECT FROM alkstore.dead_jobs WHERE queue <> 'children'
        ) AS jobs";
        assert_eq!(database.sql(left), "0");
    }
}

#[tokio::test]
async fn a_request_that_commits_just_before_the_pivot_refunds() {
    let saga = Saga::send(SIMPLE, PIVOT_START).await;
    let script = async {
        saga.request_cancel().await;
        saga.resume();
    };
    saga.run_with(&[BeforePivot], script).await;
    saga.assert_refund_runs_now().await;
}

#[tokio::test]
async fn a_request_that_is_uncommitted_when_the_pivot_starts_is_ignored() {
    let saga = Saga::send(SIMPLE, PIVOT_START).await;
    let script = async {
        let mut tx = saga.begin_tx().await;
        saga.request_cancel_tx(&mut tx).await;
        saga.resume();
        saga.stopped().await;
        tx.commit().await.unwrap();
        saga.resume();
    };
    saga.run_with(&[BeforePivot, InPivot], script).await;
    saga.assert_ends_as(SHIPPED).await;
}

#[tokio::test]
async fn a_request_that_overtakes_the_commit_of_the_pivots_start_is_ignored() {
    let saga = Saga::send(SIMPLE, PIVOT_START).await;
    let script = async {
        let mut pause = saga.pause_commits().await;
        saga.resume();
        saga.wait_for_paused_commit().await;
        saga.request_cancel().await;
        run(&mut pause, "COMMIT").await;
    };
    saga.run_with(&[BeforePivot], script).await;
    saga.assert_ends_as(SHIPPED).await;
}

#[rstest]
#[tokio::test]
async fn a_pivot_that_waits_for_a_deletion_never_runs(#[values(false, true)] in_tx: bool) {
    let saga = Saga::send(SIMPLE, JOB_END).await;
    let script = async {
        let start = async { saga.resume() };
        assert!(saga.overlap(saga.delete(in_tx), start).await.0);
    };
    saga.run_with(&[BeforePivot], script).await;
    // The deleted workflow's lease is still valid.
    saga.assert_refund_waits().await;
    saga.assert_ends_as(REFUNDED).await;
}

#[rstest]
#[tokio::test]
async fn a_deletion_that_waits_for_the_pivots_start_is_refused(#[values(false, true)] in_tx: bool) {
    let saga = Saga::send(SIMPLE, PIVOT_START).await;
    let script = async {
        let start = async { saga.resume() };
        assert!(!saga.overlap(start, saga.delete(in_tx)).await.1);
        saga.stopped().await;
        saga.resume();
    };
    saga.run_with(&[BeforePivot, InPivot], script).await;
    saga.assert_ends_as(SHIPPED).await;
}

#[rstest]
#[tokio::test]
async fn a_deletion_that_waits_for_the_pivots_success_refunds_nothing(
    #[values(false, true)] in_tx: bool,
) {
    let saga = Saga::send(SIMPLE, PIVOT_SUCCESS).await;
    let script = async {
        let succeed = async { saga.resume() };
        assert!(saga.overlap(succeed, saga.delete(in_tx)).await.1);
        saga.resume();
    };
    saga.run_with(&[InPivot, AfterPivot], script).await;
    saga.assert_ends_as(SHIPPED).await;
}

/// A deletion that is refused still locks the job until its transaction ends.
#[tokio::test]
async fn a_pivot_whose_success_waits_for_a_refused_deletion_runs_once() {
    let saga = Saga::send(SIMPLE, PIVOT_SUCCESS).await;
    let script = async {
        let mut tx = saga.begin_tx().await;
        assert!(!saga.delete_tx(&mut tx).await.unwrap());
        saga.resume();
        saga.wait_for_blocked_session().await;
        tx.commit().await.unwrap();
    };
    saga.run_with(&[InPivot], script).await;
    saga.assert_ends_as(SHIPPED).await;
}

#[tokio::test]
async fn concurrent_deletions_refund_once() {
    let saga = Saga::joining(1, JOB_END).await;
    let deleted = saga.overlap(saga.delete(true), saga.delete(true)).await;
    assert_eq!(deleted, (true, false));
    saga.assert_refund_runs_now().await;
}

/// A second compensation doesn't change the job's header, but a snapshot from before it must not be
/// used for a rollback.
#[rstest]
#[tokio::test]
async fn a_deletion_with_an_outdated_snapshot_loses_no_compensation(
    #[values("REPEATABLE READ", "SERIALIZABLE")] level: &str,
) {
    let saga = Saga::send((2, 0), JOB_END).await;
    let script = async {
        let mut tx = saga.begin_tx().await;
        let snapshot = format!("SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1");
        run(tx.connection(), &snapshot).await;
        saga.resume();
        saga.stopped().await;
        match saga.delete_tx(&mut tx).await {
            Ok(was_deleted) => {
                assert!(was_deleted);
                tx.commit().await.unwrap();
            }
            Err(error) => {
                assert!(error.is_transient(), "{error:#}");
                tx.rollback().await.unwrap();
                assert!(saga.delete(true).await);
            }
        }
        saga.resume();
    };
    saga.run_with(&[AfterRefundIsStored, BeforePivot], script)
        .await;
    let both_refunded = Outcome {
        shipments: 0,
        refunds: 2,
    };
    saga.assert_ends_as(both_refunded).await;
}

#[derive(Clone, Copy, PartialEq)]
enum Child {
    Only,
    WithSibling,
    /// It has left the join by dying, and is running again.
    Requeued,
}

#[rstest]
#[tokio::test]
async fn a_refund_follows_a_child_that_ends_during_the_rollback(
    #[values(Child::Only, Child::WithSibling, Child::Requeued)] kind: Child,
    #[values(false, true)] dies: bool,
    #[values(false, true)] is_rollback_first: bool,
) {
    let has_sibling = kind == Child::WithSibling;
    let saga = Saga::joining(1 + usize::from(has_sibling), JOB_END).await;
    let mut child = saga.claim_child().await;
    let sibling = saga.shop.children.claim_one("w").await.unwrap();
    assert_eq!(sibling.is_some(), has_sibling);
    if kind == Child::Requeued {
        let id = child.id;
        assert!(child.fail(None).await.unwrap());
        saga.shop.children.requeue(id).await.unwrap().unwrap();
        child = saga.claim_child().await;
    }

    let end = async move {
        match dies {
            true => child.fail(None).await.unwrap(),
            false => child.ack().await.unwrap(),
        }
    };
    let applied = match is_rollback_first {
        true => saga.overlap(saga.delete(false), end).await,
        false => saga.overlap(end, saga.delete(false)).await,
    };
    assert_eq!(applied, (true, true));
    if let Some(sibling) = sibling {
        saga.assert_refund_waits().await;
        assert!(sibling.ack().await.unwrap());
    }
    saga.assert_refund_runs_now().await;
}

/// The ack's snapshot predates the fan-in that the rollback moves the child to.
#[tokio::test]
async fn a_child_whose_ack_waits_for_the_rollback_is_counted() {
    let saga = Saga::joining(1, JOB_END).await;
    let child = saga.claim_child().await;
    let (was_deleted, was_acked) = saga.overlap(saga.delete(false), child.ack()).await;
    assert!(was_deleted && was_acked.unwrap());
    let refund = saga.claim_refund().await;
    let fan_in = saga.races.store.fan_in(refund.id).await.unwrap().unwrap();
    assert_eq!((fan_in.members, fan_in.done), (1, 1));
}

#[rstest]
#[tokio::test]
async fn a_child_that_is_requeued_during_the_rollback_never_runs(
    #[values(false, true)] is_rollback_first: bool,
) {
    let saga = Saga::joining(1, if is_rollback_first { JOB_END } else { REQUEUE }).await;
    let children = &saga.shop.children;
    let child = saga.claim_child().await;
    let id = child.id;
    assert!(child.fail(None).await.unwrap());

    let requeue = async { children.requeue(id).await.unwrap().is_some() };
    let applied = match is_rollback_first {
        true => saga.overlap(saga.delete(false), requeue).await,
        false => saga.overlap(requeue, saga.delete(false)).await,
    };
    assert_eq!(applied, (true, true));
    assert!(children.claim_one("w").await.unwrap().is_none());
    saga.assert_refund_runs_now().await;
}

/// The child is still live when the rollback looks for dead children, and dead when it looks for
/// live ones. Its request stays invisible until the rollback commits.
#[tokio::test]
async fn a_refund_never_overtakes_a_child_that_dies_and_is_requeued_during_the_rollback() {
    let saga = Saga::joining(1, JOB_END).await;
    let children = &saga.shop.children;
    let child = saga.claim_child().await;
    let id = child.id;
    let mut tx = saga.begin_tx().await;
    let (has_died, was_deleted) = saga
        .overlap(child.fail(None), saga.delete_tx(&mut tx))
        .await;
    assert!(has_died.unwrap() && was_deleted.unwrap());

    let mut rerun = pin!(async {
        children.requeue(id).await.unwrap().unwrap();
        children.claim_one("w").await.unwrap()
    });
    let before_commit = tokio::select! {
        claimed = &mut rerun => Some(claimed),
        () = saga.wait_for_blocked_session() => None,
    };
    tx.commit().await.unwrap();
    let running = match before_commit {
        Some(claimed) => claimed,
        None => soon(rerun).await,
    };
    if let Some(child) = running {
        saga.assert_refund_waits().await;
        assert!(child.ack().await.unwrap());
    }
    saga.assert_refund_runs_now().await;
}
