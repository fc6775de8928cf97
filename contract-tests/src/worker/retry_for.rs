//! `QueueOpts::retry_for`.

use std::sync::atomic::AtomicBool;

use alkstore::testing::Clock;
use alkstore::worker::Failure;
use alkstore::{DAY, HOUR, MINUTE, Queue, SECOND, ScheduleOpts};

use super::*;

/// The attempts that `for_an_hour` needs. The shortest delays are 3, 5, 10, … 1280 and 1800
/// seconds, and only the eleventh takes their sum past an hour.
const ATTEMPTS_FOR_AN_HOUR: i64 = 12;

fn for_an_hour() -> QueueOpts {
    QueueOpts::default().retry_for(HOUR)
}

/// Claims and acks the next job, and returns its `max_attempts`.
async fn next_max_attempts<E: Engine>(queue: &Queue<E>) -> i64 {
    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    let max_attempts = claim.max_attempts;
    assert!(claim.ack().await.unwrap());
    max_attempts
}

/// With the options of the guide's outbox example, no message is lost in a day-long outage.
// Guarantees: Q23
pub(super) async fn an_outbox_outlasts_an_outage_of_a_day<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::outbox().retry_for(3 * DAY);
    let bills = store.outbox_with("bills", opts).unwrap().typed::<i64>();
    put(&bills, 1..=4).await;
    let is_up = Arc::new(AtomicBool::new(false));
    let worker = store.worker("w", Arc::clone(&is_up));
    let worker = worker.handle(bills.slots(4), async |attempt, _| {
        if attempt.state.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err("the partner is down".into())
        }
    });
    let outage = worker.drain_for(&h.clock(), DAY).await.unwrap();
    assert_eq!((outage.done, outage.dead), (0, 0));

    is_up.store(true, Ordering::SeqCst);
    let recovery = worker.drain_for(&h.clock(), 2 * HOUR).await.unwrap();
    assert_eq!((recovery.done, recovery.dead), (4, 0));
}

/// A job that always fails is alive when the time is up, and dies later. A backoff and a lower
/// `max_attempts` that are set afterwards don't shorten the time.
// Guarantees: Q23
pub(super) async fn retries_last_for_the_given_time_and_then_end<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let base = QueueOpts::default().retry_for(MINUTE).max_attempts(1);
    for opts in [
        base.clone(),
        base.clone().constant_backoff(10 * SECOND),
        base.backoff_base(SECOND).backoff_max(4 * SECOND),
    ] {
        let queue = store.queue("work", opts).unwrap().typed::<i64>();
        put(&queue, 1..=4).await;
        let fail = async |_, _| Err::<(), Failure>("down".into());
        let worker = store.worker("w", ()).handle(queue.slots(4), fail);
        assert_eq!(worker.drain_for(&clock, MINUTE).await.unwrap().dead, 0);
        assert_eq!(worker.drain_for(&clock, HOUR).await.unwrap().dead, 4);
    }
}

/// Jobs store the calculated attempts, however many, unless a job sets its own. A backoff of zero
/// is refused.
// Guarantees: Q23
pub(super) async fn retry_for_is_stored_as_attempts<H: Harness>(h: &H) {
    let store = h.open().await;
    let forever = QueueOpts::default().retry_for(Duration::MAX);
    for (opts, attempts) in [
        (for_an_hour(), ATTEMPTS_FOR_AN_HOUR),
        (for_an_hour().max_attempts(99), 99),
        (QueueOpts::default().retry_for(Duration::ZERO), 3),
        (forever.constant_backoff(SECOND), i64::MAX),
    ] {
        let queue = store.queue("work", opts).unwrap().typed::<i64>();
        queue.job(&1).send().await.unwrap();
        assert_eq!(next_max_attempts(&queue).await, attempts);
        queue.job(&1).max_attempts(2).send().await.unwrap();
        assert_eq!(next_max_attempts(&queue).await, 2);
    }

    let error = error_of(store.queue("work", for_an_hour().backoff_base(Duration::ZERO)));
    assert!(
        matches!(
            error,
            Error::InvalidArgument {
                argument: "retry_for",
                ..
            }
        ),
        "{error}"
    );
}

/// Both ways of registering a schedule pass the attempts on to its jobs.
// Guarantees: Q23
pub(super) async fn retry_for_applies_to_schedules<H: Harness>(h: &H) {
    let store = h.open().await;
    let ticks = store.queue("ticks", for_an_hour()).unwrap().typed::<i64>();
    ticks.job(&1).every("builder", 10 * MINUTE).await.unwrap();
    let opts = ScheduleOpts::default().queue_opts(for_an_hour());
    let registered = store.schedule("options", "@every 10m", "ticks", &2, opts);
    registered.await.unwrap();
    let worker = store.worker("w", ()).schedules();
    let worker = worker.handle(jobs(&store).slots(1), async |_, _| Ok(()));
    worker.drain_for(&h.clock(), 15 * MINUTE).await.unwrap();
    for _ in 0..2 {
        assert_eq!(next_max_attempts(&ticks).await, ATTEMPTS_FOR_AN_HOUR);
    }
}

/// The database enqueues compensations and death notices, from settings that were stored earlier.
// Guarantees: Q23
pub(super) async fn retry_for_applies_to_compensations_and_death_notices<H: Harness>(h: &H) {
    let store = h.open().await;
    let orders = jobs(&store);
    let deaths = orders.deaths().opts(for_an_hour());
    let watcher = store.worker("w", ()).handle(deaths, async |_, _| Ok(()));
    watcher.drain_now().await.unwrap();

    let refunds = store
        .queue("refunds", for_an_hour())
        .unwrap()
        .typed::<i64>();
    let worker = store.worker("w", refunds.clone());
    let worker = worker.handle(orders.slots(1), async |run, order| {
        run.add_compensation("refund", run.state.job(&order))
            .await?;
        Err::<(), _>(Failure::permanent("fraud"))
    });
    orders.job(&1).send().await.unwrap();
    assert_eq!(worker.drain_for(&h.clock(), HOUR).await.unwrap().dead, 1);
    assert_eq!(next_max_attempts(&refunds).await, ATTEMPTS_FOR_AN_HOUR);
    let notices = orders.deaths().notices().unwrap();
    assert_eq!(next_max_attempts(&notices).await, ATTEMPTS_FOR_AN_HOUR);
}
