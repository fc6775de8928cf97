use std::time::Duration;

use alkstore::engine::{ActivityRow, Operate as _};
use alkstore::worker::Outcome;
use alkstore::{AttemptCounts, StopToken};
use futures::future::join_all;

use super::*;
use crate::Harness;
use crate::support::within;

async fn record<E: Engine>(store: &Store<E>, worker: &str, queues: &[&str]) {
    let counts = Vec::from_iter(
        queues
            .iter()
            .map(|queue| (*queue, AttemptCounts::new(3, 2, 1))),
    );
    store
        .engine()
        .record_activity(worker, &counts)
        .await
        .unwrap();
}

/// Other processes see the attempts of a worker by their end, under the name of the outbox.
// Guarantees: AC1
pub(super) async fn a_worker_records_its_activity_at_its_stop<H: Harness>(h: &H) {
    let (store, stop) = (h.open().await, StopToken::new());
    let outbox = store.outbox("mail").unwrap();
    outbox
        .queue()
        .clone()
        .typed()
        .each(&[0, 1, 2, 3, 4, 5, 6])
        .send()
        .await
        .unwrap();
    let worker = store.worker("w", stop.clone()).handle(
        outbox.clone().typed().slots(1),
        async |attempt, n: i64| {
            let (after, error) = (Duration::from_secs(600), "refused".to_owned());
            if n == 6 {
                attempt.state.cancel();
            }
            Ok(match n {
                0 => Outcome::Fail { error },
                1 | 2 => Outcome::Retry { after, error },
                3 => Outcome::Snooze(after),
                _ => Outcome::Done,
            })
        },
    );
    within(h, worker.run(stop)).await.unwrap();
    let [mail] = &h.open().await.activity().await.unwrap()[..] else {
        panic!("one queue was active")
    };
    assert_eq!(
        (&*mail.name, mail.is_outbox, mail.workers.len()),
        ("mail", true, 1)
    );
    assert_eq!(mail.last_hour(), AttemptCounts::new(3, 2, 1));
    assert_eq!(mail.workers[0].attempts, mail.last_hour());
    assert!(mail.workers[0].name.starts_with("w-"));
}

/// The workflow's attempt is released at the shutdown, so it is never counted.
// Guarantees: AC1
pub(super) async fn a_worker_that_saves_steps_is_active<H: Harness>(h: &H) {
    let (store, stop) = (h.open().await, StopToken::new());
    let agents = store.queue("agents", QueueOpts::default()).unwrap().typed();
    agents.job(&()).send().await.unwrap();
    let worker = store
        .worker("w", stop.clone())
        .handle(agents.slots(1), async |run, ()| {
            run.step("think", async || Ok(())).await?;
            run.state.cancel();
            run.cancel.cancelled().await;
            run.step("act", async || Ok(())).await
        })
        .grace(Duration::ZERO);
    within(h, worker.run(stop)).await.unwrap();
    let [active] = &store.activity().await.unwrap()[..] else {
        panic!("one queue was active")
    };
    assert_eq!((active.workers.len(), active.last_hour().done), (1, 0));
}

// Guarantees: AC4
pub(super) async fn only_a_queues_recent_workers_are_active<H: Harness>(h: &H) {
    let store = h.open().await;
    record(&store, "old", &["mail"]).await;
    h.advance(60);
    record(&store, "new", &["mail"]).await;
    record(&store, "other", &["sync"]).await;
    let mut active = store.engine().active_workers("mail", 600).await.unwrap();
    active.sort();
    assert_eq!(active, ["new", "old"]);
    let recent = store.engine().active_workers("mail", 30).await.unwrap();
    assert_eq!(recent, ["new"]);
}

