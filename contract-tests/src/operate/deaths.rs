//! Notices of deaths.

use std::time::Duration;

use alkstore::engine::{EXPIRED, MAX_ATTEMPTS_EXCEEDED, Operate as _};
use alkstore::worker::{Failure, Outcome};
use alkstore::{
    Death, Engine, Error, HOUR, Job, JobState, MINUTE, OnConflict, Policy, QueueOpts, StopToken,
    Store, TypedQueue,
};

use crate::sql::SqlCall;
use crate::support::{count_rows, error_of, eventually, within};
use crate::{Extension, Harness};

/// Returns a queue with one attempt whose deaths leave notices, although no worker runs.
pub(crate) async fn watched<E: Engine>(store: &Store<E>, opts: QueueOpts) -> TypedQueue<E, i64> {
    let queue = store.queue("work", opts.max_attempts(1).lease(MINUTE));
    let queue = queue.unwrap().typed();
    let deaths = queue.deaths().opts(QueueOpts::default().max_attempts(7));
    let worker = store.worker("w", ()).handle(deaths, async |_, _| Ok(()));
    worker.drain_now().await.unwrap();
    queue
}

/// Ends the notices of a queue, and returns them.
pub(crate) async fn take_notices<E: Engine>(queue: &TypedQueue<E, i64>) -> Vec<Job> {
    let notices = queue.deaths().notices().unwrap();
    let claimed = notices.claim_batch("w", 99).await.unwrap();
    notices.ack_batch(&claimed).await.unwrap();
    claimed.iter().map(|notice| notice.job().clone()).collect()
}

/// Sends a job, and lets it fail.
pub(crate) async fn kill<E: Engine>(queue: &TypedQueue<E, i64>, error: &str) -> i64 {
    let id = queue.job(&1).send().await.unwrap();
    let job = queue.claim_one("w").await.unwrap().unwrap();
    assert!(job.fail(Some(error)).await.unwrap());
    id
}

/// Each way to die leaves one notice, also of a job that is not kept. A job that is done or cancelled leaves none.
// Guarantees: ND1
pub(super) async fn each_death_leaves_one_notice<H: Harness>(h: &H) {
    let store = h.open().await;
    let text = "\"é\\\n\u{1}";
    for retention in [HOUR, Duration::ZERO] {
        let queue = watched(
            &store,
            QueueOpts::default().dead_letter_retention(retention),
        )
        .await;
        let claim = async || queue.claim_one("w").await.unwrap();
        for way in [
            "fail", "retry", "lapse", "claim", "sweep", "enqueue", "sql", "done", "cancel",
        ] {
            if way == "sql" && (Extension::SqlProducers.skips(h) || Extension::CancelInTx.skips(h))
            {
                continue;
            }
            let job = queue.job(&5).header("tenant", "ada").expires(10 * MINUTE);
            let job = if h.has(Extension::Policies) {
                job.group("g")
            } else {
                job
            };
            // SQL has the clock of the server.
            let id = match way {
                "sql" => {
                    let call = SqlCall::enqueue("work", "5")
                        .with("unique_key", "k")
                        .with("expires_s", 0);
                    let mut tx = store.begin_tx().await.unwrap();
                    for _ in 0..2 {
                        H::call_sql(tx.connection(), &call).await.unwrap();
                    }
                    assert!(queue.cancel_unique_tx(&mut tx, "k").await.unwrap());
                    tx.commit().await.unwrap();
                    0
                }
                _ => job.unique("k", OnConflict::Keep).send().await.unwrap().id,
            };
            let mut died = Some((0, EXPIRED));
            if matches!(way, "claim" | "sweep" | "enqueue") {
                h.advance(700);
            }
            match way {
                "fail" | "retry" => {
                    let job = claim().await.unwrap();
                    let ended = match way {
                        "fail" => job.fail(Some(text)).await,
                        _ => job.retry(text, None).await,
                    };
                    died = ended.unwrap().then_some((1, text));
                }
                "lapse" => {
                    let _held = claim().await.unwrap();
                    h.advance(70);
                    assert!(claim().await.is_none());
                    died = Some((1, MAX_ATTEMPTS_EXCEEDED));
                }
                "claim" => assert!(claim().await.is_none()),
                "sweep" => {
                    assert_eq!(queue.sweep_expired().await.unwrap().expired, 1);
                    let kept = queue.get_job(id).await.unwrap();
                    assert_eq!(kept.is_some(), retention == HOUR);
                }
                "enqueue" => {
                    let next = queue.job(&6).unique("k", OnConflict::Keep).send().await;
                    assert!(queue.cancel(next.unwrap().id).await.unwrap());
                }
                "done" => died = (!claim().await.unwrap().ack().await.unwrap()).then_some((1, "")),
                "cancel" => died = (!queue.cancel(id).await.unwrap()).then_some((0, "")),
                _ => {}
            }
            let notices = take_notices(&queue).await;
            assert_eq!(
                notices.len(),
                usize::from(died.is_some()),
                "wrong number of notices after: {way}"
            );
            for notice in notices {
                let death: Death<i64> = notice.payload_as().unwrap();
                assert_eq!(
                    (Some((death.attempts, &*death.error)), death.payload),
                    (died, 5),
                    "wrong notice after: {way}"
                );
                assert_eq!(
                    (notice.max_attempts, &notice.group, &notice.unique_key),
                    (7, &None, &None)
                );
                if way != "sql" {
                    assert_eq!(
                        (death.id, notice.headers.get("tenant")),
                        (id, Some("ada")),
                        "wrong notice after: {way}"
                    );
                }
            }
        }
    }
}

