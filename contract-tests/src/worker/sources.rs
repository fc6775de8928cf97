//! The two registrations, with each source.

#![deny(deprecated)]

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::worker::{Failure, Outcome};
use alkstore::{Engine, HOUR, JobState, Policy, QueueOpts, SECOND, Store, TypedQueue};
use tokio::time::{Instant, sleep};

use super::{Running, all_ended, jobs, put};
use crate::support::{count_rows, eventually, never};
use crate::{Extension, Harness};

/// The inputs of the calls of a handler.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<Vec<i64>>>>);

impl Calls {
    /// Returns the number of the call, from 1.
    fn add(&self, numbers: &[i64]) -> usize {
        let mut calls = self.0.lock().unwrap();
        calls.push(numbers.to_vec());
        calls.len()
    }

    async fn first<H: Harness>(&self, h: &H, calls: usize) -> Vec<Vec<i64>> {
        eventually(h, async || {
            Some(self.all()).filter(|all| all.len() >= calls)
        })
        .await
    }

    fn all(&self) -> Vec<Vec<i64>> {
        self.0.lock().unwrap().clone()
    }
}

fn with_attempts<E: Engine>(store: &Store<E>, name: &str, attempts: i64) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default()
        .max_attempts(attempts)
        .backoff_base(Duration::ZERO);
    store.queue(name, opts).unwrap().typed()
}

/// The effects of `handle_tx` happen once for each source, although a first call fails or snoozes after them.
pub(super) async fn each_source_has_its_effects_once_in_a_transaction<H: Harness>(h: &H) {
    if Extension::Policies.skips(h) {
        return;
    }
    let store = h.open().await;
    let [single, batched, keyed] = ["a", "b", "c"].map(|name| with_attempts(&store, name, 3));
    let stream = store.stream("s").unwrap().typed::<i64>();
    put(&single, [1, 2]).await;
    put(&batched, [1, 2]).await;
    stream.each(&[1, 2]).send().await.unwrap();
    macro_rules! handler {
        ($name:literal, $numbers:expr, $first:expr) => {{
            let calls = Calls::default();
            async move |tx, _, input| {
                let numbers: Vec<i64> = $numbers(input);
                for n in &numbers {
                    H::insert_row(tx.connection(), &format!("{} {n}", $name)).await?;
                }
                if calls.add(&numbers) == 1 {
                    $first
                } else {
                    Ok(Outcome::Done)
                }
            }
        }};
    }
    let (one, all) = (|n: i64| vec![n], |numbers: Vec<i64>| numbers);
    let worker = store
        .worker("w", ())
        .handle_tx(
            single.slots(2),
            handler!("slots", one, Ok(Outcome::Snooze(Duration::ZERO))),
        )
        .handle_tx(
            batched.batches(9),
            handler!("batches", all, Err("no".into())),
        )
        .handle_tx(
            stream.consumer("one"),
            handler!("consumer", one, Err("no".into())),
        )
        .handle_tx(
            stream.consumer("all").batches(9),
            handler!("set", all, Err("no".into())),
        )
        .handle_tx(
            stream.by_key(keyed.slots(2)),
            handler!("key", one, Err("no".into())),
        );
    let running = Running::start(worker);
    eventually(h, async || {
        (count_rows::<H>(&store).await == 10).then_some(())
    })
    .await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.dead), (10, 0));
}

/// Of several instances of a consumer without a transaction one works, and another takes over after its stop.
pub(super) async fn one_instance_handles_a_consumer_without_a_transaction<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let stream = store.stream("s").unwrap().typed::<i64>();
    let start = |store: &Store<H::Engine>| {
        let (calls, echoes) = (calls.clone(), jobs(store));
        let consumer = store.stream("s").unwrap().typed().consumer("c");
        Running::start(store.worker("w", ()).handle(consumer, async move |_, n| {
            // On an engine with one writer, this would wait for the consumer's transaction.
            echoes.job(&n).send().await?;
            calls.add(&[n]);
            Ok(())
        }))
    };
    let first = start(&store);
    stream.event(&1).send().await.unwrap();
    calls.first(h, 1).await;
    let second = start(&h.open().await);
    stream.each(&[2, 3]).send().await.unwrap();
    calls.first(h, 3).await;
    assert_eq!(first.stop(h).await.done, 3);
    stream.event(&4).send().await.unwrap();
    calls.first(h, 4).await;
    assert_eq!(second.stop(h).await.done, 1);
    assert_eq!(calls.all().concat(), [1, 2, 3, 4]);
    assert_eq!(stream.get_offset("c").await.unwrap(), 4);
}

