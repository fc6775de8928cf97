//! Work that becomes due with time alone, when no commit wakes the worker.

use std::collections::BTreeSet;

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, HOUR, Policy, SECOND};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::*;

/// Long enough for the worker to fall asleep first.
const SOON: Duration = Duration::from_secs(2);

/// What a job's handler does.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Task {
    /// Records that the queue's scenario has finished.
    Report,
    Nothing,
    FailOnce,
    SnoozeOnce,
    Sleep,
    MissSignal,
    SnoozeForever,
    AwaitSignalForever,
    /// Occupies the slot until the scenario has finished.
    Block,
}

/// The queues whose scenarios haven't finished.
type Unfinished = watch::Sender<BTreeSet<String>>;

fn report(attempt: &Attempt<Unfinished>) {
    let scenario = attempt.queue.split(':').next().unwrap();
    attempt.state.send_modify(|all| _ = all.remove(scenario));
}

async fn perform(mut attempt: Attempt<Unfinished>, task: Task) -> Result<Outcome, Failure> {
    let is_first = attempt.claims == 1;
    match task {
        Task::Nothing => return Ok(Outcome::Done),
        Task::FailOnce if is_first => return Err("planned".into()),
        Task::SnoozeOnce if is_first => return Ok(Outcome::Snooze(SOON)),
        Task::SnoozeForever => return Ok(Outcome::Snooze(DAY)),
        Task::Sleep => attempt.sleep("nap", SOON).await?,
        Task::MissSignal => _ = attempt.signal::<()>("paid", SOON).await?,
        Task::AwaitSignalForever => _ = attempt.signal::<()>("paid", DAY).await?,
        Task::Block => {
            let mut unfinished = attempt.state.subscribe();
            unfinished.wait_for(BTreeSet::is_empty).await?;
        }
        Task::Report | Task::FailOnce | Task::SnoozeOnce => {}
    }
    report(&attempt);
    Ok(Outcome::Done)
}

/// Scenarios run concurrently. Each has its own queue, so that they can't wake each other.
struct Scenarios<E: Engine> {
    store: Store<E>,
    queues: Vec<TypedQueue<E, Task>>,
    /// Queues whose scenario finishes with a death notice.
    watched: Vec<TypedQueue<E, Task>>,
}

impl<E: Engine> Scenarios<E> {
    async fn new(h: &impl Harness<Engine = E>) -> Self {
        Self {
            store: h.open().await,
            queues: Vec::new(),
            watched: Vec::new(),
        }
    }

    /// Adds a queue. `NAME:anything` belongs to the scenario `NAME`.
    fn queue(&mut self, name: &str) -> TypedQueue<E, Task> {
        let opts = QueueOpts::default().backoff_base(SOON);
        let queue = self.store.queue(name, opts).unwrap().typed();
        self.queues.push(queue.clone());
        queue
    }

    fn watched_queue(&mut self, name: &str) -> TypedQueue<E, Task> {
        let queue = self.queue(name);
        self.watched.push(queue.clone());
        queue
    }

    /// Adds a fan-in whose members have all expired, more of them than two claims can clear.
    async fn expired_members(&mut self, h: &impl Harness) -> TypedQueue<E, Task> {
        let members = self.queue("fan-in:members");
        let follow_ups = self.queue("fan-in");
        let jobs = members.each(&[Task::Nothing; 450]);
        let jobs = jobs.delay(HOUR).expires(2 * HOUR);
        let fan_in = jobs.then(follow_ups.job(&Task::Report));
        fan_in.send().await.unwrap();
        h.advance(3 * 3600);
        members
    }

    async fn assert_all_finish(self, h: &impl Harness) {
        let names = self.queues.iter().map(|queue| queue.name().to_owned());
        let scenarios = names.filter(|name| !name.contains(':')).collect();
        let (sender, mut unfinished) = watch::channel::<BTreeSet<_>>(scenarios);
        let mut worker = self.store.worker("w", sender);
        for queue in &self.queues {
            worker = worker.handle(queue.slots(1), perform);
        }
        for queue in &self.watched {
            worker = worker.handle(queue.deaths(), async |attempt, _| {
                report(&attempt);
                Ok(())
            });
        }
        let running = Running::start(worker);
        let limit = 2 * (SOON + h.event_timeout());
        drop(tokio::time::timeout(limit, unfinished.wait_for(BTreeSet::is_empty)).await);
        let stalled = unfinished.borrow().clone();
        assert!(stalled.is_empty(), "stalled: {stalled:?}");
        running.stop(h).await;
    }
}

/// Claims the queue's job like a worker that crashes right afterwards.
async fn abandon<E: Engine>(queue: &TypedQueue<E, Task>) {
    let claim = queue.claim_one("crashed").await.unwrap().unwrap();
    assert!(claim.heartbeat(2).await.unwrap());
}

