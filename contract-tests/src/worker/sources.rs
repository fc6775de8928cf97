//! The two registrations, with each source.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::worker::Outcome;
use alkstore::{Engine, HOUR, JobState, Policy, QueueOpts, SECOND, Store, TypedQueue};
use tokio::time::sleep;

use super::{Running, all_ended, jobs, put};
use crate::Harness;
use crate::support::{count_rows, eventually, large_text};

/// The inputs of the calls of a handler.
#[derive(Clone, Default)]
pub(super) struct Calls(Arc<Mutex<Vec<Vec<i64>>>>);

impl Calls {
    /// Returns the number of the call, from 1.
    pub(super) fn add(&self, numbers: &[i64]) -> usize {
        let mut calls = self.0.lock().unwrap();
        calls.push(numbers.to_vec());
        calls.len()
    }

    pub(super) async fn first<H: Harness>(&self, h: &H, calls: usize) -> Vec<Vec<i64>> {
        eventually(h, async || {
            Some(self.all()).filter(|all| all.len() >= calls)
        })
        .await
    }

    pub(super) fn all(&self) -> Vec<Vec<i64>> {
        self.0.lock().unwrap().clone()
    }
}

pub(super) fn with_attempts<E: Engine>(
    store: &Store<E>,
    name: &str,
    attempts: i64,
) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default()
        .max_attempts(attempts)
        .backoff_base(Duration::ZERO);
    store.queue(name, opts).unwrap().typed()
}

/// The effects of `handle_tx` happen once for each source, although a first call fails or snoozes after them.
// Guarantees: H4
pub(super) async fn each_source_has_its_effects_once_in_a_transaction<H: Harness>(h: &H) {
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
// Guarantees: H4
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
// Guarantees: H5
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
// Guarantees: H5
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
        assert_eq!(
            calls.all().concat().contains(&1),
            is_ahead,
            "wrong prefetching for the source {name}"
        );
    }
}

/// The bytes of the jobs that wait in a worker are bounded, for each way in which a claim finds jobs.
// Guarantees: H5
pub(super) async fn large_jobs_after_small_ones_are_not_claimed_far_ahead<H: Harness>(h: &H) {
    let store = h.open().await;
    let small = vec![large_text(0); 300];
    let large = vec![large_text(1 << 20); 24];
    for kind in ["plain", "expiring", "grouped"] {
        if kind == "grouped" && crate::Extension::Policies.skips(h) {
            continue;
        }
        let queue = store.queue(kind, QueueOpts::default()).unwrap();
        let queue = queue.typed::<Box<serde_json::value::RawValue>>();
        let calls = Calls::default();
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
            if text.get().len() > 2 && seen.add(&[]) == 1 {
                let beyond = claimed.get_job(large_ids[12]).await?;
                assert_eq!(
                    beyond.map(|job| job.claims),
                    Some(0),
                    "a job beyond the byte limit was prefetched ({kind})"
                );
            }
            Ok(())
        }));
        for count in 1..=large.len() {
            calls.first(h, count).await;
        }
        let summary = running.stop(h).await;
        assert_eq!(
            (summary.done, summary.retried, summary.lost),
            (324, 0, 0),
            "{kind}"
        );
    }
}

/// A snooze or a retry of a job or an event is not over before its time.
// Guarantees: H2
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

/// A consumer without a transaction leaves an event that fails when its offset is moved past it.
// Guarantees: H4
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
}

/// The order of a consumer by key is stored for a queue, so the source refuses an outbox.
// Guarantees: H4
pub(super) async fn a_consumer_by_key_refuses_an_outbox<H: Harness>(h: &H) {
    let store = h.open().await;
    let (stream, outbox) = (
        store.stream("s").unwrap().typed::<i64>(),
        store.outbox("o").unwrap(),
    );
    stream.event(&1).key("a").send().await.unwrap();
    stream.event(&2).key("a").send().await.unwrap();
    let jobs = outbox.queue().clone().typed::<i64>();
    let snooze = async |_, _| Ok(Outcome::Snooze(HOUR));
    let worker = store
        .worker("w", ())
        .handle(stream.by_key(jobs.slots(2)), snooze);
    let refused = worker.drain_now().await;
    assert!(matches!(
        refused,
        Err(alkstore::Error::InvalidArgument {
            argument: "jobs",
            ..
        })
    ));
    let namesake = with_attempts(&store, "o", 1);
    assert_eq!(namesake.policy().await.unwrap(), Policy::default());
}