/// The time limit of one source ends its attempts, and not those of another.
pub(super) async fn a_time_limit_belongs_to_its_source<H: Harness>(h: &H) {
    let (store, limit) = (h.open().await, Duration::from_millis(20));
    let [limited, free, skipped] = ["a", "b", "c"].map(|name| with_attempts(&store, name, 1));
    let stream = store.stream("s").unwrap().typed::<i64>();
    stream.event(&1).send().await.unwrap();
    let ids = [put(&limited, [1]).await, put(&free, [1]).await];
    let consumer = stream
        .consumer("c")
        .run_limit(limit)
        .skip_after(1, &alkstore::Queue::clone(&skipped).typed());
    let worker = store
        .worker("w", ())
        .abort_after(limit)
        .handle(limited.slots(1).run_limit(limit), async |_, _| {
            pending::<Result<(), _>>().await
        })
        .handle(consumer, async |_, _| pending::<Result<(), _>>().await)
        .handle(free.slots(1), async move |_, _| {
            sleep(5 * limit).await;
            Ok(())
        });
    let running = Running::start(worker);
    all_ended(h, &limited, &ids[0]).await;
    all_ended(h, &free, &ids[1]).await;
    let parked = eventually(h, async || skipped.claim_one("w").await.unwrap()).await;
    assert_eq!(parked.max_attempts, 1);
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.dead), (1, 2));
}

/// A source claims ahead of quick handlers, unless it is told not to or its jobs have one attempt.
pub(super) async fn a_source_claims_ahead_unless_that_could_kill_a_job<H: Harness>(h: &H) {
    let store = h.open().await;
    for (name, attempts, is_ahead) in [("ahead", 2, true), ("once", 1, false), ("told", 2, false)] {
        let (queue, calls) = (with_attempts(&store, name, attempts), Calls::default());
        let ids = put(&queue, 0..60).await;
        let slots = if name == "told" {
            queue.slots(1).no_prefetch()
        } else {
            queue.slots(1)
        };
        let (seen, next) = (calls.clone(), (queue.clone(), ids.clone()));
        let running = Running::start(store.worker("w", ()).handle(slots, async move |_, n| {
            if n % 10 == 9 && n < 59 {
                let job = next.0.get_job(next.1[usize::try_from(n + 1)?]).await?;
                seen.add(&[job
                    .is_some_and(|job| job.state == JobState::Processing)
                    .into()]);
            }
            Ok(())
        }));
        all_ended(h, &queue, &ids).await;
        running.stop(h).await;
        assert_eq!(calls.all().concat().contains(&1), is_ahead, "{name}");
    }
}

/// The bytes of the jobs that wait in a worker are bounded, for each way in which a claim finds jobs.
pub(super) async fn large_jobs_after_small_ones_are_not_claimed_far_ahead<H: Harness>(h: &H) {
    if Extension::BoundedClaims.skips(h) {
        return;
    }
    let store = h.open().await;
    let (small, large) = (vec![String::new(); 300], vec!["x".repeat(1 << 20); 24]);
    for kind in ["plain", "expiring", "grouped"] {
        let queue = store.queue(kind, QueueOpts::default()).unwrap();
        let (queue, calls) = (queue.typed::<String>(), Calls::default());
        let mut ids = queue.each(&small).send().await.unwrap();
        for (n, text) in large.iter().enumerate() {
            let (job, group) = (queue.job(text), n.to_string());
            let job = match kind {
                "expiring" => job.expires(HOUR),
                "grouped" => job.group(&group),
                _ => job,
            };
            ids.push(job.send().await.unwrap());
        }
        let (seen, claimed) = (calls.clone(), queue.clone());
        let large_ids = ids[small.len()..].to_vec();
        let worker = store.worker("w", ());
        let running = Running::start(worker.handle(queue.slots(1), async move |_, text| {
            if !text.is_empty() && seen.add(&[]) == 1 {
                let beyond = claimed.get_job(large_ids[12]).await?;
                assert_eq!(beyond.map(|job| job.claims), Some(0), "{kind}");
            }
            Ok(())
        }));
        eventually(h, async || (calls.all().len() >= large.len()).then_some(())).await;
        let summary = running.stop(h).await;
        assert_eq!(
            (summary.done, summary.retried, summary.lost),
            (324, 0, 0),
            "{kind}"
        );
    }
}

