//! Fan-ins of up to 200 members over eight processes that are killed.
//!
//! Each follow-up compares its counts and outputs with those that its payload implies, and inserts a business row.
//! `ALKSTORE_SIZE` sets their number.

use std::process::Command;
use std::time::{Duration, Instant};

use alkstore::worker::{Attempt, Failure, Outcome};
use alkstore::{Engine, JobState, QueueOpts, SECOND, StopToken, Store, Tx, TypedQueue};
use tokio::time::sleep;

use super::{LEASE, PROCESSES, Process, unless_busy};
use crate::support::count_rows;
use crate::{Harness, dials};

/// Number of fan-ins that may be under way.
const AHEAD: i64 = 12;

fn queue<E: Engine>(store: &Store<E>, name: &str) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default().lease(LEASE).max_attempts(1000);
    store.queue(name, opts.backoff_max(SECOND)).unwrap().typed()
}

fn fails(member: i64) -> bool {
    member % 17 == 16
}

fn run_member(attempt: &Attempt<()>, n: i64) -> Result<Outcome, Failure> {
    attempt.output(&n)?;
    Ok(match fails(n) {
        true => Outcome::Fail {
            error: "planned".into(),
        },
        false => Outcome::Done,
    })
}

async fn follow<H: Harness>(
    tx: &mut Tx<H::Engine>,
    attempt: Attempt<()>,
    members: i64,
) -> Result<Outcome, Failure> {
    let counts = tx.fan_in_tx(attempt.id).await?.ok_or("no fan-in")?;
    let ended = tx.ended_members_tx(attempt.id, 0, 1000).await?;
    let outputs = ended
        .iter()
        .map(|member| member.output_as::<i64>().unwrap());
    let dead = (0..members).map(|n| i64::from(fails(n))).sum();
    if (counts.members, counts.done, counts.dead) != (members, members - dead, dead)
        || !outputs.eq((0..members).map(|n| (!fails(n)).then_some(n)))
    {
        let error = format!("{counts:?} for {members} members");
        return Ok(Outcome::Fail { error });
    }
    // With a key of its own for each attempt, a second effect is counted.
    H::insert_row(
        tx.connection(),
        &format!("{} {}", attempt.id, attempt.claims),
    )
    .await?;
    Ok(Outcome::Done)
}

/// Works as a process of [`run`] until it is killed.
///
/// # Panics
///
/// If the worker ends.
pub async fn work<H: Harness>(store: Store<H::Engine>) {
    let (rows, worker) = (queue(&store, "rows").slots(4), store.worker("process", ()));
    let worker = match fastrand::bool() {
        true => worker.handle(rows, async |attempt, n| run_member(&attempt, n)),
        false => worker.handle_tx(rows, async |_, attempt, n| run_member(&attempt, n)),
    };
    let worker = worker.handle_tx(queue(&store, "sums").slots(2), follow::<H>);
    let ended = worker.run(StopToken::new()).await;
    panic!("a worker process ends: {ended:?}");
}

/// Runs the test with the processes that `command` starts, and returns its counts.
///
/// # Panics
///
/// If a follow-up is early, has wrong counts, or has its effect twice or not at all.
pub async fn run<H: Harness>(h: &H, command: impl Fn() -> Command) -> String {
    let total = dials::size(16_i64, 160);
    let seed = dials::seed().unwrap_or(7);
    let (store, mut rng) = (h.open().await, fastrand::Rng::with_seed(seed));
    let (rows, sums) = (queue(&store, "rows"), queue(&store, "sums"));
    let start = || Process(command().spawn().expect("it starts"));
    let mut processes = Vec::from_iter((0..PROCESSES).map(|_| start()));
    let (mut sent, mut all_members, mut kills) = (0, 0, 0);
    let (mut live, mut changed) = (0, Instant::now());
    while sent < total || live > 0 {
        for _ in live..AHEAD.min(live + total - sent) {
            let members = if sent % 10 == 0 { 0 } else { rng.i64(0..=200) };
            let payloads = Vec::from_iter(0..members);
            if unless_busy(rows.each(&payloads).then(sums.job(&members)).send().await).is_some() {
                (sent, all_members, changed) = (sent + 1, all_members + members, Instant::now());
            }
        }
        sleep(Duration::from_millis(rng.u64(100..400))).await;
        if sent < total {
            processes[rng.usize(..PROCESSES)] = start();
            kills += 1;
        }
        assert_eq!(sums.jobs(JobState::Dead, None, 1).await.unwrap().jobs, []);
        let left = store.fan_ins(0, 99).await.unwrap();
        assert!(changed.elapsed() < 60 * SECOND, "{left:?} do not end");
        live = left.iter().map(|_| 1).sum();
    }
    drop(processes);
    assert_eq!(count_rows::<H>(&store).await, total);
    format!("{kills} kills: {total} fan-ins with {all_members} members")
}