/// Delays, retries, sleeps, timeouts, rates and expired leases all wake an idle worker.
// Guarantees: K15
pub(super) async fn an_idle_worker_wakes_for_every_job_that_becomes_ready<H: Harness>(h: &H) {
    use Task::*;
    let mut all = Scenarios::new(h).await;
    for task in [FailOnce, SnoozeOnce, Sleep, MissSignal] {
        let queue = all.queue(&format!("{task:?}"));
        queue.job(&task).send().await.unwrap();
        let queue = all.queue(&format!("{task:?} in a group, with an expiry"));
        let job = queue.job(&task).group("a").expires(DAY);
        job.send().await.unwrap();
    }
    for (name, policy) in [
        ("rate", Policy::default().rate(1, SOON)),
        ("group rate", Policy::default().group_rate(1, SOON)),
    ] {
        let queue = all.queue(name);
        queue.set_policy(policy).await.unwrap();
        let jobs = queue.each(&[Nothing, Report]).group("a");
        jobs.send().await.unwrap();
    }

    let queue = all.queue("lease");
    queue.job(&Report).send().await.unwrap();
    abandon(&queue).await;

    let queue = all.queue("delay");
    queue.job(&Report).delay(SOON).send().await.unwrap();

    let queue = all.queue("delay in a group");
    let job = queue.job(&Report).delay(SOON).group("a");
    job.send().await.unwrap();

    let queue = all.queue("debounce");
    let job = queue.job(&Report).debounce("key", SOON, HOUR);
    job.send().await.unwrap();

    let queue = all.queue("delayed follow-up");
    let fan_in = queue.each(&[Nothing]).then(queue.job(&Report).delay(SOON));
    fan_in.send().await.unwrap();

    all.assert_all_finish(h).await;
}

/// An expiry wakes an idle worker, because a notice, a follow-up or a group may depend on it.
// Guarantees: K15
pub(super) async fn an_idle_worker_wakes_for_every_expiry<H: Harness>(h: &H) {
    use Task::*;
    let mut all = Scenarios::new(h).await;
    for task in [SnoozeForever, AwaitSignalForever] {
        let queue = all.watched_queue(&format!("{task:?}"));
        queue.job(&task).expires(SOON).send().await.unwrap();
    }

    let queue = all.watched_queue("behind a rate");
    let rate = Policy::default().rate(1, HOUR);
    queue.set_policy(rate).await.unwrap();
    queue.job(&Nothing).send().await.unwrap();
    queue.job(&Nothing).expires(SOON).send().await.unwrap();

    let queue = all.watched_queue("last lease");
    queue.job(&Nothing).max_attempts(1).send().await.unwrap();
    abandon(&queue).await;

    let queue = all.watched_queue("follow-up");
    let follow_up = queue.job(&Nothing).expires(SOON);
    let fan_in = queue.each(&[SnoozeForever]).then(follow_up);
    fan_in.send().await.unwrap();

    let queue = all.queue("member");
    let members = queue.each(&[SnoozeForever]).expires(SOON);
    members.then(queue.job(&Report)).send().await.unwrap();

    let queue = all.queue("head of a group");
    let ordered = Policy::default().group_limit(1);
    queue.set_policy(ordered).await.unwrap();
    let head = queue.job(&SnoozeForever).group("a").expires(SOON + SECOND);
    head.send().await.unwrap();
    queue.job(&Report).group("a").send().await.unwrap();

    all.assert_all_finish(h).await;
}

/// A job that expires while it is leased to a crashed worker dies as soon as the lease expires.
// Guarantees: K15
pub(super) async fn a_worker_detects_the_expiry_of_a_crashed_workers_job<H: Harness>(h: &H) {
    use Task::*;
    let mut all = Scenarios::new(h).await;
    let idle = all.watched_queue("idle");
    let busy = all.watched_queue("busy");
    let rated = all.watched_queue("behind a rate");
    let rate = Policy::default().rate(1, DAY);
    rated.set_policy(rate).await.unwrap();
    let members = all.queue("member");

    let lifetime = HOUR + SECOND;
    for queue in [&idle, &busy, &rated] {
        queue.job(&Nothing).expires(lifetime).send().await.unwrap();
    }
    let jobs = members.each(&[Nothing]).expires(lifetime);
    jobs.then(members.job(&Report)).send().await.unwrap();
    for queue in &all.queues {
        let claim = queue.claim_one("crashed").await.unwrap().unwrap();
        assert!(claim.heartbeat(3601).await.unwrap());
    }
    busy.each(&[Block; 3]).send().await.unwrap();

    h.advance(3600);
    all.assert_all_finish(h).await;
}

/// A worker doesn't go to sleep while expired jobs remain.
// Guarantees: K15
pub(super) async fn an_idle_worker_clears_all_expired_jobs<H: Harness>(h: &H) {
    let mut all = Scenarios::new(h).await;
    all.expired_members(h).await;
    all.assert_all_finish(h).await;
}

/// Expired jobs are cleared even if the worker never runs out of ready ones.
// Guarantees: K15
pub(super) async fn a_busy_worker_clears_all_expired_jobs<H: Harness>(h: &H) {
    let mut all = Scenarios::new(h).await;
    let members = all.expired_members(h).await;
    members.each(&[Task::Block; 3]).send().await.unwrap();
    all.assert_all_finish(h).await;
}