/// A snooze or a retry of a job or an event is not over before its time.
pub(super) async fn an_outcome_is_never_early<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, stream) = (jobs(&store), store.stream("s").unwrap().typed::<i64>());
    let outcome = |n| match n {
        1 => Outcome::Snooze(HOUR),
        _ => Outcome::Retry {
            after: HOUR,
            error: "later".into(),
        },
    };
    let (ids, before) = (put(&queue, [1, 2]).await, store.now().await.unwrap());
    stream.event(&1).send().await.unwrap();
    let (of_jobs, of_snooze, of_retry) = (calls.clone(), calls.clone(), calls.clone());
    let worker = store
        .worker("w", ())
        .handle(queue.slots(2), async move |_, n| {
            Ok((of_jobs.add(&[n]), outcome(n)).1)
        })
        .handle(stream.consumer("a"), async move |_, n| {
            Ok((of_snooze.add(&[n]), outcome(1)).1)
        })
        .handle_tx(stream.consumer("b"), async move |_, _, n| {
            Ok((of_retry.add(&[n]), outcome(2)).1)
        });
    let running = Running::start(worker);
    calls.first(h, 4).await;
    sleep(SECOND).await;
    running.stop(h).await;
    assert_eq!(calls.all().len(), 4);
    for id in ids {
        assert!(queue.get_job(id).await.unwrap().unwrap().run_time() >= before + HOUR);
    }
}

/// A batch starts when it is full, or its time after the first job. A stop releases one that still fills.
pub(super) async fn a_batch_waits_until_it_is_full_or_its_time_is_up<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, brief) = (jobs(&store), Duration::from_millis(300));
    let start = |wait| {
        let (batches, calls) = (queue.batches(3).wait(wait), calls.clone());
        Running::start(
            store
                .worker("w", ())
                .handle(batches, async move |_, numbers| {
                    calls.add(&numbers);
                    Ok(())
                }),
        )
    };
    let running = start(HOUR);
    put(&queue, [1, 2]).await;
    never(h, calls.first(h, 1)).await;
    let last = put(&queue, [3, 4]).await[1];
    assert_eq!(calls.first(h, 1).await, [[1, 2, 3]]);
    let attempts = async || queue.get_job(last).await.unwrap().unwrap().attempts;
    eventually(h, async || (attempts().await == 1).then_some(())).await;
    assert_eq!(running.stop(h).await.released, 1);
    let (begun, running) = (Instant::now(), start(brief));
    assert_eq!(calls.first(h, 2).await[1], [4]);
    assert!(begun.elapsed() >= brief);
    running.stop(h).await;
}

/// A batch fills although a rate hands out its jobs one by one.
pub(super) async fn a_batch_fills_under_a_rate<H: Harness>(h: &H) {
    if Extension::Policies.skips(h) {
        return;
    }
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, seen) = (jobs(&store), calls.clone());
    queue
        .set_policy(Policy::default().rate(20, SECOND))
        .await
        .unwrap();
    put(&queue, 1..=8).await;
    let worker =
        store
            .worker("w", ())
            .handle_tx(queue.batches(4).wait(HOUR), async move |_, _, numbers| {
                seen.add(&numbers);
                Ok(())
            });
    let running = Running::start(worker);
    assert_eq!(calls.first(h, 2).await, [[1, 2, 3, 4], [5, 6, 7, 8]]);
    assert_eq!(running.stop(h).await.done, 8);
}

