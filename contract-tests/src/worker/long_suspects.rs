//! After a crash, a long job neither delays other recovering jobs nor dies with them.

use std::future::pending;
use std::time::Duration;

use alkstore::engine::{ClaimId, Queues as _};
use alkstore::worker::{Attempt, Done, Failure};
use alkstore::{JobState, QueueOpts, StopToken, Store, TypedQueue};
use futures::future::join_all;

use super::{Running, all_ended, job};
use crate::Harness;
use crate::run::current_thread;
use crate::support::{on_thread, within};

const LONG: i64 = 0;
const SHORT: i64 = 1;
const CRASHING: i64 = 2;
const FAILING: i64 = 3;

/// More than the default lease.
const OVER_THE_LEASE_S: i64 = 400;

/// The state that one process's handlers share with the test.
#[derive(Clone, Default)]
struct Process {
    long_started: StopToken,
    long_may_end: StopToken,
    crashed: StopToken,
}

async fn handle(attempt: Attempt<Process>, kind: i64) -> Result<Done, Failure> {
    let process = &attempt.state;
    if kind == CRASHING {
        process.crashed.cancel();
        pending::<()>().await;
    }
    if kind == FAILING {
        return Err("failed".into());
    }
    if kind == LONG {
        process.long_started.cancel();
        process.long_may_end.cancelled().await;
        assert!(!attempt.cancel.is_cancelled(), "the job was interrupted");
    }
    Ok(Done)
}

fn queue<H: Harness>(store: &Store<H::Engine>, name: &str) -> TypedQueue<H::Engine, i64> {
    store.queue(name, QueueOpts::default()).unwrap().typed()
}

/// Claims the queues' jobs and lets their leases expire.
async fn crash<H: Harness>(h: &H, queues: &[TypedQueue<H::Engine, i64>]) {
    for queue in queues {
        queue.claim_batch("crashed", 2).await.unwrap();
    }
    h.advance(OVER_THE_LEASE_S);
}

/// The long job only ends after the short one.
// Guarantees: K13
pub(super) async fn a_long_job_does_not_delay_recovery_from_a_crash<H: Harness>(h: &H) {
    let mut cases = Vec::new();
    // The number of crashes, and the `max_attempts` of the long and the short job.
    for (crashes, long_max, short_max) in [(1, 2, 2), (1, 3, 2), (1, 2, 3), (2, 5, 5)] {
        for suffixes in [&["both"][..], &["long", "short"]] {
            let store = h.open().await;
            let name = |suffix| format!("{long_max}-{short_max}-{suffix}");
            let queues = Vec::from_iter(suffixes.iter().map(|s| queue::<H>(&store, &name(s))));
            let long = queues[0].job(&LONG).max_attempts(long_max);
            let long = long.send().await.unwrap();
            let short = queues.last().unwrap().job(&SHORT).max_attempts(short_max);
            let short = short.send().await.unwrap();
            for _ in 0..crashes {
                crash(h, &queues).await;
            }
            cases.push((store, queues, [long, short]));
        }
    }

    let recoveries = cases.iter().map(|case| async move {
        let (store, queues, [long, short]) = case;
        let process = Process::default();
        let mut workers = Vec::new();
        for queue in queues {
            let worker = store.worker("w", process.clone());
            workers.push(Running::start(worker.handle(queue.slots(2), handle)));
            within(h, process.long_started.cancelled()).await;
        }
        all_ended(h, queues.last().unwrap(), &[*short]).await;
        process.long_may_end.cancel();
        all_ended(h, &queues[0], &[*long]).await;
        let mut done = 0;
        for worker in workers {
            done += worker.stop(h).await.done;
        }
        assert_eq!(done, 2, "{}", queues[0].name());
    });
    join_all(recoveries).await;
}

/// Both jobs are on their last attempt. They overlap once, and after that crash they run separately.
// Guarantees: K13
pub(super) async fn a_long_job_survives_the_crash_of_a_job_that_waited_for_it<H: Harness>(h: &H) {
    let both = |store: &Store<H::Engine>| ["long", "crashing"].map(|name| queue::<H>(store, name));
    let store = h.open().await;
    let queues = both(&store);
    let long = queues[0].job(&LONG).max_attempts(2).send().await.unwrap();
    let crashing = queues[1].job(&CRASHING).max_attempts(2);
    let crashing = crashing.send().await.unwrap();
    crash(h, &queues).await;

    let doomed = h.open().await;
    let process = Process::default();
    let [first, second] = both(&doomed).map(|queue| {
        let worker = doomed.worker("w", process.clone());
        worker.handle(queue.slots(1), handle).run(StopToken::new())
    });
    // Dropping the runtime leaves the claims behind, as a crash does.
    let run_until_crash = on_thread(move || {
        let runtime = current_thread();
        runtime.spawn(first);
        runtime.block_on(process.long_started.cancelled());
        runtime.spawn(second);
        runtime.block_on(process.crashed.cancelled());
    });
    within(h, run_until_crash).await;
    h.advance(OVER_THE_LEASE_S);

    let process = Process::default();
    let worker = |index: usize| {
        let worker = store.worker("w", process.clone());
        worker.handle(queues[index].slots(1), handle)
    };
    let first = Running::start(worker(0));
    within(h, process.long_started.cancelled()).await;
    let second = tokio::spawn(worker(1).run(StopToken::new()));
    // Wait past the time after which the two overlapped before.
    let claims = job(&queues[1], crashing).await.claims;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(job(&queues[1], crashing).await.claims > claims);
    assert!(!process.crashed.is_cancelled(), "a second refund was given");
    process.long_may_end.cancel();
    all_ended(h, &queues[0], &[long]).await;
    assert_eq!(first.stop(h).await.done, 1);

    h.advance(3);
    within(h, process.crashed.cancelled()).await;
    let stored = job(&queues[1], crashing).await;
    assert_eq!(
        (stored.state, stored.attempts),
        (JobState::Processing, stored.max_attempts)
    );
    second.abort();
}

/// The job ahead has used its refund and must wait. The one behind it starts, and may fail once.
// Guarantees: K13
pub(super) async fn a_refund_reaches_a_job_behind_one_that_must_wait<H: Harness>(h: &H) {
    let store = h.open().await;
    let [slow, work] = ["slow", "work"].map(|name| queue::<H>(&store, name));
    slow.job(&LONG).max_attempts(5).send().await.unwrap();
    work.job(&CRASHING).max_attempts(2).send().await.unwrap();
    crash(h, &[slow.clone(), work.clone()]).await;
    let ahead = work.claim_one("crashed").await.unwrap().unwrap();
    let claim = ClaimId {
        queue: "work",
        id: ahead.id,
        claims: ahead.claims,
    };
    assert!(store.engine().refund_attempt(&claim).await.unwrap());
    let behind = work.job(&FAILING).max_attempts(2).send().await.unwrap();
    crash(h, std::slice::from_ref(&work)).await;
    assert!(!store.engine().refund_attempt(&claim).await.unwrap());

    let process = Process::default();
    let worker = || store.worker("w", process.clone());
    let first = Running::start(worker().handle(slow.slots(1), handle));
    within(h, process.long_started.cancelled()).await;
    let second = Running::start(worker().handle(work.slots(2), handle));
    within(h, async {
        while job(&work, behind).await.errors.len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    second.stop(h).await;
    let errors = job(&work, behind).await.errors;
    assert_eq!((errors[1].attempt, &*errors[1].message), (1, "failed"));
    assert_ne!(job(&work, behind).await.state, JobState::Dead);
    assert!(!process.crashed.is_cancelled());
    process.long_may_end.cancel();
    first.stop(h).await;
}
