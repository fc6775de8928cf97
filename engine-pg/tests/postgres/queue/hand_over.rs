//! Acking and claiming in one statement.

use std::time::Duration;

use alkstore::engine::{
    ClaimId, ClaimRequest, HandedOver, Outcome, Queues as _, Scope, Settlement, Topic,
};
use alkstore::testing::Clock;
use alkstore::{DAY, Job, MINUTE, OnConflict, Policy, QueueOpts, Store};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;

use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, open, open_with, queue, soon};

fn acks(jobs: &[Job]) -> Vec<Settlement<'_>> {
    fn ack(job: &Job) -> Settlement<'_> {
        let (queue, id, claims) = (&*job.queue, job.id, job.claims);
        let mut ack = Settlement::release(ClaimId { queue, id, claims });
        (ack.outcome, ack.has_effects) = (Outcome::Done, true);
        ack
    }
    jobs.iter().map(ack).collect()
}

fn request(queue: &str, limit: i64) -> ClaimRequest<'_> {
    let worker = "w";
    ClaimRequest {
        queue,
        worker,
        limit,
    }
}

async fn together(store: &Store<Postgres>, jobs: &[Job], claim: ClaimRequest<'_>) -> HandedOver {
    let acks = acks(jobs);
    let reply = store.engine().ack_and_claim(&acks, claim.into());
    soon(reply).await.unwrap().unwrap()
}

async fn separately(store: &Store<Postgres>, jobs: &[Job], claim: ClaimRequest<'_>) -> HandedOver {
    let engine = store.engine();
    let acked = engine.settle_claims(Scope::AutoCommit, &acks(jobs)).await;
    let mut claimed = engine.claim_bounded(&[claim.into()]).await.unwrap();
    HandedOver::new(acked.unwrap().to_vec(), claimed.remove(0))
}

/// Two queues get the same random jobs, acks and claims.
#[rstest]
#[case::ordered(Policy::default().group_limit(1))]
#[case::limited(Policy::default().limit(3))]
#[case::both(Policy::default().group_limit(2).limit(4))]
#[case::kept(Policy::default().group_limit(1).limit(3).keep_done(DAY))]
#[tokio::test]
async fn it_agrees_with_an_ack_and_then_a_claim(#[case] policy: Policy) {
    let database = database();
    let store = open_with(&database, PostgresOptions::new().clock(&Clock::stopped())).await;
    let queues = ["together", "separately"].map(|name| queue(&store, name).typed::<u32>());
    for queue in &queues {
        queue.set_policy(policy).await.unwrap();
    }
    let seed = alkstore_contract_tests::dials::seed().unwrap_or_else(|| fastrand::u64(..));
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut running = [Vec::<Job>::new(), Vec::new()];
    for number in 0..alkstore_contract_tests::dials::size(250, 2500) {
        let (group, kind) = (random.char('a'..='d').to_string(), random.u8(..10));
        let key = random.char('k'..='m').to_string();
        for queue in &queues {
            let job = queue.job(&number).group(&group);
            match kind {
                0..4 => _ = job.send().await.unwrap(),
                4 => _ = job.unique(&key, OnConflict::RunAgain).send().await.unwrap(),
                _ => {}
            }
        }
        if kind < 5 {
            continue;
        }
        let (count, limit) = (random.usize(..=running[0].len()), random.i64(1..5));
        let done = running
            .each_mut()
            .map(|jobs| Vec::from_iter(jobs.drain(..count)));
        if let ([first, ..], [second, ..], 9) = (&*done[0], &*done[1], kind) {
            assert!(queues[0].cancel(first.id).await.unwrap());
            assert!(queues[1].cancel(second.id).await.unwrap());
        }
        let replies = [
            together(&store, &done[0], request("together", limit)).await,
            separately(&store, &done[1], request("separately", limit)).await,
        ];
        let [fast, general] = replies.each_ref().map(|reply| {
            let payloads = Vec::from_iter(reply.jobs.iter().map(|job| &job.payload));
            (&reply.acked, payloads)
        });
        assert_eq!(fast, general);
        for (running, reply) in running.iter_mut().zip(replies) {
            running.extend(reply.jobs);
        }
    }
    let kept = |name| format!("SELECT count(*) FROM alkstore.done_jobs WHERE queue = '{name}'");
    assert_eq!(
        database.sql(&kept("together")),
        database.sql(&kept("separately"))
    );
}

#[rstest]
#[case::job("SELECT FROM alkstore.jobs WHERE unique_key = 'key' FOR KEY SHARE")]
#[case::key("SELECT FROM alkstore.unique_keys FOR UPDATE")]
#[tokio::test]
async fn a_locked_job_delays_neither_the_other_acks_nor_the_claim(#[case] lock: &str) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<u8>();
    work.set_policy(Policy::default().limit(2)).await.unwrap();
    let keyed = work.job(&0).unique("key", OnConflict::Keep);
    keyed.send().await.unwrap();
    work.each(&[1, 2, 3]).send().await.unwrap();
    let running = together(&store, &[], request("work", 9)).await.jobs;

    let mut locker = begin(&database.url(), "").await;
    run(&mut locker, lock).await;
    let reply = together(&store, &running, request("work", 9)).await;
    assert_eq!((reply.acked, reply.jobs.len()), (vec![false, true], 1));
}

#[rstest]
#[case::a_place_is_left(1)]
#[case::a_lease_is_shorter(2)]
#[tokio::test]
async fn other_processes_are_only_woken_if_they_have_something_to_learn(#[case] last_claim: i64) {
    use alkstore::engine::Notify as _;

    let database = database();
    let (store, other) = (open(&database).await, open(&database).await);
    let work = queue(&store, "work").typed::<u8>();
    work.set_policy(Policy::default().limit(2)).await.unwrap();
    work.each(&[0; 5]).send().await.unwrap();
    let brief = store.queue("work", QueueOpts::default().lease(MINUTE));
    brief.unwrap().typed().job(&0).send().await.unwrap();
    let running = together(&store, &[], request("work", 2)).await.jobs;
    let mut wakes = other.engine().listen(Topic::queue("work")).await.unwrap();
    let mut is_woken = async || {
        let wake = tokio::time::timeout(Duration::from_millis(500), wakes.recv());
        wake.await.is_ok()
    };
    while is_woken().await {}

    let running = together(&store, &running, request("work", 2)).await.jobs;
    assert!(!is_woken().await);
    together(&store, &running, request("work", last_claim)).await;
    soon(wakes.recv()).await.unwrap();
}