/// A job for which a batch fails, panics or hangs as a whole dies alone.
pub(super) async fn one_bad_job_kills_no_other_of_its_batch<H: Harness>(h: &H) {
    let (store, limit) = (h.open().await, Duration::from_millis(200));
    for (how, attempts) in [("fails", 1), ("panics", 1), ("hangs", 2)] {
        let queue = with_attempts(&store, how, attempts);
        let ids = put(&queue, [1, 2, 3]).await;
        let worker = store.worker("w", ()).abort_after(Duration::ZERO);
        let running = Running::start(worker.handle(
            queue.batches(9).run_limit(limit),
            async move |_, numbers| match how {
                _ if !numbers.contains(&2) => Ok(()),
                "fails" => Err("bad".into()),
                "panics" => panic!("bad"),
                _ => pending().await,
            },
        ));
        all_ended(h, &queue, &ids).await;
        let summary = running.stop(h).await;
        assert_eq!((summary.done, summary.dead), (2, 1), "{how}");
        assert!(queue.get_job(ids[1]).await.unwrap().is_some());
    }
}

/// A batch in a transaction commits only the effects of jobs that are done and still claimed.
pub(super) async fn a_batch_in_a_transaction_commits_only_what_is_done<H: Harness>(h: &H) {
    if Extension::CancelInTx.skips(h) {
        return;
    }
    let (store, calls) = (h.open().await, Calls::default());
    let queue = with_attempts(&store, "work", 1);
    let (ids, seen, own) = (put(&queue, 1..=5).await, calls.clone(), queue.clone());
    let worker =
        store
            .worker("w", ())
            .handle_tx(queue.batches(9), async move |tx, batch, numbers| {
                seen.add(&numbers);
                let mut results = Vec::<Result<_, Failure>>::new();
                for (attempt, n) in std::iter::zip(&*batch, numbers) {
                    H::insert_row(tx.connection(), &n.to_string()).await?;
                    if n == 5 {
                        own.cancel_tx(tx, attempt.id).await?;
                    }
                    results.push(if n % 2 == 0 {
                        Err("even".into())
                    } else {
                        Ok(())
                    });
                }
                Ok(results)
            });
    let running = Running::start(worker);
    all_ended(h, &queue, &ids).await;
    let summary = running.stop(h).await;
    assert_eq!(calls.all(), [&[1, 2, 3, 4, 5][..], &[1, 3, 5]]);
    assert_eq!(
        (summary.done, summary.dead, count_rows::<H>(&store).await),
        (3, 2, 3)
    );
}

/// A batch leaves out a job that was cancelled while it filled or that its wrapper refuses, and does not wait for an expiry.
pub(super) async fn a_batch_has_only_jobs_that_may_run<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (queue, seen) = (jobs(&store), calls.clone());
    let worker = store.worker("w", ()).around(|job, attempt| async move {
        if job.payload == b"2" {
            Ok(Outcome::Snooze(HOUR))
        } else {
            attempt.await
        }
    });
    let running = Running::start(worker.handle(
        queue.batches(9).wait(HOUR),
        async move |_, numbers| {
            seen.add(&numbers);
            Ok(())
        },
    ));
    let ids = put(&queue, 1..=3).await;
    eventually(h, async || {
        queue
            .get_job(ids[2])
            .await
            .unwrap()
            .filter(|job| job.attempts == 1)
    })
    .await;
    assert!(queue.cancel(ids[0]).await.unwrap());
    sleep(SECOND).await;
    queue.job(&4).expires(HOUR).send().await.unwrap();
    assert_eq!(calls.first(h, 1).await, [[3, 4]]);
    running.stop(h).await;
}

/// A consumer without a transaction leaves an event that fails when its offset is moved past it.
pub(super) async fn a_stuck_consumer_follows_its_saved_offset<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let (stream, seen) = (store.stream("s").unwrap().typed::<i64>(), calls.clone());
    stream.each(&[1, 2]).send().await.unwrap();
    let running = Running::start(store.worker("w", ()).handle(
        stream.consumer("c"),
        async move |_, n| {
            seen.add(&[n]);
            Ok(if n == 1 {
                Outcome::Snooze(SECOND / 100)
            } else {
                Outcome::Done
            })
        },
    ));
    // With a growing back-off this would take minutes.
    calls.first(h, 10).await;
    assert!(stream.save_offset("c", 1).await.unwrap());
    eventually(h, async || calls.all().contains(&vec![2]).then_some(())).await;
    running.stop(h).await;
    let outbox = stream.by_key(store.outbox("o").unwrap().typed().slots(1));
    let refused = store
        .worker("w", ())
        .handle(outbox, async |_, _| Ok(()))
        .drain_now()
        .await;
    assert!(matches!(refused, Err(alkstore::Error::ReservedName { .. })));
}
