//! Loom tests for concurrent calls. In every interleaving, each call must run once and be woken.
//! Timers never fire here, so the periodic lane check can't hide a lost wake-up.
//!
//! `RUSTFLAGS='--cfg alkstore_loom' cargo test -p alkstore --lib --target-dir target/loom
//! interleavings`

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use futures::future::poll_immediate;
use rstest::rstest;

use super::host::{Mutex, on_thread, set_step};
use super::{Lanes, batched, write_alone};
use crate::engine::{
    Backend, Batch, BatchError, Batches, Batching, ClaimId, ClaimRequest, Job, TopicSet,
    Transaction, Write, Written,
};
use crate::error::{Error, Result};

/// Properties of the test engine.
#[derive(Debug, Clone, Copy)]
struct Plan {
    inline: bool,
    stale: bool,
    refuses: bool,
    shares_flushes: bool,
    timeout: Duration,
}

impl Plan {
    /// Whether each batch, or its flush, takes a thread.
    fn has_own_threads(self) -> bool {
        !self.inline || self.shares_flushes
    }
}

const INLINE: Plan = Plan {
    inline: true,
    stale: false,
    refuses: false,
    shares_flushes: false,
    timeout: Duration::MAX,
};
const SHARED_FLUSHES: Plan = Plan {
    shares_flushes: true,
    ..INLINE
};
const ON_TASKS: Plan = Plan {
    inline: false,
    ..INLINE
};

/// An engine that records claims and their releases.
#[derive(Debug, Clone)]
struct Claims(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    plan: Plan,
    lanes: Arc<Lanes>,
    made: Mutex<Vec<i64>>,
    flushed: Mutex<Vec<i64>>,
    released: Mutex<Vec<i64>>,
}

impl Claims {
    fn new(plan: Plan) -> Self {
        Self(Arc::new(Inner {
            plan,
            lanes: Arc::default(),
            made: Mutex::default(),
            flushed: Mutex::default(),
            released: Mutex::default(),
        }))
    }

    /// Claims the job with this number in a call of its own.
    async fn claim(&self, number: i64) -> Result<()> {
        let request = ClaimRequest {
            queue: "queue",
            worker: "worker",
            limit: number,
        };
        let lanes = &self.0.lanes;
        let alone = async {
            if self.shares_flushes() {
                return write_alone(lanes, self, &[Write::Claim(request.into())]).await;
            }
            // The engine works on it.
            tokio::task::yield_now().await;
            Ok([self.make(number)].into_iter().collect())
        };
        let written = batched(lanes, self, &[request.into()], Write::Claim, alone, |all| {
            all
        })
        .await?;
        let [Written::Claimed(jobs)] = &written[..] else {
            panic!("one result for one call: {written:?}")
        };
        assert_eq!((jobs.len(), jobs[0].id), (1, number), "its own result");
        assert!(!self.shares_flushes() || self.0.flushed.lock().unwrap().contains(&number));
        Ok(())
    }

    fn start(&self, number: i64) -> loom::thread::JoinHandle<Result<()>> {
        let claims = self.clone();
        on_thread(async move { Box::pin(claims.claim(number)).await })
    }

    fn make(&self, number: i64) -> Written {
        self.0.made.lock().unwrap().push(number);
        Written::Claimed(vec![Job::new(number, "queue", Vec::new())])
    }

    /// Returns the number of claims of a job, and of their releases.
    fn count(&self, number: i64) -> (usize, usize) {
        let count = |list: &Mutex<Vec<i64>>| {
            let list = list.lock().unwrap();
            list.iter().filter(|other| **other == number).count()
        };
        (count(&self.0.made), count(&self.0.released))
    }
}

/// Runs `body` in all interleavings with few preemptions.
fn explore(plan: Plan, body: impl Fn(Claims) + Sync + Send + 'static) {
    set_step(Duration::from_millis(if plan.stale { 500 } else { 0 }));
    let mut builder = loom::model::Builder::new();
    // A batch on a task needs one more thread: two preemptions would take minutes.
    builder.preemption_bound = Some(if plan.has_own_threads() { 1 } else { 2 });
    builder.check(move || body(Claims::new(plan)));
}

#[rstest]
#[case::inline(INLINE)]
#[case::inline_with_a_holder_that_seems_dead(Plan { stale: true, ..INLINE })]
#[case::inline_refused(Plan { refuses: true, ..INLINE })]
#[case::on_tasks(ON_TASKS)]
#[case::on_tasks_with_a_holder_that_seems_dead(Plan { stale: true, ..ON_TASKS })]
#[case::on_tasks_refused(Plan { refuses: true, ..ON_TASKS })]
#[case::shared_flushes(SHARED_FLUSHES)]
#[case::shared_flushes_with_a_holder_that_seems_dead(Plan { stale: true, ..SHARED_FLUSHES })]
#[case::shared_flushes_refused(Plan { refuses: true, ..SHARED_FLUSHES })]
fn each_call_runs_once(#[case] plan: Plan) {
    explore(plan, |claims| {
        // Each batch on a task takes one of the five threads that loom has.
        let calls = 0..if claims.0.plan.has_own_threads() {
            2
        } else {
            3
        };
        let threads: Vec<_> = calls.clone().map(|number| claims.start(number)).collect();
        for thread in threads {
            thread.join().unwrap().unwrap();
        }
        for number in calls {
            assert_eq!(claims.count(number), (1, 0));
        }
    });
}

