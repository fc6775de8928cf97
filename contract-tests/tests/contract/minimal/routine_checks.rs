//! How a worker spaces out the checks of its idle queues, on an engine that watches them.
#![allow(clippy::unwrap_used, reason = "these are tests")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::worker::Worker;
use alkstore::{MINUTE, Policy, QueueDef, QueueOpts, Result, SECOND, StopToken, Store};
use alkstore_contract_tests::reference::{Database, Reference};
use tokio::time::{Instant, sleep, sleep_until};

use super::engine::Minimal;
use super::network::{Network, ROUND_TRIP};

const MAX_WAIT: Duration = Duration::from_millis(250);

/// Checking this many queues one at a time would take much longer than [`MAX_WAIT`].
const MANY: usize = 100;

/// When each queue's latest job started.
type Starts = Arc<Mutex<BTreeMap<usize, Instant>>>;

struct Service {
    database: Arc<Database>,
    network: Arc<Network>,
    store: Store<Minimal>,
    sender: Store<Reference>,
    starts: Starts,
}

impl Service {
    fn new() -> Self {
        let database = Database::on_tokio_time();
        let process = || Store::new(Reference::new(Arc::clone(&database)));
        let network = Arc::<Network>::default();
        Self {
            store: Store::new(Minimal(process(), Some(Arc::clone(&network)))),
            sender: process(),
            database,
            network,
            starts: Starts::default(),
        }
    }

    fn worker(&self, queues: usize) -> Result<Worker<Minimal, Starts>> {
        let mut worker = self.store.worker("w", Arc::clone(&self.starts));
        for number in 0..queues {
            let queue = self
                .store
                .queue(&number.to_string(), QueueOpts::default())?;
            worker = worker.handle(queue.typed().slots(1), async move |attempt, ()| {
                attempt.state.lock().unwrap().insert(number, Instant::now());
                Ok(())
            });
        }
        Ok(worker.record_activity(false))
    }

    fn start(&self, queues: usize) -> Result<()> {
        tokio::spawn(self.worker(queues)?.run(StopToken::new()));
        Ok(())
    }

    /// Sends a job, and returns when it is due.
    async fn send(&self, queue: usize, delay: Duration) -> Result<Instant> {
        let queue = self
            .sender
            .queue(&queue.to_string(), QueueOpts::default())?;
        let id = queue.clone().typed().job(&()).delay(delay).send().await?;
        let run_at = queue.get_job(id).await?.unwrap().run_at;
        let run_at = Duration::from_secs(run_at.cast_unsigned());
        Ok(Instant::now() + run_at.saturating_sub(self.database.time()))
    }

    /// Returns how long after `since` the queue's job starts.
    async fn wait_of(&self, queue: usize, since: Instant) -> Duration {
        sleep(2 * SECOND).await;
        self.starts.lock().unwrap()[&queue] - since
    }
}