/// The delayed jobs wake the worker in vain until it stands by for "a", which never claims anything.
// Guarantees: AC4
pub(super) async fn a_worker_that_stands_by_loses_no_wake<H: Harness>(h: &H) {
    let (store, stop) = (h.open().await, StopToken::new());
    let mail = store.queue("mail", QueueOpts::default()).unwrap().typed();
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let worker = store
        .worker("b", started)
        .handle(mail.slots(1), async |job, round: u8| {
            Ok(job.state.send(round)?)
        });
    let send = async {
        // A worker only trusts records that are newer than itself, in whole seconds.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        for round in 0..2 {
            for _ in 0..10 {
                record(&store, "a", &["mail"]).await;
                mail.job(&u8::MAX)
                    .delay(Duration::from_secs(86_400))
                    .send()
                    .await
                    .unwrap();
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            mail.job(&round).send().await.unwrap();
            assert_eq!(within(h, starts.recv()).await, Some(round));
            if round == 0 {
                // The worker now knows of "a", and listens for its alerts for two seconds before it pauses.
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        }
        stop.cancel();
    };
    tokio::join!(worker.run(stop.clone()), send).0.unwrap();
}

/// No record is lost, whatever the order of its queues.
// Guarantees: AC1
pub(super) async fn concurrent_records_of_activity_add_up<H: Harness>(h: &H) {
    let (one, two) = (h.open().await, h.open().await);
    let records = (0..10).map(|n| match n % 2 {
        0 => record(&one, "one", &["a", "b"]),
        _ => record(&two, "two", &["b", "a"]),
    });
    join_all(records).await;
    let queues = one.activity().await.unwrap();
    assert_eq!(
        Vec::from_iter(queues.iter().map(|queue| &*queue.name)),
        ["a", "b"]
    );
    for queue in queues {
        assert_eq!(queue.last_hour(), AttemptCounts::new(30, 20, 10));
        let workers = Vec::from_iter(queue.workers.iter().map(|worker| worker.attempts));
        assert_eq!(workers, [AttemptCounts::new(15, 10, 5); 2]);
    }
}

/// Restarts displace the earliest workers of their queue, whose attempts still count.
// Guarantees: AC2
pub(super) async fn activity_keeps_the_latest_workers<H: Harness>(h: &H) {
    let store = h.open().await;
    record(&store, "early", &["a", "b"]).await;
    h.advance(5);
    for n in 1..40 {
        record(&store, &format!("run {n:02}"), &["a"]).await;
    }
    let queues = store.activity().await.unwrap();
    let has = |queue: usize, name| {
        queues[queue]
            .workers
            .iter()
            .any(|worker| worker.name == name)
    };
    assert!(has(0, "run 39") && !has(0, "early") && has(1, "early"));
    assert_eq!(
        (queues[0].workers.len(), queues[0].last_hour().done),
        (32, 120)
    );
    assert_eq!(store.engine().list_activity(1).await.unwrap().len(), 2);
}

/// Minutes are kept for an hour and workers for a day. A record in any queue deletes older rows, and those of a
/// clock that was ahead.
// Guarantees: AC2
pub(super) async fn old_activity_is_deleted<H: Harness>(h: &H) {
    let store = h.open().await;
    let rows_after_a_record = async |queue| {
        record(&store, "w", &[queue]).await;
        store.engine().list_activity(100).await.unwrap().len()
    };
    assert_eq!(rows_after_a_record("a").await, 2);
    h.advance(600);
    let minutes = store.activity().await.unwrap().remove(0).minutes;
    // A minute may have ended since the record.
    assert_eq!(
        (minutes.len(), minutes[48].done + minutes[49].done),
        (60, 3)
    );
    h.advance(3000);
    let queue = store.activity().await.unwrap().remove(0);
    assert_eq!(
        (queue.last_hour().done, queue.workers[0].age_s / 60),
        (0, 60)
    );
    assert_eq!(rows_after_a_record("b").await, 3);
    h.advance(ActivityRow::WORKER_KEPT_S);
    assert_eq!(store.activity().await.unwrap(), []);
    assert_eq!(rows_after_a_record("c").await, 2);
    h.advance(-600);
    assert_eq!(rows_after_a_record("d").await, 2);
}

/// A database with nothing but activity is empty.
// Guarantees: AC3
pub(super) async fn activity_is_not_copied_and_prevents_no_import<H: Harness>(h: &H) {
    let other = H::new().await;
    let (source, target) = (h.open().await, other.open().await);
    record(&source, "w", &["a"]).await;
    record(&target, "w", &["b"]).await;
    let after = source.stats().await.unwrap();
    assert_eq!(after.queues, []);
    let id = queue(&source)
        .enqueue(&1, EnqueueOpts::default())
        .await
        .unwrap();
    let copy = source.copy_to(&target, "source").await.unwrap();
    copy.finish(|_| {}).await.unwrap();
    assert_eq!(list(&queue(&target), JobState::Pending, 9).await, [id]);
    let active = target.activity().await.unwrap();
    assert_eq!(
        Vec::from_iter(active.iter().map(|queue| &*queue.name)),
        ["b"]
    );
}