/// A notice outlasts a purge, a requeue and a policy. Notices begin with the first worker and end with their deletion.
// Guarantees: ND1
pub(super) async fn notices_last_from_the_first_start_to_their_deletion<H: Harness>(h: &H) {
    let store = h.open().await;
    let early = store.queue("work", QueueOpts::default()).unwrap().typed();
    kill(&early, "early").await;
    let queue = watched(&store, QueueOpts::default()).await;
    let mut notices = store.death_notices().await.unwrap().remove(0);
    assert_eq!(notices.queue, "work");
    if h.has(Extension::Policies) {
        queue.set_policy(Policy::default().limit(9)).await.unwrap();
        queue.set_policy(Policy::default()).await.unwrap();
    }
    let purged = kill(&queue, "purged").await;
    let _ = queue.purge_dead(|_| true, 9).await.unwrap();
    let requeued = kill(&queue, "requeued").await;
    let again = queue.requeue(requeued).await.unwrap().unwrap();
    let job = queue.claim_one("w").await.unwrap().unwrap();
    job.fail(None).await.unwrap();
    assert!(queue.delete_death_notices().await.unwrap());
    kill(&queue, "late").await;
    let id = |notice: Job| notice.payload_as::<Death<i64>>().unwrap().id;
    let ids = Vec::from_iter(take_notices(&queue).await.into_iter().map(id));
    assert_eq!(ids, [purged, requeued, again]);
    assert!(!queue.delete_death_notices().await.unwrap());
    assert_eq!(store.death_notices().await.unwrap(), []);

    for name in ["a", "Z"] {
        notices.queue = name.into();
        store.engine().put_death_notices(&notices).await.unwrap();
    }
    let listed = store.death_notices().await.unwrap();
    let names = Vec::from_iter(listed.iter().map(|notices| &*notices.queue));
    assert_eq!(names, ["Z", "a"], "queues must be listed in byte order");
}

/// A notice commits or rolls back with its death, and each of many deaths in one statement has its own.
// Guarantees: ND1
pub(super) async fn a_notice_shares_the_commit_of_its_death<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = watched(&store, QueueOpts::default()).await;
    let keyed = || queue.job(&0).expires(MINUTE).unique("k", OnConflict::Keep);
    let mut ids = vec![keyed().send().await.unwrap().id];
    ids.extend(queue.each(&[1; 40]).expires(MINUTE).send().await.unwrap());
    h.advance(70);
    let mut tx = store.begin_tx().await.unwrap();
    keyed().send_tx(&mut tx).await.unwrap();
    tx.rollback().await.unwrap();
    assert_eq!(take_notices(&queue).await, []);
    queue.sweep_expired().await.unwrap();
    let notices = take_notices(&queue).await;
    let mut died = Vec::from_iter(
        notices
            .iter()
            .map(|notice| notice.payload_as::<Death<i64>>().unwrap().id),
    );
    died.sort_unstable();
    assert_eq!(died, ids);
    let next = queue.job(&2).send().await.unwrap();
    assert!(
        notices
            .iter()
            .all(|notice| ids[40] < notice.id && notice.id < next)
    );
}