#[tokio::test(start_paused = true)]
async fn routine_checks_run_one_at_a_time() -> Result<()> {
    let service = Service::new();
    service.start(10)?;
    for _at_the_start_and_after_a_poll in 0..2 {
        sleep(SECOND).await;
        assert_eq!(service.network.most_in_flight.swap(0, Ordering::SeqCst), 1);
        service.network.poll.notify_waiters();
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn late_checks_overlap_but_leave_connections_to_the_application() -> Result<()> {
    let service = Service::new();
    service.send(MANY - 1, Duration::ZERO).await?;
    let started = Instant::now();
    service.start(MANY)?;
    let wait = service.wait_of(MANY - 1, started).await;
    assert!((MAX_WAIT..3 * MAX_WAIT).contains(&wait), "{wait:?}");
    // The second poll is each queue's own.
    for _ in 0..3 {
        let most_in_flight = service.network.most_in_flight.swap(0, Ordering::SeqCst);
        assert!((1..=4).contains(&most_in_flight), "{most_in_flight}");
        service.network.poll.notify_waiters();
        sleep(3 * MINUTE).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_backlog_does_not_wait() -> Result<()> {
    let service = Service::new();
    service.send(MANY - 1, Duration::ZERO).await?;
    *service.network.backlog.lock().unwrap() = Some((MANY - 1).to_string());
    let started = Instant::now();
    service.start(MANY)?;
    assert!(service.wait_of(MANY - 1, started).await < 3 * ROUND_TRIP);
    Ok(())
}

/// When the jobs are sent, the first queue is waiting to call `next_ready`, and the last is waiting to claim.
#[tokio::test(start_paused = true)]
async fn a_wake_ends_the_wait() -> Result<()> {
    let service = Service::new();
    service.start(MANY)?;
    sleep(5 * ROUND_TRIP).await;
    let sent = Instant::now();
    for queue in [0, MANY - 1] {
        service.send(queue, Duration::ZERO).await?;
    }
    for queue in [0, MANY - 1] {
        assert!(service.wait_of(queue, sent).await < 2 * ROUND_TRIP);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_due_job_ends_the_wait() -> Result<()> {
    let service = Service::new();
    let due = service.send(MANY - 1, 2 * SECOND).await?;
    service.start(MANY)?;
    sleep_until(due - 5 * ROUND_TRIP).await;
    service.network.poll.notify_waiters();
    assert!(service.wait_of(MANY - 1, due).await < 2 * ROUND_TRIP);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_does_not_wait() -> Result<()> {
    let service = Service::new();
    let started = Instant::now();
    service
        .worker(MANY)?
        .run_until_idle(StopToken::new())
        .await?;
    assert!(started.elapsed() < MAX_WAIT / 2, "{:?}", started.elapsed());
    Ok(())
}

/// Queues with a rate limit never pass a shared poll, and would otherwise all claim at each one.
#[tokio::test(start_paused = true)]
async fn queues_that_fail_a_poll_leave_it_and_return_at_different_times() -> Result<()> {
    let service = Service::new();
    let watches = &service.network.watches;
    service.start(MANY)?;
    sleep(SECOND).await;
    watches.store(0, Ordering::SeqCst);
    service.network.poll.notify_waiters();
    let (left_at, mut most_in_a_round) = (Instant::now(), 0);
    let mut returned = 0;
    while returned < MANY {
        assert!(left_at.elapsed() < 5 * MINUTE, "{returned} returned");
        // An empty claim makes each worker consider the poll again.
        for queue in 0..MANY {
            service.send(queue, 10 * MINUTE).await?;
        }
        sleep(5 * SECOND).await;
        let now = watches.swap(0, Ordering::SeqCst);
        most_in_a_round = most_in_a_round.max(now.saturating_sub(returned));
        returned = now;
    }
    assert!(most_in_a_round < MANY / 3, "{most_in_a_round}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_failing_worker_leaves_due_retries_to_a_healthy_one() -> Result<()> {
    let service = Service::new();
    let queue = service.sender.queue("0", QueueOpts::default())?.typed();
    let failures = Arc::new(AtomicUsize::new(0));
    let broken = service.sender.worker("broken", Arc::clone(&failures));
    let broken = broken.handle(queue.slots(1), async |attempt, ()| {
        attempt.state.fetch_add(1, Ordering::SeqCst);
        Err::<(), _>("broken".into())
    });
    tokio::spawn(broken.run(StopToken::new()));
    // These fail once before the healthy worker starts.
    queue.each(&[(); 4]).send().await?;
    sleep(5 * ROUND_TRIP).await;
    service.start(1)?;
    sleep(MINUTE).await;
    assert_eq!(failures.load(Ordering::SeqCst), 4);
    assert_eq!(service.starts.lock().unwrap().len(), 1);
    Ok(())
}

/// Returns how many jobs each worker starts in two seconds, at a rate of 50 a second. A worker fails
/// every `n`th of its jobs.
async fn starts_under_a_rate(workers: &[usize]) -> Result<Vec<usize>> {
    let store = Store::new(Reference::new(Database::on_tokio_time()));
    let queue = store.queue_of(QueueDef::<()>::new("calls"));
    queue.set_policy(Policy::default().rate(50, SECOND)).await?;
    queue.each(&[(); 110]).send().await?;
    let mut counts = Vec::new();
    for &n in workers {
        let starts = Arc::new(AtomicUsize::new(0));
        counts.push(Arc::clone(&starts));
        let worker = store
            .worker("w", starts)
            .handle(queue.slots(4), async move |attempt, ()| {
                match (attempt.state.fetch_add(1, Ordering::SeqCst) + 1) % n {
                    0 => Err("refused".into()),
                    _ => Ok(()),
                }
            });
        tokio::spawn(worker.run(StopToken::new()));
    }
    sleep(2 * SECOND).await;
    Ok(Vec::from_iter(
        counts.iter().map(|starts| starts.load(Ordering::SeqCst)),
    ))
}

#[tokio::test(start_paused = true)]
async fn only_a_broken_worker_is_slowed_down_under_a_rate() -> Result<()> {
    let healthy = starts_under_a_rate(&[usize::MAX]).await?[0];
    for workers in [&[3][..], &[3, 3]] {
        let starts: usize = starts_under_a_rate(workers).await?.iter().sum();
        assert!(starts * 10 >= healthy * 9, "{starts} of {healthy}");
    }
    let starts = starts_under_a_rate(&[1, usize::MAX]).await?;
    assert!(starts[0] * 5 < healthy, "{starts:?}");
    Ok(())
}
