//! `Failure::retry_after`.

use alkstore::testing::Clock;
use alkstore::worker::{Failure, StepRetry};
use alkstore::{DAY, HOUR, MINUTE, SECOND};

use super::*;

const THROTTLED: &str = "429 Too Many Requests";

/// A provider that counts its calls, and always asks for an hour's delay.
#[derive(Clone, Default)]
struct Provider(Arc<AtomicUsize>);

impl Provider {
    fn call(&self) -> Result<(), Failure> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Err(Failure::retry_after(HOUR, THROTTLED))
    }

    /// Asserts that the worker makes this many calls now, and as many again only after the hour.
    async fn assert_hourly<E: Engine>(
        &self,
        calls: usize,
        worker: &Worker<E, Self>,
        clock: &Clock,
    ) {
        for time in [59 * MINUTE, 2 * MINUTE] {
            worker.drain_for(clock, time).await.unwrap();
            assert_eq!(self.0.swap(0, Ordering::SeqCst), calls, "in {time:?}");
        }
    }
}

// Guarantees: K21
pub(super) async fn a_short_retry_after_does_not_shorten_retry_for<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::default().retry_for(DAY);
    let queue = store.queue("work", opts).unwrap().typed::<u32>();
    let ids = queue.each(&[0, 10]).send().await.unwrap();
    let throttled =
        async |_, seconds: u32| Err::<(), _>(Failure::retry_after(seconds * SECOND, THROTTLED));
    let worker = store.worker("w", ()).handle(queue.slots(2), throttled);
    assert_eq!(worker.drain_for(&h.clock(), DAY).await.unwrap().dead, 0);
    let job = queue.get_job(ids[0]).await.unwrap().unwrap();
    assert_eq!(job.last_error.as_deref(), Some(THROTTLED));
}

// Guarantees: K21
pub(super) async fn retry_after_delays_jobs_and_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, provider) = (jobs(&store), Provider::default());
    let worker = || store.worker("w", provider.clone());
    let workers = [
        (
            3,
            worker().handle(queue.slots(1), async |job, _| job.state.call()),
        ),
        (
            3,
            worker().handle_tx(queue.slots(1), async |_, job, _| job.state.call()),
        ),
        (
            1,
            worker().handle(billing::<_, i64>(&store), async |event, _| {
                event.state.call()
            }),
        ),
    ];
    store.stream("stream").unwrap().publish(&1).await.unwrap();
    for (calls, worker) in workers {
        let ids = put(&queue, 0..3).await;
        provider.assert_hourly(calls, &worker, &h.clock()).await;
        for id in ids {
            assert!(queue.cancel(id).await.unwrap());
        }
    }
}

// Guarantees: K21, H6
pub(super) async fn retry_after_delays_only_the_throttled_job_of_a_batch<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, 1..=5).await;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.batches(5), async |_, numbers: Vec<i64>| match numbers
        .contains(&3)
    {
        true => Err(Failure::retry_after(HOUR, THROTTLED)),
        false => Ok(()),
    });
    let drained = worker.drain_for(&h.clock(), 59 * MINUTE).await.unwrap();
    assert_eq!((drained.done, drained.retried), (4, 1));
}

// Guarantees: K21
pub(super) async fn retry_after_delays_every_kind_of_step<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, provider) = (jobs(&store), Provider::default());
    put(&queue, 0..4).await;
    let worker = store.worker("w", provider.clone());
    let worker = worker.handle(queue.slots(1), async |run, kind| {
        let call = async || run.state.call();
        match kind {
            0 => run.step("call", call).await,
            1 => run.step("call", call).await.map_err(|_| "reworded".into()),
            2 => run.try_step("call", StepRetry::attempts(9), call).await?,
            _ => run.point_of_no_return("call", call).await,
        }
    });
    provider.assert_hourly(4, &worker, &h.clock()).await;
}
