//! A limit and a rate over eight processes that are killed and suspended.
//!
//! A trigger records each claim in the database, so no process reports on itself. `ALKSTORE_SIZE` sets the
//! run's length in seconds. Unless the default length is used,
//! the queue must also reach 90% of its rate.

use std::process::Command;
use std::time::{Duration, Instant};

use alkstore::worker::Done;
use alkstore::{Engine, EnqueueOpts, Policy, QueueOpts, Result, ScheduleOpts, StopToken, Store};
use tokio::time::sleep;

use super::Process;
use super::capture::Capture;
use crate::dials;
use crate::sql::SqlCall;

const LIMIT: i64 = 5;
const RATE: i64 = 40;
const SECOND: Duration = Duration::from_secs(1);
const QUEUES: [&str; 2] = ["limited", "paced"];

/// Works as a process of [`run`] until it is killed.
///
/// # Panics
///
/// If the worker fails.
pub async fn work<E: Engine>(store: Store<E>) {
    let mut worker = store.worker("w", ()).schedules();
    for name in QUEUES {
        let queue = store.queue(name, QueueOpts::default()).unwrap().typed();
        worker = worker.handle(queue.slots(4), async |attempt, _: i64| {
            // A job that is enqueued by name has a long lease, for which a kill would take up the limit.
            if attempt.visibility_timeout_s == 1 {
                sleep(Duration::from_millis(fastrand::u64(..200))).await;
            }
            Ok(Done)
        });
    }
    worker.run(StopToken::new()).await.unwrap();
}

/// Runs the test, and returns its counts. `trigger` inserts a row into `claims (queue, at, valid)` for each claim: its
/// `claimed_at`, and the number of claims of its queue that are valid then.
///
/// # Panics
///
/// If the limit or the rate was exceeded.
pub async fn run<H: Capture>(h: &H, trigger: &str, command: impl Fn() -> Command) -> String {
    let seconds: Option<u32> = dials::size_unless_small(60);
    let store = h.open().await;
    let query = async |sql: String| {
        store
            .with_tx(async |tx| H::query(tx.connection(), sql).await)
            .await
            .unwrap()
    };
    query(format!(
        "CREATE TABLE claims (queue text, at bigint, valid bigint); {trigger}"
    ))
    .await;
    let policies = [
        Policy::default().limit(LIMIT),
        Policy::default().rate(RATE, SECOND),
    ];
    for (name, policy) in QUEUES.into_iter().zip(policies) {
        fill::<H>(
            &store,
            name,
            policy.group_limit(2),
            seconds.unwrap_or(4) + 1,
        )
        .await
        .unwrap();
    }

    let start = || Process(command().spawn().expect("it starts"));
    let (mut processes, mut rng) = (
        Vec::from_iter((0..8).map(|_| start())),
        fastrand::Rng::with_seed(dials::seed().unwrap_or(7)),
    );
    let (begun, mut rounds, mut blocked) = (Instant::now(), 0, Duration::ZERO);
    while begun.elapsed() < seconds.unwrap_or(4) * SECOND {
        sleep(SECOND / 2).await;
        rng.shuffle(&mut processes);
        processes[0].signal("STOP");
        // With one writer, a process that is suspended within its commit stops all others.
        let (probing, stopped) = (store.clone(), Instant::now());
        let probe = tokio::spawn(async move {
            drop(probing.begin_tx().await);
        });
        for process in &mut processes[1..4] {
            *process = start();
            sleep(Duration::from_millis(700)).await;
        }
        if !probe.is_finished() {
            blocked += stopped.elapsed();
        }
        processes[0].signal("CONT");
        rounds += 1;
    }
    drop(processes);

    let valid = query("SELECT valid FROM claims WHERE queue = 'limited'".into()).await;
    assert_eq!(valid.iter().max(), Some(&LIMIT));
    let times = query("SELECT at FROM claims WHERE queue = 'paced' ORDER BY at".into()).await;
    let per_second = Vec::from_iter(
        times
            .chunk_by(|a, b| a == b)
            .map(|run| i64::try_from(run.len()).unwrap()),
    );
    assert!(
        per_second.iter().all(|claims| *claims <= RATE),
        "{per_second:?}"
    );
    let whole_seconds = (times[times.len() - 1] - times[0] - 1).max(1);
    let blocked = i64::try_from(blocked.as_secs()).unwrap();
    let used = 100 * per_second[1..].iter().rev().skip(1).sum::<i64>() / RATE;
    let (percent, while_writable) = (
        used / whole_seconds,
        used / (whole_seconds - blocked).max(1),
    );
    assert!(seconds.is_none() || percent >= 90, "{per_second:?}");
    let (limited, paced, kills) = (valid.len(), times.len(), 3 * rounds);
    format!(
        "{kills} kills, {rounds} stops: {limited} claims within the limit, {paced} at {percent} % of the rate; \
        {while_writable} % without {blocked} s in which a suspended process held the writer"
    )
}

/// Enqueues jobs for some seconds: by a handle, by name, by SQL and by a schedule.
async fn fill<H: Capture>(
    store: &Store<H::Engine>,
    name: &str,
    policy: Policy,
    seconds: u32,
) -> Result<()> {
    let opts = QueueOpts::default().lease(SECOND).max_attempts(1000);
    let queue = store.queue(name, opts.clone())?;
    queue.set_policy(policy).await?;
    store
        .schedule(
            name,
            "@every 1s",
            name,
            &1,
            ScheduleOpts::default().queue_opts(opts).priority(1),
        )
        .await?;
    let mut tx = store.begin_tx().await?;
    for round in 0..20 * seconds {
        queue.clone().typed().job(&1).send_tx(&mut tx).await?;
        queue
            .clone()
            .typed()
            .job(&1)
            .group(&(round % 9).to_string())
            .priority(1)
            .send_tx(&mut tx)
            .await?;
        H::call_sql(
            tx.connection(),
            &SqlCall::enqueue(name, "1").with("visibility_timeout_s", 1),
        )
        .await?;
        if round % 10 == 0 {
            tx.enqueue_tx(name, EnqueueOpts::default().priority(1), &1)
                .await?;
        }
    }
    tx.commit().await
}
