//! Which idle workers pause between their claims.

use alkstore::engine::{AttemptCounts, Operate as _};
use tokio::time::Instant;

use super::*;

/// Records activity for a worker that claims nothing, and whose name sorts first.
async fn record_other_worker(store: &Store<Reference>) {
    let queues = [("work", AttemptCounts::default())];
    store.engine().record_activity("a", &queues).await.unwrap();
}

/// Returns the longest wait of twenty jobs, each sent after delayed jobs have woken the worker in vain.
async fn longest_wait(policy: Policy, is_other_alive: bool) -> Duration {
    let store = process(&Database::on_tokio_time());
    let jobs = queue(&store, "work");
    jobs.set_policy(policy).await.unwrap();
    record_other_worker(&store).await;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let worker = store.worker("b", started);
    let (stop, run) = start(worker.handle(jobs.slots(1), async |job, _| Ok(job.state.send(())?)));
    let mut longest = Duration::ZERO;
    for _ in 0..20 {
        if is_other_alive {
            record_other_worker(&store).await;
        }
        for _ in 0..10 {
            sleep(Duration::from_millis(50)).await;
            jobs.job(&0).delay(alkstore::DAY).send().await.unwrap();
        }
        let sent_at = Instant::now();
        jobs.job(&1).send().await.unwrap();
        starts.recv().await.unwrap();
        longest = longest.max(sent_at.elapsed());
    }
    stop.cancel();
    run.await.unwrap().unwrap();
    longest
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_for_at_most_one_pause() {
    let wait = longest_wait(Policy::default(), true).await;
    assert!((20..300).contains(&wait.as_millis()), "{wait:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_worker_does_not_rely_on_its_previous_process() {
    assert_eq!(longest_wait(Policy::default(), false).await, Duration::ZERO);
}

/// A late start would lower the queue's throughput, because a rate doesn't catch up.
#[tokio::test(start_paused = true)]
async fn no_worker_pauses_under_a_rate() {
    let policy = Policy::default().rate(10, SECOND);
    assert_eq!(longest_wait(policy, true).await, Duration::ZERO);
}