/// A waiting worker handles the deaths of its own process and of another once, also in an outbox. A
/// dead notice leaves none.
// Guarantees: ND2
pub(super) async fn a_worker_handles_each_death_once<H: Harness>(h: &H) {
    let (store, other, stop) = (h.open().await, h.open().await, StopToken::new());
    let mail = store.outbox("mail").unwrap().typed::<i64>();
    let refuse = async |_, _| Ok(Outcome::Fail { error: "no".into() });
    let worker = store
        .worker("w", ())
        .handle_tx(mail.deaths(), async |tx, notice, dead| {
            H::insert_row(tx.connection(), &dead.id.to_string()).await?;
            Ok::<_, Failure>(match (dead.payload, notice.claims) {
                (3, _) => Outcome::Fail { error: dead.error },
                (_, 1) => Outcome::Snooze(Duration::ZERO),
                _ => Outcome::Done,
            })
        });
    let test = async {
        eventually(h, async || store.death_notices().await.unwrap().pop()).await;
        for (number, store) in [(1, &store), (2, &other), (3, &store)] {
            let mail = store.outbox("mail").unwrap().typed::<i64>();
            mail.job(&number).send().await.unwrap();
            let sender = store.worker("sender", ()).handle(mail.slots(1), refuse);
            assert_eq!(sender.drain_now().await.unwrap().dead, 1);
            eventually(h, async || {
                (count_rows::<H>(store).await == number.min(2)).then_some(())
            })
            .await;
        }
        let notices = mail.deaths().notices().unwrap();
        eventually(h, async || {
            notices
                .jobs(JobState::Dead, None, 9)
                .await
                .unwrap()
                .jobs
                .pop()
        })
        .await;
        stop.cancel();
    };
    let (summary, ()) = tokio::join!(worker.run(stop.clone()), test);
    assert_eq!(
        summary.map(|summary| (summary.done, summary.dead)).unwrap(),
        (2, 1)
    );
    assert_eq!(store.stats().await.unwrap().queues.len(), 2);
}

/// A drain handles the notice of a job that its own claim or sweep finds expired, also in a queue
/// that it does not claim from.
// Guarantees: ND2
pub(super) async fn a_drain_handles_the_deaths_that_it_causes<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = watched(&store, QueueOpts::default()).await;
    let worker = || {
        store
            .worker("w", ())
            .handle(queue.deaths(), async |_, _| Ok(()))
    };
    for worker in [
        worker().handle(queue.slots(1), async |_, _| Ok(())),
        worker().sweep(HOUR),
    ] {
        queue.job(&1).expires(MINUTE).send().await.unwrap();
        h.advance(70);
        assert_eq!(worker.drain_now().await.unwrap().done, 1);
    }
}

/// A worker refuses deaths that cannot leave notices, and stores nothing.
// Guarantees: ND2
pub(super) async fn senseless_deaths_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let run = async |name: &str, opts, slots| {
        let queue = store
            .queue(name, QueueOpts::default())
            .unwrap()
            .typed::<i64>();
        let deaths = queue.deaths().opts(opts).slots(slots);
        let worker = store.worker("w", ()).handle(deaths, async |_, _| Ok(()));
        error_of(within(h, worker.run(StopToken::new())).await)
    };
    let (plain, long) = (QueueOpts::default, "x".repeat(249));
    if !h.has(Extension::DeathNotices) {
        assert!(format!("{:#}", run("work", plain(), 1).await).contains("lacks"));
        return;
    }
    let senseless = [
        ("a:deaths", plain(), 1),
        (&long, plain(), 1),
        ("a", plain().max_attempts(0), 1),
        ("a", plain(), 0),
    ];
    for (name, opts, slots) in senseless {
        let error = run(name, opts, slots).await;
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    }
    assert_eq!(store.death_notices().await.unwrap(), []);
}

/// A notice wraps the payload, so it nests one level deeper than any payload may.
// Guarantees: ND1
pub(super) async fn the_notice_of_the_deepest_payload_can_be_decoded<H: Harness>(h: &H) {
    use serde_json::Value;
    let store = h.open().await;
    let queue = store.queue("work", QueueOpts::default()).unwrap().typed();
    let deepest = (0..127).fold(Value::from(1), |inner, _| vec![inner].into());
    queue.job(&deepest).max_attempts(1).send().await.unwrap();
    let worker = store
        .worker("w", deepest)
        .handle(queue.slots(1), async |_, _| Err::<(), _>("planned".into()))
        .handle(queue.deaths(), async |attempt, death| {
            assert_eq!(death.payload, attempt.state);
            Ok(())
        });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.dead, drained.done), (1, 1), "{drained:?}");
}