#[rstest]
#[case::inline(INLINE)]
#[case::on_tasks(ON_TASKS)]
#[case::shared_flushes(SHARED_FLUSHES)]
fn a_dropped_call_blocks_no_other_and_releases_its_job(#[case] plan: Plan) {
    explore(plan, |claims| {
        let dropped = {
            let claims = claims.clone();
            on_thread(async move { poll_immediate(Box::pin(claims.claim(1))).await })
        };
        claims.start(0).join().unwrap().unwrap();
        let heard = dropped.join().unwrap().is_some();
        assert_eq!(claims.count(0), (1, 0));
        if claims.0.plan.inline {
            let (made, released) = claims.count(1);
            assert_eq!(made - released, usize::from(heard));
        }
    });
}

#[rstest]
#[case::inline(INLINE)]
#[case::on_tasks(ON_TASKS)]
#[case::shared_flushes(SHARED_FLUSHES)]
fn closing_ends_all_calls(#[case] plan: Plan) {
    explore(plan, |claims| {
        let other = claims.start(1);
        let (closed, is_closed) = futures::channel::oneshot::channel();
        let own = {
            let claims = claims.clone();
            on_thread(async move {
                let own = Box::pin(claims.claim(0)).await;
                is_closed.await.unwrap();
                Box::pin(claims.claim(2)).await.unwrap_err();
                own
            })
        };
        claims.0.lanes.close();
        closed.send(()).unwrap();
        let own = own.join().unwrap();
        let other = other.join().unwrap();
        for (number, result) in [(0, own), (1, other)] {
            assert_eq!(claims.count(number), (usize::from(result.is_ok()), 0));
        }
    });
}

#[test]
fn each_late_call_runs_once_or_times_out() {
    let plan = Plan {
        timeout: Duration::from_millis(1200),
        stale: true,
        ..INLINE
    };
    explore(plan, |claims| {
        let threads = [0, 1, 2].map(|number| (number, claims.start(number)));
        let results = threads.map(|(number, thread)| (number, thread.join().unwrap()));
        for (number, result) in results {
            assert_eq!(claims.count(number), (usize::from(result.is_ok()), 0));
        }
    });
}

impl Batches for Claims {
    fn batching(&self) -> Batching {
        Batching {
            inline: self.0.plan.inline,
            timeout: self.0.plan.timeout,
        }
    }

    fn lane(&self, _: &Write<'_>) -> u64 {
        0
    }

    fn timeout_error(&self, _: &Write<'_>) -> Error {
        Error::transient("claiming timed out", "the lane was busy")
    }

    fn shares_flushes(&self) -> bool {
        self.0.plan.shares_flushes
    }

    async fn write_batch(&self, mut batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        let writes = batch.select(&|_, _| true);
        if !self.0.plan.inline {
            tokio::task::yield_now().await;
        }
        if self.0.plan.refuses && writes.len() > 1 {
            let error = Error::database("refused", "there are two");
            return Err(BatchError::Refused(error));
        }
        let numbers = writes.iter().filter_map(|write| match write {
            Write::Claim(claim) => Some(claim.request.limit),
            _ => None,
        });
        let numbers = Vec::from_iter(numbers);
        let written = numbers.iter().map(|number| self.make(*number)).collect();
        if self.shares_flushes() && !numbers.is_empty() {
            let (calls, claims) = (batch.await_flush(), self.clone());
            on_thread(async move {
                claims.0.flushed.lock().unwrap().extend(numbers);
                calls.finish(&Ok(()));
            });
        }
        Ok(written)
    }

    async fn release_claims(&self, claims: &[ClaimId<'_>]) -> Result<()> {
        let ids = claims.iter().map(|claim| claim.id);
        self.0.released.lock().unwrap().extend(ids);
        Ok(())
    }
}

/// The test engine has no transactions.
#[derive(Debug)]
struct NoTx;

impl Transaction for NoTx {
    type Conn = ();

    fn conn(&mut self) -> &mut () {
        unreachable!("there are none")
    }

    async fn commit(self, _: TopicSet) -> Result<()> {
        Ok(())
    }

    async fn rollback(self) -> Result<()> {
        Ok(())
    }
}

impl Backend for Claims {
    type Conn = ();
    type Tx = NoTx;

    async fn begin(&self) -> Result<NoTx> {
        Ok(NoTx)
    }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut ()> {
        connection.downcast_mut()
    }

    fn upcast(connection: &mut ()) -> &mut (dyn Any + Send) {
        connection
    }

    fn reread_interval(&self) -> Duration {
        Duration::MAX
    }

    async fn close(&self) {}
}
